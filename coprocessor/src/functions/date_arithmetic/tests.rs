//! Expected outcomes are TiDB's.

use base::Prng;
use proto::tipb::ScalarFuncSig as Sig;

use super::FUNCTIONS;
use crate::column::{Column, Value};
use crate::expr::{Call, Expr, Input};
use crate::functions;
use crate::functions::testing::{call, context, decimal, field, int, real, show, string, uint};
use crate::functions::time::testing::{check, in_update};
use crate::types::{Duration, SqlType, Time, TimeKind};

#[test]
fn every_unit_moves_a_time() {
    let table = "
        AddDateDatetimeInt datetime(6) | date 2024-01-31 | 1 | 'MICROSECOND' => 2024-01-31 00:00:00.000001
        AddDateDatetimeInt datetime(0) | date 2024-01-31 | 1 | 'SECOND' => 2024-01-31 00:00:01
        AddDateDatetimeInt datetime(0) | date 2024-01-31 | 1 | 'MINUTE' => 2024-01-31 00:01:00
        AddDateDatetimeInt datetime(0) | date 2024-01-31 | 1 | 'HOUR' => 2024-01-31 01:00:00
        AddDateDatetimeInt date | date 2024-01-31 | 1 | 'DAY' => 2024-02-01
        AddDateDatetimeInt date | date 2024-01-31 | 1 | 'WEEK' => 2024-02-07
        AddDateDatetimeInt date | date 2024-01-31 | 1 | 'MONTH' => 2024-02-29
        AddDateDatetimeInt date | date 2024-01-31 | 1 | 'QUARTER' => 2024-04-30
        AddDateDatetimeInt date | date 2024-01-31 | 1 | 'YEAR' => 2025-01-31
        SubDateStringString char | '2024-01-31' | '1 2' | 'SECOND_MICROSECOND' => 2024-01-30 23:59:58.800000
        SubDateStringString char | '2024-01-31' | '1 2' | 'MINUTE_MICROSECOND' => 2024-01-30 23:59:58.800000
        SubDateStringString char | '2024-01-31' | '1 2' | 'MINUTE_SECOND' => 2024-01-30 23:58:58
        SubDateStringString char | '2024-01-31' | '1 2' | 'HOUR_MICROSECOND' => 2024-01-30 23:59:58.800000
        SubDateStringString char | '2024-01-31' | '1 2' | 'HOUR_SECOND' => 2024-01-30 23:58:58
        SubDateStringString char | '2024-01-31' | '1 2' | 'HOUR_MINUTE' => 2024-01-30 22:58:00
        SubDateStringString char | '2024-01-31' | '1 2' | 'DAY_MICROSECOND' => 2024-01-30 23:59:58.800000
        SubDateStringString char | '2024-01-31' | '1 2' | 'DAY_SECOND' => 2024-01-30 23:58:58
        SubDateStringString char | '2024-01-31' | '1 2' | 'DAY_MINUTE' => 2024-01-30 22:58:00
        SubDateStringString char | '2024-01-31' | '1 2' | 'DAY_HOUR' => 2024-01-29 22:00:00
        SubDateStringString char | '2024-01-31' | '1 2' | 'YEAR_MONTH' => 2022-11-30";
    check(context, table);
}

#[test]
fn amounts_of_each_type_are_read() {
    let table = "
        AddDateStringString char | '2024-01-31' | '1.9' | 'DAY' => 2024-02-01 (warning 1292)
        AddDateStringString char | '2024-01-31' | 'x' | 'DAY' => 2024-01-31 (warning 1292)
        AddDateStringString char | '2024-01-31' | '-1.5e1x' | 'SECOND' => 2024-01-30 23:59:45 (warning 1292)
        AddDateStringString char | '2024-01-31' | '-1 2:3:4.5' | 'DAY_MICROSECOND' => 2024-01-29 21:56:55.500000
        AddDateStringString char | '2024-01-31' | '1:2:3' | 'HOUR_MINUTE' => 2024-01-31 00:00:00 (warning 1292)
        AddDateStringString char | '2024-01-31' | '99999999999999999999' | 'DAY' => NULL (warning 1292) (warning 1441)
        AddDateStringString char | '2024-01-31' | NULL | 'DAY' => NULL
        AddDateStringDecimal char | '2024-01-31' | -1.5 | 'DAY' => 2024-01-29
        AddDateStringDecimal char | '2024-01-31' | 1.1234567 | 'SECOND' => 2024-01-31 00:00:01.123456
        AddDateStringDecimal char | '2024-01-31' | 1.50 | 'HOUR_MINUTE' => 2024-01-31 01:50:00
        AddDateStringReal char | '2024-01-31' | 1.5e0 | 'DAY' => 2024-02-02 (warning 1292)
        AddDateStringReal char | '2024-01-31' | -0.25e0 | 'SECOND' => 2024-01-30 23:59:59.750000";
    check(context, table);
}

#[test]
fn starts_of_each_type_are_read() {
    let table = "
        AddDateIntInt char | 240229 | 1 | 'YEAR' => 2025-02-28
        AddDateIntInt char | 20240015 | 1 | 'DAY' => NULL (warning 1292)
        SubDateRealInt char | 240229030405.5e0 | 1 | 'DAY' => 2024-02-28 03:04:05.500000
        AddDateDecimalInt char | 20240229.5 | 1 | 'HOUR' => 2024-02-29 01:00:00
        AddDateDecimalInt char | 20240229030405.1234567 | 1 | 'DAY' => 2024-03-01 03:04:05.123456
        AddDateDecimalInt char | 99999999999999999999.5 | 1 | 'DAY' => error 1690
        AddDateStringInt char | '2024-02-29 00:00' | 1 | 'DAY' => 2024-03-01 00:00:00
        AddDateStringInt char | '0000-02-01' | 1 | 'DAY' => NULL (warning 1292)
        AddDateDatetimeInt date | date 2024-00-15 | 1 | 'DAY' => NULL (warning 1292)";
    check(context, table);
}

#[test]
fn results_out_of_range_are_null_or_zero() {
    let table = "
        AddDateDatetimeInt date | date 9999-12-31 | 1 | 'DAY' => NULL (warning 1441)
        SubDateDatetimeInt datetime(0) | date 0001-01-01 | 1 | 'SECOND' => 0000-00-00 23:59:59
        SubDateDatetimeInt date | date 0001-01-01 | 13 | 'MONTH' => NULL (warning 1441)
        SubDateDatetimeInt date | date 2024-01-01 | -9223372036854775808 | 'YEAR' => NULL (warning 1441)
        AddDateDatetimeInt date | date 2024-01-01 | 18446744073709551615u | 'DAY' => NULL (warning 1292) (warning 1441)";
    check(context, table);
}

#[test]
fn durations_move() {
    let table = "
        AddDateDurationInt time(0) | time 23:00:00 | 2 | 'HOUR' => 25:00:00
        AddDateDurationInt time(0) | time 100:00:00 | 838 | 'HOUR' => 938:00:00
        AddDateDurationInt time(0) | time 00:00:00 | 839 | 'HOUR' => NULL (warning 1441)
        AddDateDurationInt time(6) | time 00:00:00 | 3020400000 | 'MICROSECOND' => NULL (warning 1441)
        SubDateDurationDecimal time(2) | time 00:00:01 | 1.25 | 'SECOND' => -00:00:00.25
        AddDateDurationString time(0) | time 00:00:01 | '1:2:3' | 'HOUR_MINUTE' => NULL (warning 1292)
        AddDateDurationReal time(0) | time 00:00:01 | 1.5e0 | 'HOUR' => NULL (warning 1292)";
    check(context, table);
}

#[test]
fn a_duration_moves_by_days_from_the_day_of_the_request() {
    let table = "
        SubDateDurationIntDatetime datetime | time 25:00:00 | 1 | 'MONTH' => 2023-12-03 01:00:00";
    check(context, table);
}

#[test]
fn faults_fail_a_strict_write() {
    let table = "
        AddDateDatetimeInt date | date 9999-12-31 | 1 | 'DAY' => error 1441
        AddDateDatetimeString date | date 2024-01-01 | '1x' | 'DAY' => error 1292
        AddDateDatetimeInt date | date 2024-01-01 | 1 | 'SECOND_DAY' => error 1105
        AddDateDatetimeInt date | NULL | 1 | 'DAY' => NULL";
    check(in_update, table);
}

#[test]
fn every_signature_survives_extreme_operands() {
    let time = |bits| (field(SqlType::DateTime), Value::Time(Time::from_bits(bits).expect("a time")));
    let duration = |hours: i64| Value::Duration(Duration::new(hours * 3_600_000_000_000, 6).expect("a duration"));
    let last = Time::parse(&mut context(), b"9999-12-31 23:59:59.999999", TimeKind::DateTime, 6).expect("a time");
    let operands = [
        ("Int", vec![int(i64::MIN), int(i64::MAX), uint(u64::MAX), int(99_991_231), int(-1)]),
        ("Real", vec![real(f64::MAX), real(f64::MIN), real(5e-324), real(101_000_000.999_999_9)]),
        ("Decimal", vec![decimal(&"9".repeat(65)), decimal("-0.5"), decimal("99991231235959.9999999")]),
        ("String", vec![string("-9223372036854775807 9223372036854775807"), string("1e80"), string("1-1-1")]),
        ("Datetime", vec![time(0), time(last.to_bits()), time(16_383 << 50 | 12 << 46 | 31 << 41)]),
        ("Duration", [83_000, -83_000].map(|hours| (field(SqlType::Duration), duration(hours))).into()),
    ];
    let units = ["MICROSECOND", "SECOND", "WEEK", "YEAR", "YEAR_MONTH", "DAY_MICROSECOND", "DAY_HOUR"];
    let mut prng = Prng::new(1);
    for (sig, _) in FUNCTIONS.iter().cycle().take(100 * FUNCTIONS.len()) {
        let mut types = &sig.as_str_name()["AddDate".len()..];
        let [start, amount] = [(); 2].map(|()| {
            let (name, values) = operands.iter().find(|(name, _)| types.starts_with(name)).expect("a type");
            types = &types[name.len()..];
            prng.pick(values).expect("a value").clone()
        });
        let unit = string(prng.pick(&units).expect("a unit"));
        let outcome = call(*sig, field(SqlType::DateTime), &[start, amount, unit]);
        assert!(!outcome.starts_with("plan error") && outcome != "error 1105", "{sig:?}: {outcome}");
    }
}

#[test]
fn a_constant_interval_moves_and_warns_for_every_row() {
    for (amount, warning_count) in [("2", 0), ("2x", 3)] {
        let [amount, unit] = [string(amount), string("DAY")].map(|(field, value)| Expr::constant(value, field));
        let (args, result) = (vec![Expr::column(0, field(SqlType::LongLong)), amount, unit], field(SqlType::VarString));
        let expr = functions::build(Sig::AddDateIntString as i32, Call::new(result.clone(), args)).expect("a plan");
        let columns = [Some(Column::Int(vec![Some(240_228), None, Some(241_231), Some(700_101)]))];
        let mut cx = context();
        let ends = expr.eval(&mut cx, Input::new(&columns, 4)).expect("results");
        let ends = [0, 1, 2, 3].map(|row| show(ends.value(row), &result));
        assert_eq!(ends, ["2024-03-01", "NULL", "2025-01-02", "1970-01-03"]);
        assert_eq!(cx.warning_count(), warning_count);
    }
}

#[test]
fn the_lowest_integer_is_a_valid_amount_as_text() {
    let table = "
        AddDateDatetimeString date | date 2024-01-31 | '-9223372036854775808' | 'MONTH' => NULL (warning 1441)
        SubDateDatetimeString datetime | date 2024-01-31 | '-9223372036854775808' | 'SECOND' => NULL (warning 1441)";
    check(context, table);
}
