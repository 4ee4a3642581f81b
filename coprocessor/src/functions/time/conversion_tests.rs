//! `UNIX_TIMESTAMP`, `FROM_UNIXTIME`, `TIMESTAMPDIFF` and `STR_TO_DATE`. Expected outcomes are TiDB's.

use proto::tipb::ScalarFuncSig as Sig;

use super::testing::{check, in_berlin, in_update};
use crate::column::{Column, Value};
use crate::expr::{Call, Expr, Input};
use crate::functions::testing::{context, field, show};
use crate::types::{EvalType, SqlType};
use crate::{Flags, functions};

#[test]
fn local_times_become_unix_times() {
    let table = "
        UnixTimestampInt int | datetime 2024-03-01 12:00:00 => 1709290800
        UnixTimestampInt int | date 2024-07-01 => 1719784800
        UnixTimestampInt int | datetime 1970-01-01 01:00:01 => 1
        UnixTimestampInt int | datetime 1970-01-01 00:59:59 => 0
        UnixTimestampInt int | datetime 3001-01-19 00:59:59 => 32536771199
        UnixTimestampInt int | datetime 3001-01-19 01:00:00 => 0
        UnixTimestampInt int | date 0000-00-00 => 0
        UnixTimestampInt int | date 2023-02-31 => 0
        UnixTimestampInt int | NULL => NULL
        UnixTimestampDec decimal(3) | datetime 2024-03-01 12:00:00.1239 => 1709290800.123
        UnixTimestampDec decimal(6) | datetime 1970-01-01 01:00:00.999999 => 0
        UnixTimestampDec decimal(6) | datetime 2024-00-01 00:00:00.5 => 0";
    check(in_berlin, table);
}

#[test]
fn unix_times_become_local_times() {
    let table = "
        FromUnixTime1Arg datetime(0) | 1709290800.4 => 2024-03-01 12:00:00
        FromUnixTime1Arg datetime(2) | 1709290800.995 => 2024-03-01 12:00:01.00
        FromUnixTime1Arg datetime(6) | 0.0000004999 => 1970-01-01 01:00:00.000000
        FromUnixTime1Arg datetime(6) | -0.0000000001 => NULL
        FromUnixTime1Arg datetime(0) | 32536771199.5 => 3001-01-19 01:00:00
        FromUnixTime1Arg datetime(0) | 32536771200.0 => NULL
        FromUnixTime2Arg char | 1709290800.1234565 | '%D %b %T.%f' => 1st Mar 12:00:00.123457
        FromUnixTime2Arg char | 1709290800.0 | NULL => NULL
        FromUnixTime2Arg char | -1.0 | '0' => NULL";
    check(in_berlin, table);
}

#[test]
fn zones_skip_and_repeat_times() {
    let table = "
        UnixTimestampInt int | datetime 2024-03-31 02:30:00 => 1711846800
        UnixTimestampInt int | datetime 2024-04-00 05:00:00 => 1711846800
        UnixTimestampInt int | datetime 2024-04-00 12:00:00 => 0
        UnixTimestampDec decimal(1) | datetime 2024-03-31 02:30:00.5 => 0
        UnixTimestampInt int | datetime 2024-10-27 02:30:00 => 1729992600
        FromUnixTime1Arg datetime(0) | 1711846799.5 => 2024-03-31 03:00:00
        FromUnixTime1Arg datetime(0) | 1729989000.0 => 2024-10-27 02:30:00
        FromUnixTime1Arg datetime(0) | 1729992600.0 => 2024-10-27 02:30:00";
    check(in_berlin, table);
}

#[test]
fn an_invalid_argument_of_unix_timestamp_does_not_fail_a_strict_write() {
    let mut texts = Column::new(EvalType::String, 3);
    for text in [Value::String(b"1970-01-02"), Value::String(b"abc"), Value::Null] {
        texts.push(text);
    }
    let columns = [Some(texts)];
    for (sig, tp, expected) in [
        (Sig::UnixTimestampInt, SqlType::LongLong, ["86400", "0", "NULL"]),
        (Sig::UnixTimestampDec, SqlType::Decimal, ["86400.000000", "NULL", "NULL"]),
    ] {
        let apply = |sig: Sig, tp, arg| functions::build(sig as i32, Call::new(field(tp), vec![arg])).expect("a call");
        let time = apply(Sig::CastStringAsTime, SqlType::DateTime, Expr::column(0, field(SqlType::VarString)));
        let expr = apply(sig, tp, time);
        let results = expr.eval(&mut in_update(), Input::new(&columns, 3)).expect("no error");
        assert_eq!([0, 1, 2].map(|row| show(results.value(row), &field(tp))), expected);
    }
}

#[test]
fn differences_count_whole_units() {
    let table = "
        TimestampDiff int | 'MICROSECOND' | date 0001-01-01 | datetime 9999-12-31 23:59:59.5 => 315537897599500000
        TimestampDiff int | 'SECOND' | datetime 2024-01-01 00:00:01.9 | date 2024-01-01 => -1
        TimestampDiff int | 'MINUTE' | date 2024-01-01 | datetime 2024-01-01 01:00:59 => 60
        TimestampDiff int | 'HOUR' | date 2024-03-31 | date 2024-04-01 => 24
        TimestampDiff int | 'DAY' | date 2024-02-01 | datetime 2024-03-01 12:00:00 => 29
        TimestampDiff int | 'WEEK' | date 2024-01-14 | date 2024-01-01 => -1
        TimestampDiff int | 'MONTH' | date 2024-01-31 | date 2024-02-29 => 0
        TimestampDiff int | 'MONTH' | date 2024-03-15 | datetime 2024-01-15 00:00:00.000001 => -1
        TimestampDiff int | 'MONTH' | date 2023-02-31 | date 2023-03-01 => 1
        TimestampDiff int | 'QUARTER' | date 2024-01-15 | date 2024-07-15 => 2
        TimestampDiff int | 'YEAR' | date 2024-02-29 | date 2025-02-28 => 0
        TimestampDiff int | 'DAY' | date 2024-00-15 | date 0000-00-00 => NULL (warning 1292) (warning 1292)
        TimestampDiff int | 'DAY' | date 2024-00-15 | NULL => NULL
        TimestampDiff int | 'DAY_HOUR' | date 2024-01-01 | date 2024-01-01 => plan error: TIMESTAMPDIFF has no unit \"DAY_HOUR\"";
    check(in_berlin, table);
}

#[test]
fn text_is_read_by_a_format() {
    let table = "
        StrToDateDate date | ' 2024 - 2-29 ' | '%Y-%m-%d' => 2024-02-29
        StrToDateDate date | '7 SEPTEMBER 70' | '%e %M %Y' => 1970-09-07
        StrToDateDate date | 'feb 3, 099' | '%b %d, %Y' => 0099-02-03
        StrToDateDate date | 'Day: 69/.2,1 77' | '%@%.%y%.%c%.%e %#' => 2069-02-01
        StrToDateDate date | '2024年2月29日' | '%Y年%m月%d日' => 2024-02-29
        StrToDateDate date | '2024-01-02 x' | '%Y-%m-%d' => 2024-01-02 (warning 1292)
        StrToDateDate date | '2024-01-02 Tuesday' | '%Y-%m-%d %W' => NULL (warning 1292)
        StrToDateDate date | '2024-01-02' | '%Y-%m-%d%' => NULL (warning 1292)
        StrToDateDate date | '2023-02-29' | '%Y-%m-%d' => NULL (warning 1292)
        StrToDateDate date | '2024-02' | '%Y-%m-%d' => NULL (warning 1292)
        StrToDateDate date | '0000-01-01' | '%Y-%m-%d' => NULL (warning 1292)
        StrToDateDatetime datetime(0) | '2024-01-02' | '%Y-%m-%d %T' => 2024-01-02 00:00:00
        StrToDateDatetime datetime(6) | '240102 3:4:5.06' | '%y%m%d %H:%i:%s.%f' => 2024-01-02 03:04:05.060000
        StrToDateDatetime datetime(6) | '2024-01-02' | NULL => NULL
        StrToDateDuration time(0) | '12:03:04 am' | '%r' => 00:03:04
        StrToDateDuration time(0) | '1 : 2 :' | '%T' => 01:02:00
        StrToDateDuration time(0) | '3:04 PM' | '%r' => NULL (warning 1292)
        StrToDateDuration time(0) | '3:04 PM' | '%h:%i %p' => 15:04:00
        StrToDateDuration time(0) | '12:30' | '%h:%i' => 00:30:00
        StrToDateDuration time(0) | '12:30' | '%h:%i %p' => 12:30:00
        StrToDateDuration time(0) | '3 PM' | '%H %p' => NULL (warning 1292)
        StrToDateDuration time(0) | '24:00:00' | '%T' => NULL (warning 1292)";
    check(context, table);
}

#[test]
fn a_strict_write_refuses_bad_text_but_not_a_remainder() {
    let table = "
        StrToDateDate date | 'x' | '%Y' => error 1292
        StrToDateDate date | '2024-02' | '%Y-%m' => error 1292
        StrToDateDate date | '2024-01-02 x' | '%Y-%m-%d' => 2024-01-02 (warning 1292)
        TimestampDiff int | 'DAY' | date 2024-00-15 | date 2024-01-01 => error 1292";
    check(in_update, table);
    let allowing_zeros = || {
        let mut cx = in_update();
        cx.flags.0 |= Flags::IGNORE_ZERO_IN_DATE.0;
        cx
    };
    check(allowing_zeros, "StrToDateDate date | '2024-02' | '%Y-%m' => 2024-02-00");
}
