//! Casts to and from times and durations, except those of JSON.

use std::fmt::Display;

use proto::tipb::ScalarFuncSig as Sig;

use super::number::fit_decimal;
use super::string::fit_string;
use crate::column::Scalar;
use crate::expr::{Call, Expr};
use crate::functions::Table;
use crate::types::time::{TimeFields, incorrect, null_if_invalid};
use crate::types::{Decimal, Duration, FieldType, Shortest, SqlType, Str, Time, TimeKind};
use crate::{EvalContext, Result};

pub(in crate::functions) const FUNCTIONS: Table = &[
    (Sig::CastIntAsTime, |call| match call.arg_field(0)?.tp {
        SqlType::Year => cast::<i64, _>(call, year_to_time),
        _ => cast::<i64, _>(call, int_to_time),
    }),
    (Sig::CastRealAsTime, |call| cast::<f64, _>(call, real_to_time)),
    (Sig::CastDecimalAsTime, |call| cast::<Decimal, _>(call, number_to_time)),
    (Sig::CastStringAsTime, |call| cast::<Str, _>(call, string_to_time)),
    (Sig::CastTimeAsTime, |call| cast::<Time, _>(call, time_to_time)),
    (Sig::CastDurationAsTime, |call| cast::<Duration, _>(call, duration_to_time)),
    (Sig::CastIntAsDuration, |call| {
        cast::<i64, _>(call, |cx, number, field| null_if_invalid(cx, Duration::from_integer(number, field.fsp())))
    }),
    (Sig::CastRealAsDuration, |call| {
        cast::<f64, _>(call, |cx, number, field| number_to_duration(cx, Shortest(number), field))
    }),
    (Sig::CastDecimalAsDuration, |call| cast::<Decimal, _>(call, number_to_duration)),
    (Sig::CastStringAsDuration, |call| cast::<Str, _>(call, |cx, text, field| Duration::parse(cx, text, field.fsp()))),
    (Sig::CastTimeAsDuration, |call| {
        cast::<Time, _>(call, |_, time, field| Ok(Some(time.to_duration().round(field.fsp()))))
    }),
    (Sig::CastDurationAsDuration, |call| {
        cast::<Duration, _>(call, |_, duration, field| Ok(Some(duration.round(field.fsp()))))
    }),
    (Sig::CastTimeAsInt, |call| {
        cast::<Time, _>(call, |cx, time, _| Ok(Some(time.round(&cx.time_zone, 0)?.to_integer())))
    }),
    (Sig::CastTimeAsReal, |call| cast::<Time, _>(call, |_, time, _| Ok(Some(time.to_decimal().to_f64())))),
    (Sig::CastTimeAsDecimal, |call| {
        cast::<Time, _>(call, |cx, time, field| fit_decimal(cx, time.to_decimal(), field).map(Some))
    }),
    (Sig::CastTimeAsString, |call| cast::<Time, _>(call, to_string)),
    (Sig::CastDurationAsInt, |call| cast::<Duration, _>(call, duration_to_int)),
    (Sig::CastDurationAsReal, |call| {
        cast::<Duration, _>(call, |_, duration, _| Ok(Some(duration.to_decimal().to_f64())))
    }),
    (Sig::CastDurationAsDecimal, |call| {
        cast::<Duration, _>(call, |cx, duration, field| fit_decimal(cx, duration.to_decimal(), field).map(Some))
    }),
    (Sig::CastDurationAsString, |call| cast::<Duration, _>(call, to_string)),
];

/// Converts a value to the given type.
type Conversion<A, R> = for<'a> fn(&mut EvalContext, <A as Scalar>::Ref<'a>, &FieldType) -> Result<Option<R>>;

fn cast<A: Scalar, R: Scalar>(call: Call, convert: Conversion<A, R>) -> Result<Expr> {
    let field = call.field.clone();
    call.rowwise(&[A::TYPE], move |cx, row| row.get::<A>(0).map_or(Ok(None), |value| convert(cx, value, &field)))
}

/// Turns an invalid time into NULL or an error, according to the statement's flags. Removes the time of day if the
/// result is a DATE.
fn finish(cx: &mut EvalContext, time: Result<Time>, field: &FieldType) -> Result<Option<Time>> {
    null_if_invalid(cx, time.map(|time| if field.tp == SqlType::Date { time.midnight() } else { time }))
}

fn year_to_time(cx: &mut EvalContext, year: i64, field: &FieldType) -> Result<Option<Time>> {
    let kind = if year == 0 { TimeKind::Date } else { TimeKind::DateTime };
    let time = year.try_into().ok().and_then(|year| Time::new(TimeFields { year, ..TimeFields::default() }, kind, 0));
    finish(cx, time.ok_or_else(|| incorrect("year", year)), field)
}

fn int_to_time(cx: &mut EvalContext, number: i64, field: &FieldType) -> Result<Option<Time>> {
    let fsp = if number == 0 { 0 } else { field.fsp() };
    let time = Time::from_integer(cx, number).and_then(|time| time.convert(cx, field.time_kind()));
    finish(cx, time.map(|time| time.with_fsp(fsp)), field)
}

fn real_to_time(cx: &mut EvalContext, number: f64, field: &FieldType) -> Result<Option<Time>> {
    if number.to_bits() == 0 {
        Ok(Some(Time::zero(TimeKind::DateTime, 0)))
    } else {
        number_to_time(cx, Shortest(number), field)
    }
}

fn number_to_time(cx: &mut EvalContext, number: impl Display, field: &FieldType) -> Result<Option<Time>> {
    let time = Time::from_number_text(cx, number.to_string().as_bytes(), field.time_kind(), field.fsp());
    finish(cx, time, field)
}

/// Requests carry no `sql_mode`, so the zero date is refused as under the default mode.
fn string_to_time(cx: &mut EvalContext, text: &[u8], field: &FieldType) -> Result<Option<Time>> {
    let time = Time::parse(cx, text, field.time_kind(), field.fsp());
    finish(cx, time.and_then(|time| if time.is_zero() { Err(incorrect("datetime", time)) } else { Ok(time) }), field)
}

fn time_to_time(cx: &mut EvalContext, time: Time, field: &FieldType) -> Result<Option<Time>> {
    let time = time.convert(cx, field.time_kind());
    finish(cx, time, field)?.map(|time| time.round(&cx.time_zone, field.fsp())).transpose()
}

/// As in TiDB, a DATE from this cast keeps its time of day.
fn duration_to_time(cx: &mut EvalContext, duration: Duration, field: &FieldType) -> Result<Option<Time>> {
    let time = duration.to_time(cx).and_then(|time| time.convert(cx, field.time_kind()));
    null_if_invalid(cx, time)?.map(|time| time.round(&cx.time_zone, field.fsp())).transpose()
}

fn number_to_duration(cx: &mut EvalContext, number: impl Display, field: &FieldType) -> Result<Option<Duration>> {
    let duration = Duration::parse_exact(cx, number.to_string().as_bytes(), field.fsp());
    null_if_invalid(cx, duration)
}

fn duration_to_int(cx: &mut EvalContext, duration: Duration, field: &FieldType) -> Result<Option<i64>> {
    Ok(Some(match field.tp {
        SqlType::Year => duration.to_time(cx)?.fields().year.into(),
        _ => duration.round(0).to_integer(),
    }))
}

fn to_string(cx: &mut EvalContext, value: impl Display, field: &FieldType) -> Result<Option<Str>> {
    fit_string(cx, value.to_string().into_bytes(), field)
}

#[cfg(test)]
#[path = "time_tests.rs"]
mod tests;
