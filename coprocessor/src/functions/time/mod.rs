//! Date and time functions other than arithmetic.
//!
//! Requests carry neither `sql_mode` nor `default_week_format`, so their defaults apply unless the flags tell more.

#[cfg(test)]
mod conversion_tests;
mod difference;
mod format;
mod scan;
#[cfg(test)]
pub(super) mod testing;
#[cfg(test)]
mod tests;
mod unix;

use proto::tipb::ScalarFuncSig as Sig;

use super::Table;
use crate::expr::{Call, Expr};
use crate::types::time::{FSP_MAX, MICROS_PER_DAY, TimeFields, calendar, incorrect, null_if_invalid};
use crate::types::{Duration, EvalType, Str, Time, TimeKind};
use crate::{Error, EvalContext, Result, code};

pub(super) const FUNCTIONS: Table = &[
    (Sig::Year, |call| time_field(call, |time| time.fields().year)),
    (Sig::Month, |call| time_field(call, |time| time.fields().month)),
    (Sig::DayOfMonth, |call| time_field(call, |time| time.fields().day)),
    (Sig::DayOfWeek, |call| of_complete_date(call, |date| i64::from(calendar::weekday(date.days())) + 1)),
    (Sig::DayOfYear, |call| of_complete_date(call, day_of_year)),
    (Sig::WeekWithoutMode, |call| call.unary::<Time, i64>(|cx, time| week_number(cx, time, Some(0)))),
    (Sig::WeekOfYear, |call| call.unary::<Time, i64>(|cx, time| week_number(cx, time, Some(3)))),
    (Sig::WeekWithMode, week_with_mode),
    (Sig::Date, |call| call.unary::<Time, Time>(date)),
    (Sig::DateDiff, |call| call.binary::<Time, Time, i64>(date_diff)),
    (Sig::DateFormatSig, |call| call.binary::<Time, Str, Str>(format::date_format)),
    (Sig::TimestampDiff, difference::timestamp_diff),
    (Sig::UnixTimestampInt, unix::to_seconds),
    (Sig::UnixTimestampDec, unix::to_decimal),
    (Sig::FromUnixTime1Arg, unix::to_time),
    (Sig::FromUnixTime2Arg, unix::to_text),
    (Sig::StrToDateDate, |call| scan::to_time(call, TimeKind::Date)),
    (Sig::StrToDateDatetime, |call| scan::to_time(call, TimeKind::DateTime)),
    (Sig::StrToDateDuration, scan::to_duration),
    (Sig::MonthName, |call| call.unary::<Time, Str>(month_name)),
    (Sig::Hour, |call| of_duration(call, Duration::hour)),
    (Sig::Minute, |call| of_duration(call, Duration::minute)),
    (Sig::Second, |call| of_duration(call, Duration::second)),
    (Sig::MicroSecond, |call| of_duration(call, |duration| duration.micro().into())),
    (Sig::TimeToSec, |call| of_duration(call, |duration| duration.nanos() / 1_000_000_000)),
    (Sig::FromDays, |call| call.rowwise(&[EvalType::Int], |_, row| Ok(row.get::<i64>(0).and_then(from_days)))),
    (Sig::MakeDate, |call| {
        call.rowwise(&[EvalType::Int; 2], |_, row| Ok(row.get::<i64>(0).zip(row.get::<i64>(1)).and_then(make_date)))
    }),
    (Sig::MakeTime, make_time),
    (Sig::SysDateWithoutFsp, |call| call.rowwise(&[], |cx, _| sys_date(cx, 0))),
    (Sig::SysDateWithFsp, |call| {
        call.rowwise(&[EvalType::Int], |cx, row| row.get::<i64>(0).map_or(Ok(None), |fsp| sys_date(cx, fsp)))
    }),
];

fn time_field(call: Call, field: fn(Time) -> u32) -> Result<Expr> {
    call.unary::<Time, i64>(move |_, time| Ok(Some(field(time).into())))
}

fn of_duration(call: Call, f: fn(Duration) -> i64) -> Result<Expr> {
    call.unary::<Duration, i64>(move |_, duration| Ok(Some(f(duration))))
}

fn of_complete_date(call: Call, f: fn(TimeFields) -> i64) -> Result<Expr> {
    call.unary::<Time, i64>(move |cx, time| Ok(complete_date(cx, time)?.map(f)))
}

/// Returns the fields of a time that has a month and a day. Any other time is invalid.
pub(super) fn complete_date(cx: &mut EvalContext, time: Time) -> Result<Option<TimeFields>> {
    if time.has_zero_in_date() { invalid(cx, time) } else { Ok(Some(time.fields())) }
}

fn invalid<T>(cx: &mut EvalContext, time: Time) -> Result<Option<T>> {
    null_if_invalid(cx, Err(incorrect("datetime", time)))
}

fn day_number(date: TimeFields) -> i64 {
    calendar::day_number(date.year, date.month, date.day)
}

fn day_of_year(date: TimeFields) -> i64 {
    day_number(date) - calendar::day_number(date.year, 1, 1) + 1
}

/// Returns the year that the date's week belongs to, and the week.
fn week(date: TimeFields, mode: i64) -> (i64, i64) {
    calendar::week(date.year, date.month, date.day, mode)
}

fn week_with_mode(call: Call) -> Result<Expr> {
    call.rowwise(&[EvalType::Time, EvalType::Int], |cx, row| {
        row.get::<Time>(0).map_or(Ok(None), |time| week_number(cx, time, row.get::<i64>(1)))
    })
}

/// TiDB's default evaluator refuses only the zero date. Any other without a month or a day, such as a YEAR, is in week 0.
fn week_number(cx: &mut EvalContext, time: Time, mode: Option<i64>) -> Result<Option<i64>> {
    if time.is_zero() {
        return invalid(cx, time);
    }
    Ok(mode.map(|mode| if time.has_zero_in_date() { 0 } else { week(time.fields(), mode).1 }))
}

fn date(cx: &mut EvalContext, time: Time) -> Result<Option<Time>> {
    if time.is_zero() && !cx.flags.allow_zero_dates() {
        invalid(cx, time)
    } else {
        Ok(Some(time.midnight().with_kind(TimeKind::Date)))
    }
}

fn date_diff(cx: &mut EvalContext, end: Time, start: Time) -> Result<Option<i64>> {
    Ok(complete_date(cx, end)?.zip(complete_date(cx, start)?).map(|(end, start)| day_number(end) - day_number(start)))
}

fn month_name(cx: &mut EvalContext, time: Time) -> Result<Option<Str>> {
    if time.is_zero() && !cx.flags.allow_zero_dates() {
        invalid(cx, time)
    } else {
        Ok(format::month_name(time.fields().month).map(Str::from))
    }
}

/// Days in the year 0 and days far beyond 9999 give the zero date, and the first days of 10000 give NULL.
fn from_days(days: i64) -> Option<Time> {
    let zero = Time::zero(TimeKind::Date, 0);
    match days {
        366..3_652_425 => zero.with_micros(days * MICROS_PER_DAY).ok(),
        3_652_425..3_652_500 => None,
        _ => Some(zero),
    }
}

fn make_date((year, day): (i64, i64)) -> Option<Time> {
    let year = u32::try_from(year).ok().filter(|year| *year <= 9999 && day > 0)?;
    let new_year = calendar::day_number(calendar::widen_year(year), 1, 1);
    from_days(new_year.checked_add(day - 1)?).filter(|date| !date.is_zero())
}

fn make_time(call: Call) -> Result<Expr> {
    let (is_unsigned, fsp) = (call.arg_field(0)?.is_unsigned(), call.field.fsp());
    call.rowwise(&[EvalType::Int, EvalType::Int, EvalType::Real], move |cx, row| {
        let (Some(hour), Some(minute @ 0..60), Some(second @ 0.0..60.0)) =
            (row.get::<i64>(0), row.get::<i64>(1), row.get::<f64>(2))
        else {
            return Ok(None);
        };
        let (sign, hour) = if hour < 0 && !is_unsigned { ("-", hour.unsigned_abs()) } else { ("", hour as u64) };
        // The seconds are rounded by their shortest decimal form, not by their binary value.
        let text = match (hour, minute, second) > (838, 59, 59.0) {
            true => format!("{sign}838:59:59"),
            false => format!("{sign}{hour}:{minute}:{}", second.abs()),
        };
        Duration::parse_exact(cx, text.as_bytes(), fsp).map(Some)
    })
}

fn sys_date(cx: &mut EvalContext, fsp: i64) -> Result<Option<Time>> {
    match u8::try_from(fsp) {
        Ok(fsp @ ..=FSP_MAX) => Time::now(cx, fsp).map(Some),
        _ => Err(Error::sql(code::UNKNOWN, format!("Invalid fsp {fsp}"))),
    }
}
