//! Times and durations from numbers such as 20240102, 240102030405.5 and 30405.

use bstr::BStr;

use super::{
    Duration, MICROS_PER_HOUR, MICROS_PER_MINUTE, MICROS_PER_SECOND, Time, TimeFields, TimeKind, incorrect, text,
};
use crate::{Error, EvalContext, Result};

impl Time {
    /// Reads `[YY]YYMMDD` as a DATE and `[YY]YYMMDDhhmmss` as a DATETIME. 0 is the zero DATE.
    pub fn from_integer(cx: &EvalContext, number: i64) -> Result<Time> {
        unchecked_time(number)?.check(cx)
    }

    /// Reads a real or a decimal that is written without an exponent. Only a number with a time of day has a fraction.
    pub fn from_number_text(cx: &EvalContext, number: &[u8], kind: TimeKind, fsp: u8) -> Result<Time> {
        if number.starts_with(b"0.0") {
            return Ok(Time::zero(kind, 0));
        }
        let (whole, fraction) = text::split_at_point(number);
        let time = text::number(whole).and_then(|whole| Time::from_integer(cx, whole).ok());
        let time = time.ok_or_else(|| incorrect("datetime", BStr::new(number)))?;
        let fraction = if time.kind() == TimeKind::DateTime || time.is_zero() { fraction } else { b"" };
        time.with_kind(TimeKind::DateTime).with_fraction(cx, fraction, fsp)?.with_kind(kind).check(cx)
    }
}

impl Duration {
    /// Reads `hhmmss`, or takes the time of day from a number with a date.
    ///
    /// # Errors
    /// Error 1690 outside TIME's range, and 1292 for a minute or a second above 59.
    pub fn from_integer(number: i64, fsp: u8) -> Result<Duration> {
        if number >= 10_000_000_000
            && let Ok(time) = unchecked_time(number).and_then(|time| time.check_fields(false))
        {
            return Ok(time.to_duration());
        }
        if number.unsigned_abs() > 8_385_959 {
            return Err(Error::out_of_range("Duration", number));
        }
        let [hour, minute, second] = digit_pairs(number);
        if minute.abs() > 59 || second.abs() > 59 {
            return Err(Error::truncated("time", number.abs()));
        }
        Ok(Duration::from_micros(hour * MICROS_PER_HOUR + minute * MICROS_PER_MINUTE + second * MICROS_PER_SECOND, fsp))
    }
}

/// Splits off the last two pairs of digits.
pub(super) fn digit_pairs(number: i64) -> [i64; 3] {
    [number / 10_000, number / 100 % 100, number % 100]
}

fn unchecked_time(number: i64) -> Result<Time> {
    let (date, clock) = (number / 1_000_000, number % 1_000_000);
    let (date, clock, kind) = match number {
        101..=691_231 => (number + 20_000_000, 0, TimeKind::Date),
        700_101..=991_231 => (number + 19_000_000, 0, TimeKind::Date),
        0 | 991_232..=99_991_231 => (number, 0, TimeKind::Date),
        101_000_000..=691_231_235_959 => (date + 20_000_000, clock, TimeKind::DateTime),
        700_101_000_000..=991_231_235_959 => (date + 19_000_000, clock, TimeKind::DateTime),
        991_231_235_960.. => (date, clock, TimeKind::DateTime),
        _ => return Err(incorrect("time", number)),
    };
    let [year, month, day] = digit_pairs(date).map(|field| field as u32);
    let [hour, minute, second] = digit_pairs(clock).map(|field| field as u32);
    Time::new(TimeFields { year, month, day, hour, minute, second, micro: 0 }, kind, 0)
        .ok_or_else(|| incorrect("time", number))
}
