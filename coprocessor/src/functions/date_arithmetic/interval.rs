//! The operand `INTERVAL amount unit`.

use bstr::BStr;

use crate::column::Value;
use crate::types::time::{MICROS_PER_DAY, MICROS_PER_HOUR, MICROS_PER_MINUTE, MICROS_PER_SECOND, incorrect, text};
use crate::types::{Decimal, FieldType, Shortest};
use crate::{Error, EvalContext, Result, code};

/// The unit of an interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unit {
    /// The lengths of the unit's fields, longest first. `DAY_MINUTE` has three fields, and `DAY` has one.
    fields: &'static [i64],
    /// Whether the lengths are months. Otherwise they are microseconds.
    in_months: bool,
}

impl Unit {
    pub(super) fn parse(name: &[u8]) -> Result<Unit> {
        const CLOCK: &[i64] = &[MICROS_PER_DAY, MICROS_PER_HOUR, MICROS_PER_MINUTE, MICROS_PER_SECOND, 1];
        const CLOCK_NAMES: [&[u8]; 5] = [b"DAY", b"HOUR", b"MINUTE", b"SECOND", b"MICROSECOND"];
        let clock_fields = |name: &[u8]| {
            let mut positions =
                name.split(|byte| *byte == b'_').map(|part| CLOCK_NAMES.iter().position(|known| *known == part));
            match (positions.next()??, positions.next(), positions.next()) {
                (only, None, _) => Some(&CLOCK[only..=only]),
                (first, Some(Some(last)), None) if first < last => Some(&CLOCK[first..=last]),
                _ => None,
            }
        };
        let (fields, in_months): (Option<&'static [i64]>, _) = match &name.to_ascii_uppercase()[..] {
            b"YEAR" => (Some(&[12]), true),
            b"QUARTER" => (Some(&[3]), true),
            b"MONTH" => (Some(&[1]), true),
            b"YEAR_MONTH" => (Some(&[12, 1]), true),
            b"WEEK" => (Some(&[7 * MICROS_PER_DAY]), false),
            name => (clock_fields(name), false),
        };
        let unknown =
            || Error::sql(code::UNKNOWN, format!("unknown interval unit '{:.64}'", BStr::new(name).to_string()));
        Ok(Unit { fields: fields.ok_or_else(unknown)?, in_months })
    }

    /// Returns whether the unit has a field that is shorter than a day.
    pub(super) fn has_clock(self) -> bool {
        !self.in_months && self.fields.last().is_some_and(|length| *length < MICROS_PER_DAY)
    }

    /// Returns whether the unit has only a field of this many microseconds.
    pub(super) fn is(self, micros: i64) -> bool {
        !self.in_months && self.fields == [micros]
    }

    /// Returns whether the unit has several fields.
    pub(super) fn is_composite(self) -> bool {
        self.fields.len() > 1
    }

    fn interval(self, length: i128, flaw: Option<Error>) -> Interval {
        Interval { span: if self.in_months { Span::Months(length) } else { Span::Micros(length) }, flaw }
    }
}

/// A signed length of time.
#[derive(Clone, Copy, Debug)]
pub(super) enum Span {
    Months(i128),
    Micros(i128),
}

/// An amount in a unit.
#[derive(Debug)]
pub(super) struct Interval {
    pub(super) span: Span,
    /// What is wrong with the amount. If the flags tolerate it, a time moves by `span` and a duration becomes NULL.
    pub(super) flaw: Option<Error>,
}

impl Interval {
    /// Reads an amount of the type `field`. NULL gives `None`.
    pub(super) fn read(
        cx: &mut EvalContext,
        amount: Value<'_>,
        field: &FieldType,
        unit: Unit,
    ) -> Result<Option<Interval>> {
        // Only SECOND takes a fraction, and composite units read any amount as a list of fields.
        let is_whole = !unit.is_composite() && !unit.is(MICROS_PER_SECOND);
        let parse = |text: String| Interval::parse(text.as_bytes(), unit);
        Ok(Some(match amount {
            Value::Int(count) if count < 0 && field.is_unsigned() => parse((count as u64).to_string()),
            Value::Int(count) if unit.is_composite() => parse(count.to_string()),
            Value::Int(count) => Interval::whole(count, unit),
            Value::Real(real) if field.decimal < 0 => parse(Shortest(real).to_string()),
            Value::Real(real) => parse(format!("{real:.*}", field.decimal.min(31) as usize)),
            Value::Decimal(decimal) if is_whole => Interval::whole(round(cx, decimal)?, unit),
            Value::Decimal(decimal) => parse(decimal.to_string()),
            Value::String(text) if is_whole => Interval::parse(integer_prefix(cx, text)?, unit),
            Value::String(text) if unit.is_composite() => Interval::parse(text, unit),
            Value::String(text) => parse(decimal_prefix(cx, text)?.to_string()),
            _ => return Ok(None),
        }))
    }

    fn whole(count: i64, unit: Unit) -> Interval {
        unit.interval(i128::from(count) * i128::from(unit.fields[0]), None)
    }

    fn parse(amount: &[u8], unit: Unit) -> Interval {
        let trimmed = text::trim(amount);
        let (length, flaw) =
            if unit.is_composite() { composite_length(amount, unit) } else { simple_length(trimmed, unit) };
        unit.interval(if trimmed.starts_with(b"-") { -length } else { length }, flaw)
    }
}

/// Returns the absolute length of `[sign]digits[.digits]`.
fn simple_length(amount: &[u8], unit: Unit) -> (i128, Option<Error>) {
    let (whole, fraction) = text::split_at_point(amount);
    let count = str::from_utf8(whole).ok().and_then(|whole| whole.parse::<i64>().ok());
    let Some(count) = count.map(|count| i128::from(count).abs()) else {
        return (i64::MAX.into(), Some(incorrect("datetime", BStr::new(amount))));
    };
    let (length, micros) = (i128::from(unit.fields[0]), text::fraction_micros(fraction));
    if fraction.is_empty() || unit.is(MICROS_PER_SECOND) {
        return (count * length + i128::from(micros), None);
    }
    ((count + i128::from(micros >= 500_000)) * length, Some(Error::truncated("INTEGER", BStr::new(amount))))
}

/// Returns the absolute length of groups of digits, which fill the unit's fields from the right.
fn composite_length(amount: &[u8], unit: Unit) -> (i128, Option<Error>) {
    let flawed = |length: i128| (length, Some(incorrect("datetime", BStr::new(amount))));
    let groups = amount.rsplit(|byte| !byte.is_ascii_digit()).filter(|group| !group.is_empty());
    if groups.clone().count() > unit.fields.len() {
        return flawed(0);
    }
    let mut length = 0;
    for (digits, field) in groups.zip(unit.fields.iter().rev()) {
        let is_fraction = !unit.in_months && *field == 1 && digits.len() < 6;
        let count = if is_fraction { Some(text::fraction_micros(digits).into()) } else { text::number(digits) };
        let Some(count) = count else { return flawed(i64::MAX.into()) };
        length += i128::from(count) * i128::from(*field);
    }
    (length, None)
}

fn without_sign(text: &[u8]) -> &[u8] {
    match text {
        [b'+' | b'-', rest @ ..] => rest,
        _ => text,
    }
}

/// Returns the integer that `amount` starts with, or 0. A remainder is a truncation.
fn integer_prefix<'a>(cx: &mut EvalContext, amount: &'a [u8]) -> Result<&'a [u8]> {
    let amount = text::trim(amount);
    let (digits, rest) = text::split_digits(without_sign(amount));
    if digits.is_empty() || !rest.is_empty() {
        cx.handle_truncate(Error::truncated("DECIMAL", BStr::new(amount)))?;
    }
    Ok(if digits.is_empty() { b"0" } else { &amount[..amount.len() - rest.len()] })
}

/// Returns the decimal that `amount` starts with, or 0. A remainder is a truncation.
fn decimal_prefix(cx: &mut EvalContext, amount: &[u8]) -> Result<Decimal> {
    let (decimal, error) = Decimal::parse(amount);
    if error.is_some() {
        cx.handle_truncate(Error::truncated("DECIMAL", BStr::new(amount)))?;
    }
    Ok(decimal)
}

fn round(cx: &mut EvalContext, amount: Decimal) -> Result<i64> {
    amount.to_i64().or_else(|bound| cx.handle_truncate(Error::truncated("DECIMAL", amount)).map(|()| bound))
}
