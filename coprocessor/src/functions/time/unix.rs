//! `UNIX_TIMESTAMP` and `FROM_UNIXTIME`.

use std::ops::Range;

use super::format::date_format;
use crate::column::Scalar;
use crate::expr::{Call, Expr, Input, Row, collect};
use crate::types::time::{FSP_MAX, MICROS_PER_SECOND, UNIX_EPOCH};
use crate::types::{Decimal, EvalType, FieldType, Str, Time, TimeKind};
use crate::{Error, EvalContext, Result, code};

/// The first second that MySQL does not convert, 3001-01-19 00:00:00 UTC.
const SECONDS_END: i64 = 32_536_771_200;
/// The Unix times that `UNIX_TIMESTAMP` returns. For all others it returns 0.
const MICROS: Range<i64> = MICROS_PER_SECOND..SECONDS_END * MICROS_PER_SECOND;

/// A time that the zone skips counts as the moment at which the clocks change.
pub(super) fn to_seconds(call: Call) -> Result<Expr> {
    let convert = |cx: &EvalContext, time: Time| {
        let micros = time.to_instant(&cx.time_zone).ok().or_else(|| time.nearest_zone_change(&cx.time_zone));
        unix_micros(micros).map_or(0, |micros| micros / MICROS_PER_SECOND)
    };
    ignoring_errors(call, convert, |error| (error.code() == Some(code::TRUNCATED_WRONG_VALUE)).then_some(0))
}

/// A time that the zone skips gives 0.
pub(super) fn to_decimal(call: Call) -> Result<Expr> {
    let fsp = fsp_of(&call.field);
    let convert = move |cx: &EvalContext, time: Time| {
        let micros = unix_micros(time.to_instant(&cx.time_zone).ok());
        micros.map_or(Decimal::ZERO, |micros| Decimal::new(micros.into(), FSP_MAX).truncate(fsp.into()))
    };
    ignoring_errors(call, convert, |_| None)
}

fn unix_micros(instant: Option<i64>) -> Option<i64> {
    Some(instant? - UNIX_EPOCH).filter(|micros| MICROS.contains(micros))
}

/// Builds a function of one time. As in TiDB, an error in that argument does not fail the statement, even a strict one.
/// `replace` gives the result for such a row.
fn ignoring_errors<R: Scalar>(
    call: Call,
    convert: impl Fn(&EvalContext, Time) -> R + Send + 'static,
    replace: fn(&Error) -> Option<R>,
) -> Result<Expr> {
    call.vectorized::<R>(&[EvalType::Time], move |cx, args, input| {
        if input.len() > 1
            && let Ok(times) = try_eval(cx, &args[0], input)?
        {
            return collect(input.len(), |row| Ok(times[row].map(|time| convert(cx, time))));
        }
        let mut buffer = Vec::new();
        collect(input.len(), |row| {
            Ok(match try_eval(cx, &args[0], input.select(&[row as u32], &mut buffer))? {
                Ok(times) => times[0].map(|time| convert(cx, time)),
                Err(error) => replace(&error),
            })
        })
    })
}

/// The inner error is one of a value. The outer one ends the request: a limit, corrupt data or an interrupt.
fn try_eval(cx: &mut EvalContext, arg: &Expr, input: Input<'_>) -> Result<Result<Vec<Option<Time>>>> {
    let held_bytes = cx.held_bytes;
    let times = arg.eval(cx, input).map(|times| (0..input.len()).map(times.reader::<Time>()).collect());
    cx.held_bytes = held_bytes;
    match times {
        Err(error) if matches!(error.code(), None | Some(code::UNKNOWN | code::QUERY_INTERRUPTED)) => Err(error),
        times => Ok(times),
    }
}

pub(super) fn to_time(call: Call) -> Result<Expr> {
    let fsp = fsp_of(&call.field);
    call.rowwise(&[EvalType::Decimal], move |cx, row| local_time(cx, row, fsp))
}

pub(super) fn to_text(call: Call) -> Result<Expr> {
    let fsp = fsp_of(&call.field);
    call.rowwise(&[EvalType::Decimal, EvalType::String], move |cx, row| {
        let Some((time, format)) = local_time(cx, row, fsp)?.zip(row.get::<Str>(1)) else { return Ok(None) };
        date_format(cx, time, format)
    })
}

/// Converts the seconds in the first argument. They are checked before they are rounded.
fn local_time(cx: &EvalContext, row: Row<'_>, fsp: u8) -> Result<Option<Time>> {
    let range = Decimal::ZERO..Decimal::new(SECONDS_END.into(), 0);
    let seconds = row.get::<Decimal>(0).filter(|seconds| range.contains(seconds));
    let micros = seconds.and_then(|seconds| seconds.round(fsp.into())?.checked_mul(Decimal::new(1_000_000, 0)));
    let local = micros.map(|micros| cx.time_zone.to_local(UNIX_EPOCH + micros.to_i128() as i64));
    local.map(|local| Time::zero(TimeKind::DateTime, fsp).with_micros(local)).transpose()
}

/// These functions keep all digits if the type does not specify them.
fn fsp_of(field: &FieldType) -> u8 {
    if field.decimal < 0 { FSP_MAX } else { field.fsp() }
}
