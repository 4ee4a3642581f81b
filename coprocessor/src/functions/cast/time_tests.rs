//! Expected outcomes are TiDB's, unless a test says otherwise.

use crate::functions::testing::context;
use crate::functions::time::testing::{check, in_berlin, in_update};

#[test]
fn strings_become_times() {
    let table = "
        CastStringAsTime datetime(0) | '2024-02-29 03:04:05' => 2024-02-29 03:04:05
        CastStringAsTime datetime(0) | ' 24/2/9 3.4.5 ' => 2024-02-09 03:04:05 (warning 1292)
        CastStringAsTime datetime(0) | '69-1-1' => 2069-01-01 00:00:00
        CastStringAsTime datetime(0) | '70-1-1' => 1970-01-01 00:00:00
        CastStringAsTime datetime(0) | '2024.01.02' => 2024-01-02 00:00:00
        CastStringAsTime datetime(0) | '2024-01-02T03' => 2024-01-02 03:00:00
        CastStringAsTime datetime(0) | '2024-01-02 03-04' => 2024-01-02 03:04:00
        CastStringAsTime datetime(0) | '240229' => 2024-02-29 00:00:00
        CastStringAsTime datetime(0) | '24022' => 2024-02-02 00:00:00
        CastStringAsTime datetime(0) | '2402291' => 2024-02-29 01:00:00
        CastStringAsTime datetime(0) | '20240229.0304' => 2024-02-29 03:04:00
        CastStringAsTime datetime(0) | '2402290304.5' => 2024-02-29 03:04:05
        CastStringAsTime datetime(0) | '20241231235959.5' => 2025-01-01 00:00:00
        CastStringAsTime datetime(0) | '2024-00-15' => 2024-00-15 00:00:00
        CastStringAsTime datetime(0) | '2024-01-02 03:04:05:06' => 2024-01-02 03:04:05 (warning 1292)
        CastStringAsTime datetime(0) | '2024-01-02 03:04:05.1x' => 2024-01-02 03:04:05 (warning 1292)
        CastStringAsTime datetime(0) | '20240102.03040506' => 2024-01-02 03:04:05 (warning 1292)
        CastStringAsTime datetime(0) | '2023-02-29' => NULL (warning 1292)
        CastStringAsTime datetime(0) | '2024-01' => NULL (warning 1292)
        CastStringAsTime datetime(0) | '2024-01-02 24:00:00' => NULL (warning 1292)
        CastStringAsTime datetime(0) | '0000-00-00' => NULL (warning 1292)
        CastStringAsTime datetime(0) | '9999-12-31 23:59:59.5' => NULL (warning 1292)
        CastStringAsTime datetime(0) | '2024-01-00 00:00:00.5' => NULL (warning 1292)
        CastStringAsTime datetime(0) | '' => NULL (warning 1292)
        CastStringAsTime datetime(0) | 'noon' => NULL (warning 1292)
        CastStringAsTime date | '2024-01-02 23:59:59.5' => 2024-01-03
        CastStringAsTime datetime(2) | '2024-01-02 03:04:05.678' => 2024-01-02 03:04:05.68";
    check(context, table);
}

#[test]
fn zones_and_daylight_saving_apply() {
    let table = "
        CastStringAsTime datetime(0) | '2024-01-02 03:04:05Z' => 2024-01-02 04:04:05
        CastStringAsTime datetime(0) | '2024-07-02T03:04:05+08:00' => 2024-07-01 21:04:05
        CastStringAsTime datetime(0) | '2024-01-02 03:04:05-0130' => 2024-01-02 05:34:05
        CastStringAsTime datetime(0) | '2024-01-02 03:04:05+14' => 2024-01-01 14:04:05
        CastStringAsTime datetime(0) | '2024-01-02 03:04:05+14:01' => NULL (warning 1292)
        CastStringAsTime datetime(0) | '2024-01-02 03:04:05-00:00' => NULL (warning 1292)
        CastStringAsTime datetime(0) | '2024-01-02Z' => NULL (warning 1292)
        CastStringAsTime datetime(0) | '2024-03-31 01:59:59.5' => 2024-03-31 03:00:00
        CastStringAsTime datetime(0) | '2024-03-31 02:30:00' => 2024-03-31 02:30:00
        CastTimeAsInt int | datetime 2024-03-31 01:59:59.5 => 20240331030000";
    check(in_berlin, table);
}

#[test]
fn numbers_become_times() {
    let table = "
        CastIntAsTime datetime(1) | 0 => 0000-00-00 00:00:00
        CastIntAsTime datetime(1) | 100 => NULL (warning 1292)
        CastIntAsTime datetime(1) | 101 => 2000-01-01 00:00:00.0
        CastIntAsTime datetime(1) | 691231 => 2069-12-31 00:00:00.0
        CastIntAsTime datetime(1) | 691232 => NULL (warning 1292)
        CastIntAsTime datetime(1) | 700101 => 1970-01-01 00:00:00.0
        CastIntAsTime datetime(1) | 20240229 => 2024-02-29 00:00:00.0
        CastIntAsTime datetime(1) | 101000000 => 2000-01-01 00:00:00.0
        CastIntAsTime datetime(1) | 240229030405 => 2024-02-29 03:04:05.0
        CastIntAsTime datetime(1) | 20240229030405 => 2024-02-29 03:04:05.0
        CastIntAsTime datetime(1) | 20241301 => NULL (warning 1292)
        CastIntAsTime datetime(1) | -1 => NULL (warning 1292)
        CastIntAsTime datetime(1) | year 2024 => 2024-00-00 00:00:00
        CastIntAsTime date | 20240229030405 => 2024-02-29
        CastDecimalAsTime datetime(1) | 20240229.5 => 2024-02-29 00:00:00.0
        CastDecimalAsTime datetime(1) | 20240229235959.96 => 2024-03-01 00:00:00.0
        CastDecimalAsTime datetime(1) | 0.00 => 0000-00-00 00:00:00
        CastDecimalAsTime datetime(1) | -1.5 => NULL (warning 1292)
        CastRealAsTime datetime(2) | 240229030405.25e0 => 2024-02-29 03:04:05.25
        CastRealAsTime datetime(2) | 1e300 => NULL (warning 1292)";
    check(context, table);
}

#[test]
fn strings_and_numbers_become_durations() {
    let table = "
        CastStringAsDuration time(1) | '12:34' => 12:34:00.0
        CastStringAsDuration time(1) | '1234' => 00:12:34.0
        CastStringAsDuration time(1) | '-1 2' => -26:00:00.0
        CastStringAsDuration time(1) | '34 22:59:59' => 838:59:59.0
        CastStringAsDuration time(1) | '1 : 2 : 3.45' => 01:02:03.5
        CastStringAsDuration time(1) | '10:59:59.96' => 11:00:00.0
        CastStringAsDuration time(1) | '839:00:00' => 838:59:59.0 (warning 1292)
        CastStringAsDuration time(1) | '-838:59:59.5' => -838:59:59.0 (warning 1292)
        CastStringAsDuration time(1) | '1:60' => NULL (warning 1292)
        CastStringAsDuration time(1) | '1:2x' => 01:02:00.0 (warning 1292)
        CastStringAsDuration time(1) | '12:34:56 o clock' => NULL (warning 1292)
        CastStringAsDuration time(1) | '2024-01-02 03:04:05.67' => 03:04:05.7
        CastStringAsDuration time(1) | '20240102030405' => 03:04:05.0
        CastStringAsDuration time(1) | '2024-01-02' => 00:20:24.0 (warning 1292)
        CastStringAsDuration time(1) | '' => NULL (warning 1292)
        CastIntAsDuration time(0) | -10203 => -01:02:03
        CastIntAsDuration time(0) | 8385959 => 838:59:59
        CastIntAsDuration time(0) | 8385960 => NULL (warning 1690)
        CastIntAsDuration time(0) | 160 => NULL (warning 1292)
        CastIntAsDuration time(0) | 20240102030405 => 03:04:05
        CastDecimalAsDuration time(0) | 59.5 => 00:01:00
        CastDecimalAsDuration time(0) | 9000000.0 => NULL (warning 1292)
        CastRealAsDuration time(2) | -1.255e0 => -00:00:01.26";
    check(context, table);
}

#[test]
fn times_and_durations_are_rounded_and_converted() {
    let table = "
        CastTimeAsTime datetime(0) | datetime 2023-12-31 23:59:59.5 => 2024-01-01 00:00:00
        CastTimeAsTime datetime(0) | datetime 2024-05-00 10:59:59.5 => 2024-05-00 11:00:00
        CastTimeAsTime datetime(0) | datetime 2024-05-00 23:59:59.5 => error 1292
        CastTimeAsTime date | datetime 2023-12-31 23:59:59.5 => 2023-12-31
        CastTimeAsTime datetime(2) | date 2024-02-29 => 2024-02-29 00:00:00.00
        CastTimeAsDuration time(0) | datetime 2023-12-31 23:59:59.5 => 24:00:00
        CastTimeAsInt int | date 2024-02-29 => 20240229
        CastTimeAsInt int | datetime 2024-02-29 23:59:59.5 => 20240301000000
        CastTimeAsReal real | datetime 2024-02-29 03:04:05.5 => 20240229030405.5
        CastTimeAsDecimal decimal(20,1) | datetime 2024-02-29 03:04:05.25 => 20240229030405.3 (warning 1292)
        CastTimeAsString char(7,0) | date 2024-02-29 => 2024-02 (warning 1406)
        CastDurationAsDuration time(0) | time 00:00:01.5 => 00:00:02
        CastDurationAsDuration time(0) | time -00:00:01.5 => -00:00:01
        CastDurationAsInt int | time -100:59:59.6 => -1010000
        CastDurationAsReal real | time -00:00:00.25 => -0.25
        CastDurationAsDecimal decimal(5,0) | time 12:00:00 => 99999 (warning 1690)
        CastDurationAsString char | time -838:00:01.50 => -838:00:01.50";
    check(context, table);
}

#[test]
fn durations_become_times_on_the_day_of_the_request() {
    let table = "
        CastDurationAsTime datetime(0) | time 25:00:00.5 => 2024-01-03 01:00:01
        CastDurationAsTime date | time -00:00:01 => 2024-01-01
        CastDurationAsInt year | time -25:00:00 => 2023";
    check(context, table);
}

#[test]
fn invalid_values_fail_a_strict_write() {
    let table = "
        CastStringAsTime date | '2024-00-15' => error 1292
        CastStringAsDuration time | '839:00:00' => error 1292
        CastIntAsDuration time | 8385960 => error 1690
        CastStringAsTime datetime | '2024-01-02 03:04:05.1x' => 2024-01-02 03:04:05 (warning 1292)";
    check(in_update, table);
}

/// TiDB warns too, but fails with error 1105 when it evaluates row by row.
#[test]
fn a_final_letter_makes_a_time_invalid() {
    let table = "
        CastStringAsTime date | '2024-01-02x' => NULL (warning 1292)";
    check(context, table);
}
