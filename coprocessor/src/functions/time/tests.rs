//! Expected outcomes are TiDB's.

use proto::tipb::ScalarFuncSig as Sig;

use super::testing::{check, in_berlin, in_update};
use crate::column::Value;
use crate::functions::testing::{call, context, decimal, field};
use crate::types::{SqlType, Time, TimeKind};

#[test]
fn fields_are_extracted() {
    let table = "
        Year int | datetime 2024-12-30 03:04:05 => 2024
        Year int | date 2024-00-15 => 2024
        Year int | date 0000-00-00 => 0
        Month int | datetime 2024-12-30 03:04:05 => 12
        Month int | date 2024-00-15 => 0
        Month int | date 0000-00-00 => 0
        DayOfMonth int | datetime 2024-12-30 03:04:05 => 30
        DayOfMonth int | date 2024-00-15 => 15
        DayOfMonth int | date 0000-00-00 => 0
        DayOfWeek int | datetime 2024-12-30 03:04:05 => 2
        DayOfWeek int | date 2024-00-15 => NULL (warning 1292)
        DayOfWeek int | date 0000-00-00 => NULL (warning 1292)
        DayOfYear int | datetime 2024-12-30 03:04:05 => 365
        DayOfYear int | date 2024-00-15 => NULL (warning 1292)
        DayOfYear int | date 0000-00-00 => NULL (warning 1292)
        WeekWithoutMode int | datetime 2024-12-30 03:04:05 => 52
        WeekWithoutMode int | date 2024-00-15 => 0
        WeekWithoutMode int | date 0000-00-00 => NULL (warning 1292)
        WeekOfYear int | datetime 2024-12-30 03:04:05 => 1
        WeekOfYear int | date 2024-00-15 => 0
        WeekOfYear int | date 0000-00-00 => NULL (warning 1292)
        Date date | datetime 2024-12-30 03:04:05 => 2024-12-30
        Date date | date 2024-00-15 => 2024-00-15
        Date date | date 0000-00-00 => NULL (warning 1292)
        MonthName char | datetime 2024-12-30 03:04:05 => December
        MonthName char | date 2024-00-15 => NULL
        MonthName char | date 0000-00-00 => NULL (warning 1292)
        Hour int | time -100:02:03.04 => 100
        Minute int | time -100:02:03.04 => 2
        Second int | time -100:02:03.04 => 3
        MicroSecond int | time -100:02:03.04 => 40000
        TimeToSec int | time -100:02:03.04 => -360123";
    check(context, table);
}

#[test]
fn weeks_follow_the_mode() {
    let table = "
        WeekWithMode int | date 2021-01-01 | 0 => 0
        WeekWithMode int | date 2021-01-01 | 1 => 0
        WeekWithMode int | date 2021-01-01 | 2 => 52
        WeekWithMode int | date 2021-01-01 | 3 => 53
        WeekWithMode int | date 2021-01-01 | 4 => 0
        WeekWithMode int | date 2021-01-01 | 5 => 0
        WeekWithMode int | date 2021-01-01 | 6 => 53
        WeekWithMode int | date 2021-01-01 | 7 => 52
        WeekWithMode int | date 2024-12-31 | 0 => 52
        WeekWithMode int | date 2024-12-31 | 1 => 53
        WeekWithMode int | date 2024-12-31 | 2 => 52
        WeekWithMode int | date 2024-12-31 | 3 => 1
        WeekWithMode int | date 2024-12-31 | 4 => 53
        WeekWithMode int | date 2024-12-31 | 5 => 53
        WeekWithMode int | date 2024-12-31 | 6 => 1
        WeekWithMode int | date 2024-12-31 | 7 => 53
        WeekWithMode int | date 2024-01-01 | NULL => NULL";
    check(context, table);
}

#[test]
fn a_year_is_in_week_zero_even_in_a_strict_write() {
    let table = "
        CastIntAsTime datetime | year 2001 => 2001-00-00 00:00:00
        WeekWithoutMode int | datetime 2001-00-00 00:00:00 => 0
        WeekOfYear int | datetime 2001-00-00 00:00:00 => 0
        WeekWithMode int | datetime 2001-00-00 00:00:00 | 7 => 0
        WeekWithMode int | date 2001-02-00 | NULL => NULL";
    check(context, table);
    check(in_update, table);
}

#[test]
fn dates_and_durations_are_built() {
    let table = "
        FromDays date | 365 => 0000-00-00
        FromDays date | 366 => 0001-01-01
        FromDays date | 739310 => 2024-02-29
        FromDays date | 3652424 => 9999-12-31
        FromDays date | 3652425 => NULL
        FromDays date | 3652500 => 0000-00-00
        FromDays date | -1 => 0000-00-00
        MakeDate date | 24 | 60 => 2024-02-29
        MakeDate date | 70 | 366 => 1971-01-01
        MakeDate date | 9999 | 366 => NULL
        MakeDate date | 2024 | 0 => NULL
        MakeDate date | 2024 | 9223372036854775807 => NULL
        MakeTime time(6) | -1 | 2 | 3.5e0 => -01:02:03.500000
        MakeTime time(6) | 1 | 59 | 59.9999995e0 => 02:00:00.000000
        MakeTime time(6) | -900 | 0 | 0e0 => -838:59:59.000000
        MakeTime time(6) | 18446744073709551615u | 0 | 0e0 => 838:59:59.000000
        MakeTime time(6) | 838 | 59 | 59.5e0 => 838:59:59.000000
        MakeTime time(6) | 1 | 2 | 1e-6 => 01:02:00.000001
        MakeTime time(6) | 1 | 60 | 0e0 => NULL
        MakeTime time(6) | 1 | 0 | 60e0 => NULL
        DateDiff int | datetime 2024-03-01 00:00:00 | datetime 2024-02-28 23:59:59 => 2
        DateDiff int | date 0000-01-01 | date 9999-12-31 => -3652423
        DateDiff int | date 2024-00-15 | date 0000-00-00 => NULL (warning 1292) (warning 1292)";
    check(context, table);
}

#[test]
fn times_are_formatted() {
    let table = "
        DateFormatSig char | date 2023-01-01 | '%a %W %b %M %c %m %D %d %e %j %w %y %Y' => Sun Sunday Jan January 1 01 1st 01 1 001 0 23 2023
        DateFormatSig char | date 2023-01-01 | '%U %u %V %v %X %x' => 01 00 01 52 2023 2022
        DateFormatSig char | date 0000-01-01 | '%X %x' => 0000 4294967295
        DateFormatSig char | datetime 2024-02-22 00:04:05.06 | '%H %k %h %I %l %i %s %S %f %p' => 00 0 12 12 12 04 05 05 060000 AM
        DateFormatSig char | datetime 2024-02-22 13:04:05 | '%r %T %D' => 01:04:05 PM 13:04:05 22nd
        DateFormatSig char | date 2024-01-02 | '%% %q é%' => % q é
        DateFormatSig char | date 2024-00-15 | '%Y' => NULL (warning 1292)
        DateFormatSig char | date 2024-00-15 | '0' => 0
        DateFormatSig char | date 0000-00-00 | '%Y' => NULL";
    check(context, table);
}

#[test]
fn each_invalid_byte_of_a_format_is_replaced() {
    let text = || field(SqlType::VarString);
    let format = (text(), Value::String(b"%Y\xe4\xb8"));
    let time = Time::zero(TimeKind::Date, 0).with_micros(crate::types::time::UNIX_EPOCH).expect("a date");
    let date = (field(SqlType::Date), Value::Time(time));
    assert_eq!(call(Sig::DateFormatSig, text(), &[date, format.clone()]), "1970\u{fffd}\u{fffd}");
    assert_eq!(call(Sig::FromUnixTime2Arg, text(), &[decimal("0"), format]), "1970\u{fffd}\u{fffd}");
}

#[test]
fn sysdate_is_the_local_time_of_the_request() {
    let table = "
        SysDateWithoutFsp datetime => 2024-01-02 04:04:05
        SysDateWithFsp datetime(3) | 3 => 2024-01-02 04:04:05.000
        SysDateWithFsp datetime | 7 => error 1105";
    check(in_berlin, table);
}

#[test]
fn incomplete_dates_fail_a_strict_write() {
    let table = "
        DayOfWeek int | date 2024-00-15 => error 1292
        Date date | date 0000-00-00 => error 1292";
    check(in_update, table);
}

#[test]
fn a_strict_write_may_allow_zero_dates() {
    let allowing = || {
        let mut cx = in_update();
        cx.flags.0 |= crate::Flags::IGNORE_ZERO_IN_DATE.0;
        cx
    };
    let table = "
        Date date | date 0000-00-00 => 0000-00-00
        MonthName char | date 0000-00-00 => NULL
        DayOfWeek int | date 0000-00-00 => error 1292";
    check(allowing, table);
}
