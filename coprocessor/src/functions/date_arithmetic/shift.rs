//! Moves times and durations by intervals.

use std::cell::Cell;

use bstr::BStr;

use super::interval::{Interval, Span, Unit};
use crate::column::Value;
use crate::expr::{Call, Expr, Row};
use crate::functions::time::complete_date;
use crate::types::time::{
    FSP_MAX, MICROS_PER_DAY, MICROS_PER_SECOND, TimeFields, calendar, incorrect, null_if_invalid, text,
};
use crate::types::{Duration, EvalType, FieldType, Str, Time, TimeKind};
use crate::{Error, EvalContext, Result, code};

/// The most days that TiDB adds to a time.
const DAYS_MAX: i128 = 3_650_000;

/// Whether the interval is added or subtracted. The discriminant is its sign.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    Add = 1,
    Sub = -1,
}

/// Moves a DATE, DATETIME or TIMESTAMP.
pub(super) fn of_time(call: Call, direction: Direction, amount: EvalType) -> Result<Expr> {
    let shift = Shift::new(&call, direction)?;
    call.rowwise(&[EvalType::Time, amount, EvalType::String], move |cx, row| {
        let Some((unit, start)) = shift.unit(row)?.zip(row.get::<Time>(0)) else { return Ok(None) };
        shift.time(cx, row, start, unit)
    })
}

/// Moves a TIME on the request's day, and returns a DATETIME.
pub(super) fn of_time_today(call: Call, direction: Direction, amount: EvalType) -> Result<Expr> {
    let shift = Shift::new(&call, direction)?;
    call.rowwise(&[EvalType::Duration, amount, EvalType::String], move |cx, row| {
        let Some((unit, start)) = shift.unit(row)?.zip(row.get::<Duration>(0)) else { return Ok(None) };
        shift.time(cx, row, start.to_time(cx)?, unit)
    })
}

/// Moves a TIME.
pub(super) fn of_duration(call: Call, direction: Direction, amount: EvalType) -> Result<Expr> {
    let shift = Shift::new(&call, direction)?;
    call.rowwise(&[EvalType::Duration, amount, EvalType::String], move |cx, row| {
        let Some((unit, start)) = shift.unit(row)?.zip(row.get::<Duration>(0)) else { return Ok(None) };
        let Some(interval) = shift.interval(cx, row, unit)? else { return Ok(None) };
        null_if_invalid(cx, shift.duration(start, interval, unit))
    })
}

/// Moves a time that is written as a string or a number, and returns a string.
pub(super) fn of_text(call: Call, start: EvalType, direction: Direction, amount: EvalType) -> Result<Expr> {
    let shift = Shift::new(&call, direction)?;
    call.rowwise::<Str>(&[start, amount, EvalType::String], move |cx, row| {
        let Some(unit) = shift.unit(row)? else { return Ok(None) };
        let Some(start) = read_start(cx, row.value(0), unit)? else { return Ok(None) };
        let end = shift.time(cx, row, start, unit)?;
        Ok(end.map(|end| end.with_fsp(if end.fields().micro == 0 { 0 } else { FSP_MAX }).to_string().into_bytes()))
    })
}

/// What the rows of one call have in common.
struct Shift {
    direction: Direction,
    result_fsp: u8,
    amount_field: FieldType,
    constant_unit: Option<Unit>,
    /// Whether both the amount and the unit are constants.
    is_constant: bool,
    /// The span of a constant interval, once a row has read it without a warning.
    constant_span: Cell<Option<Span>>,
}

impl Shift {
    fn new(call: &Call, direction: Direction) -> Result<Shift> {
        let constant = |index: usize| call.args().get(index).and_then(Expr::as_constant);
        let constant_unit = match constant(2) {
            Some(Value::String(name)) => Unit::parse(name).ok(),
            _ => None,
        };
        Ok(Shift {
            direction,
            result_fsp: call.field.fsp(),
            amount_field: call.arg_field(1)?,
            constant_unit,
            is_constant: constant_unit.is_some() && constant(1).is_some(),
            constant_span: Cell::new(None),
        })
    }

    fn unit(&self, row: Row<'_>) -> Result<Option<Unit>> {
        self.constant_unit.map_or_else(|| row.get::<Str>(2).map(Unit::parse).transpose(), |unit| Ok(Some(unit)))
    }

    fn interval(&self, cx: &mut EvalContext, row: Row<'_>, unit: Unit) -> Result<Option<Interval>> {
        if let Some(span) = self.constant_span.get() {
            return Ok(Some(Interval { span, flaw: None }));
        }
        let warning_count = cx.warning_count();
        let interval = Interval::read(cx, row.value(1), &self.amount_field, unit)?;
        if let Some(Interval { span, flaw: None }) = interval
            && self.is_constant
            && cx.warning_count() == warning_count
        {
            self.constant_span.set(Some(span));
        }
        Ok(interval)
    }

    fn time(&self, cx: &mut EvalContext, row: Row<'_>, start: Time, unit: Unit) -> Result<Option<Time>> {
        let Some(Interval { span, flaw }) = self.interval(cx, row, unit)? else { return Ok(None) };
        flaw.map_or(Ok(()), |flaw| cx.handle_truncate(flaw))?;
        let Some(start_micros) = null_if_invalid(cx, start.fields().to_micros())? else { return Ok(None) };
        let end = match span {
            Span::Months(months) => add_months(start.fields(), self.direction as i128 * months),
            Span::Micros(micros) => add_micros(start_micros, self.direction as i128 * micros),
        };
        let end = end.and_then(|end| match end.year {
            0 => Some(TimeFields { month: 0, day: 0, ..end }),
            year => (year <= 9999).then_some(end),
        });
        let end = end.and_then(|end| Time::new(end, result_kind(start, unit), self.result_fsp));
        null_if_invalid(cx, end.ok_or_else(|| overflow("datetime")))
    }

    /// As in TiDB, only the interval must be in TIME's range.
    fn duration(&self, start: Duration, Interval { span, flaw }: Interval, unit: Unit) -> Result<Duration> {
        let micros_max = match unit {
            // TiDB's limit depends on the unit. `is(1)` is the unit MICROSECOND.
            _ if unit.is(1) => Duration::MICROS_MAX / 1000,
            _ if unit.is(MICROS_PER_SECOND) => Duration::MICROS_MAX + MICROS_PER_SECOND - 1,
            _ => Duration::MICROS_MAX,
        };
        let micros = match span {
            Span::Micros(micros) if micros.abs() <= micros_max.into() => Some(micros as i64),
            _ => None,
        };
        match (micros, flaw) {
            (_, Some(flaw)) if micros.is_some() || unit.is_composite() => Err(flaw),
            (None, _) => Err(overflow("time")),
            (Some(micros), _) => Duration::new(start.nanos() + self.direction as i64 * micros * 1000, self.result_fsp)
                .map_err(|_| overflow("time")),
        }
    }
}

fn result_kind(start: Time, unit: Unit) -> TimeKind {
    if start.kind() == TimeKind::Date && !unit.has_clock() { TimeKind::Date } else { TimeKind::DateTime }
}

/// A day that the month lacks becomes its last day.
fn add_months(start: TimeFields, months: i128) -> Option<TimeFields> {
    let months = u32::try_from(i128::from(start.year * 12 + start.month - 1) + months).ok()?;
    let (year, month) = (months / 12, months % 12 + 1);
    Some(TimeFields { year, month, day: start.day.min(calendar::days_in_month(year, month)), ..start })
}

fn add_micros(start: i64, micros: i128) -> Option<TimeFields> {
    (micros.abs() < (DAYS_MAX + 1) * i128::from(MICROS_PER_DAY))
        .then(|| TimeFields::from_micros(start + micros as i64))?
}

#[cold]
fn overflow(sql_type: &str) -> Error {
    Error::sql(code::DATETIME_OVERFLOW, format!("Datetime function: {sql_type} field overflow"))
}

/// Reads a time from a string or a number. It must have a month and a day.
fn read_start(cx: &mut EvalContext, value: Value<'_>, unit: Unit) -> Result<Option<Time>> {
    let start = match value {
        Value::String(text) => parse_start(cx, text),
        Value::Int(number) => Time::from_integer(cx, number),
        Value::Real(real) => number_to_start(cx, real as i64, (real.fract() * 1e6).round() as u32),
        Value::Decimal(decimal) => {
            let digits = decimal.to_string();
            let (whole, fraction) = text::split_at_point(digits.as_bytes());
            let whole = str::from_utf8(whole).ok().and_then(|whole| whole.parse().ok());
            let whole = whole.ok_or_else(|| Error::out_of_range("BIGINT", decimal))?;
            number_to_start(cx, whole, text::fraction_micros(fraction))
        }
        _ => return Ok(None),
    };
    let Some(start) = null_if_invalid(cx, start)? else { return Ok(None) };
    let start = start.with_kind(result_kind(start, unit));
    Ok(complete_date(cx, start)?.map(|_| start))
}

/// Requests carry no `sql_mode`, so a zero in the date is refused as under the default mode.
fn parse_start(cx: &mut EvalContext, text: &[u8]) -> Result<Time> {
    let kind = if Time::is_date_text(text) { TimeKind::Date } else { TimeKind::DateTime };
    let time = Time::parse(cx, text, kind, FSP_MAX)?;
    if time.has_zero_in_date() || time.fields().year == 0 {
        Err(incorrect("datetime", BStr::new(text)))
    } else {
        Ok(time)
    }
}

/// Only a number with a time of day has a fraction.
fn number_to_start(cx: &EvalContext, whole: i64, micro: u32) -> Result<Time> {
    let time = Time::from_integer(cx, whole)?;
    let micro = if time.kind() == TimeKind::Date { 0 } else { micro };
    Time::new(TimeFields { micro, ..time.fields() }, time.kind(), FSP_MAX).ok_or_else(|| incorrect("time", whole))
}
