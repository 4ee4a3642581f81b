//! Conversions among integers, floats and text.
//!
//! A function that takes the context treats a remainder of the text or a value out of range as a truncation. Unless the
//! statement's flags make that an error, it returns the nearest value.

use std::fmt::Display;

use bstr::{BStr, ByteSlice};

use super::{Decimal, Shortest};
use crate::{Error, EvalContext, Flags, Result, code};

/// Integers in texts saturate at this magnitude, which is far beyond 64 bits.
const MAGNITUDE_MAX: i128 = 1 << 100;

/// Removes Unicode white space from both ends.
pub fn trim(text: &[u8]) -> &[u8] {
    text.trim_with(char::is_whitespace)
}

/// A number in positional notation, such as `-12.5`, `3.` or `.5`.
pub(super) struct Numeral<'a> {
    pub(super) is_negative: bool,
    /// The digits before the point.
    pub(super) int: &'a [u8],
    /// The digits after the point.
    pub(super) fraction: &'a [u8],
}

impl Numeral<'_> {
    /// Returns the numeral at the start of `text`, and the rest.
    pub(super) fn split(text: &[u8]) -> Option<(Numeral<'_>, &[u8])> {
        let (is_negative, text) = split_sign(text);
        let (int, rest) = split_digits(text);
        let (fraction, rest) = rest.strip_prefix(b".").map_or((&[][..], rest), split_digits);
        (int.len() + fraction.len() > 0).then_some((Numeral { is_negative, int, fraction }, rest))
    }

    /// Multiplies by `10^exponent` and rounds half away from zero.
    fn round(&self, exponent: i128) -> i128 {
        let point = self.int.len() as i128 + exponent;
        let Ok(point) = usize::try_from(point.min(self.int.len() as i128 + self.fraction.len() as i128 + 32)) else {
            return 0;
        };
        let mut digits = self.int.iter().chain(self.fraction).copied().chain(std::iter::repeat(b'0'));
        let magnitude = accumulate(digits.by_ref().take(point)) + i128::from(digits.next() >= Some(b'5'));
        if self.is_negative { -magnitude } else { magnitude }
    }
}

fn split_sign(text: &[u8]) -> (bool, &[u8]) {
    match text {
        [sign @ (b'+' | b'-'), rest @ ..] => (*sign == b'-', rest),
        _ => (false, text),
    }
}

fn split_digits(text: &[u8]) -> (&[u8], &[u8]) {
    text.split_at(text.iter().take_while(|byte| byte.is_ascii_digit()).count())
}

fn accumulate(digits: impl Iterator<Item = u8>) -> i128 {
    digits.fold(0, |sum, digit| (sum * 10 + i128::from(digit - b'0')).min(MAGNITUDE_MAX))
}

/// Returns the signed integer at the start of `text`, and the rest. The integer saturates far beyond 64 bits.
pub fn split_integer(text: &[u8]) -> Option<(i128, &[u8])> {
    let (is_negative, text) = split_sign(text);
    let (digits, rest) = split_digits(text);
    let magnitude = accumulate(digits.iter().copied());
    (!digits.is_empty()).then_some((if is_negative { -magnitude } else { magnitude }, rest))
}

/// The longest prefix of a text that is a float.
struct FloatPrefix<'a> {
    text: &'a [u8],
    numeral: Numeral<'a>,
    exponent: i128,
}

/// Returns the float at the start of `text`, and reports any remainder. A NUL ends the text.
fn float_prefix<'a>(cx: &mut EvalContext, text: &'a [u8]) -> Result<Option<FloatPrefix<'a>>> {
    let Some((numeral, rest)) = Numeral::split(text) else {
        return cx.handle_truncate(Error::truncated("DOUBLE", BStr::new(text))).map(|()| None);
    };
    let (exponent, rest, unread) = match rest {
        [b'e' | b'E', tail @ ..] => match split_integer(tail) {
            Some((exponent, rest)) => (exponent, rest, rest),
            None => (0, rest, split_sign(tail).1),
        },
        _ => (0, rest, rest),
    };
    if !rest.is_empty() && unread.first() != Some(&0) {
        cx.handle_truncate(Error::truncated("DOUBLE", BStr::new(text)))?;
    }
    Ok(Some(FloatPrefix { text: &text[..text.len() - rest.len()], numeral, exponent }))
}

/// Parses the numeric prefix of `text`. An empty text is a truncation too.
pub fn str_to_f64(cx: &mut EvalContext, text: &[u8]) -> Result<f64> {
    let text = trim(text);
    let value: f64 = float_prefix(cx, text)?.and_then(|prefix| prefix.text.to_str().ok()?.parse().ok()).unwrap_or(0.0);
    if value.is_infinite() {
        cx.handle_truncate(Error::truncated("DOUBLE", BStr::new(text)))?;
    }
    Ok(value.clamp(f64::MIN, f64::MAX))
}

/// Like [`str_to_f64`], but as in a cast, where an empty text is zero.
pub fn cast_str_to_f64(cx: &mut EvalContext, text: &[u8]) -> Result<f64> {
    if trim(text).is_empty() { Ok(0.0) } else { str_to_f64(cx, text) }
}

/// Parses the numeric prefix of `text` with its fraction and exponent, and rounds half away from zero.
pub fn str_to_i64(cx: &mut EvalContext, text: &[u8]) -> Result<i64> {
    Ok(str_to_integer(cx, text, "BIGINT", i64::MIN.into(), i64::MAX.into())? as i64)
}

/// Like [`str_to_i64`]. A negative number is out of range.
pub fn str_to_u64(cx: &mut EvalContext, text: &[u8]) -> Result<u64> {
    Ok(str_to_integer(cx, text, "BIGINT UNSIGNED", 0, u64::MAX.into())? as u64)
}

fn str_to_integer(cx: &mut EvalContext, text: &[u8], sql_type: &str, min: i128, max: i128) -> Result<i128> {
    let Some(prefix) = float_prefix(cx, trim(text))? else { return Ok(0) };
    let value = prefix.numeral.round(prefix.exponent);
    if !(min..=max).contains(&value) {
        cx.handle_truncate(Error::out_of_range(sql_type, BStr::new(prefix.text)))?;
    }
    Ok(value.clamp(min, max))
}

/// Parses the numeric prefix of `text`. A remainder has the code 1265, where a cast from a string gives 1292.
pub fn str_to_decimal(cx: &mut EvalContext, text: &[u8]) -> Result<Decimal> {
    let (value, error) = Decimal::parse(text);
    if let Some(error) = error {
        cx.handle_truncate(error.to_error(text))?;
    }
    Ok(value)
}

/// Returns the number that the bits of an integer of this signedness stand for.
#[inline]
pub fn widen(bits: i64, is_unsigned: bool) -> i128 {
    if is_unsigned { (bits as u64).into() } else { bits.into() }
}

/// Returns error 1690 for a conversion, for example "constant 1e+30 overflows bigint".
#[cold]
pub fn overflows(value: impl Display, sql_type: &str) -> Error {
    Error::sql(code::DATA_OUT_OF_RANGE, format!("constant {value} overflows {sql_type}"))
}

/// Rounds half to even. 2^63 counts as `i64::MAX`, since it is the float nearest to that.
pub fn f64_to_i64(cx: &mut EvalContext, value: f64) -> Result<i64> {
    let value = value.round_ties_even();
    if value.abs() > i64::MAX as f64 {
        cx.handle_truncate(overflows(format_f64_compact(value), "bigint"))?;
    }
    Ok(value as i64)
}

/// Rounds half to even. A negative number is out of range, and gives its two's complement, or 0 in an INSERT.
pub fn f64_to_u64(cx: &mut EvalContext, value: f64) -> Result<u64> {
    let value = value.round_ties_even();
    if !(0.0..u64::MAX as f64).contains(&value) {
        cx.handle_truncate(overflows(format_f64_compact(value), "bigint"))?;
    }
    Ok(if value < 0.0 && !cx.flags.has(Flags::IN_INSERT) { value as i64 as u64 } else { value as u64 })
}

/// Formats a DOUBLE as a cast to a string does: the shortest digits that identify it, without an exponent.
pub fn format_f64(value: f64) -> String {
    match value {
        f64::INFINITY => "+Inf".into(),
        f64::NEG_INFINITY => "-Inf".into(),
        _ => Shortest(value).to_string(),
    }
}

/// Like [`format_f64`], for a FLOAT.
pub fn format_f32(value: f32) -> String {
    if value.is_finite() { Shortest(value).to_string() } else { format_f64(value.into()) }
}

/// Formats a float as error messages do, with an exponent if it is very large or small: `1e+21`, `1.5e-07`.
pub fn format_f64_compact(value: f64) -> String {
    let text = format!("{:e}", Shortest(value));
    match text.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?))) {
        Some((digits, exponent)) if !(-4..21).contains(&exponent) => format!("{digits}e{exponent:+03}"),
        _ => format_f64(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::functions::testing::context;

    fn outcome<T>(convert: fn(&mut EvalContext, &[u8]) -> Result<T>, text: &str) -> (T, Vec<i32>) {
        let mut cx = context();
        let value = convert(&mut cx, text.as_bytes()).expect("a SELECT only warns");
        (value, cx.warnings().iter().filter_map(Error::code).collect())
    }

    #[test]
    fn a_float_is_the_longest_valid_prefix() {
        for (text, value, warnings) in [
            ("\u{a0}+1.5e1\n", 15.0, &[][..]),
            ("5.", 5.0, &[]),
            ("2e+\0x", 2.0, &[]),
            ("2e+", 2.0, &[1292]),
            ("inf", 0.0, &[1292]),
            ("", 0.0, &[1292]),
            ("-1e999", f64::MIN, &[1292]),
        ] {
            assert_eq!(outcome(str_to_f64, text), (value, warnings.to_vec()), "{text}");
        }
    }

    #[test]
    fn an_integer_is_rounded_and_clamped() {
        for (text, value, warnings) in [
            ("-.5", -1, &[][..]),
            ("1249e-2", 12, &[]),
            ("5e-2", 0, &[]),
            ("1.5e3x", 1500, &[1292]),
            ("9223372036854775807.5", i64::MAX, &[1690]),
            ("-1e99999999999999999999", i64::MIN, &[1690]),
        ] {
            assert_eq!(outcome(str_to_i64, text), (value, warnings.to_vec()), "{text}");
        }
        assert_eq!(outcome(str_to_u64, "-1"), (0, vec![1690]));
        assert_eq!(outcome(str_to_decimal, "1.50x"), (Decimal::new(15, 1), vec![1265]));
    }

    #[test]
    fn floats_have_an_exponent_only_in_messages() {
        assert_eq!([1e21, -0.0, f64::INFINITY].map(format_f64), ["1000000000000000000000", "-0", "+Inf"]);
        assert_eq!([1e21, 1.5e-7, 1e-4].map(format_f64_compact), ["1e+21", "1.5e-07", "0.0001"]);
        assert_eq!(format_f32(0.1), "0.1");
    }
}
