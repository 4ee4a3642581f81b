//! Parsing and formatting.

use std::fmt;
use std::str::FromStr;

use bnum::cast::As;
use bstr::BStr;

use super::arithmetic::drop_digits;
use super::digits::{Digits, groups};
use super::wide::{Wide, ZERO, digit_count, power, room_after};
use super::{DIGITS_MAX, Decimal, Inexact, POWERS};
use crate::types::number::{Numeral, split_integer, trim};
use crate::{Error, Result, code};

/// TiDB's error code for an exponent beyond 64 bits.
const BAD_NUMBER: i32 = 8029;
/// Beyond this exponent even zero overflows, or is truncated.
const EXPONENT_MAX: i64 = i32::MAX as i64 / 2;

/// The reason why a text is not exactly the decimal that it was parsed as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseError {
    /// The text does not start with a number.
    NoDigits,
    /// Other characters follow the number, or digits after the point do not fit.
    Truncated,
    /// The digits before the point do not fit.
    Overflow,
    /// The exponent has more than 64 bits.
    BadExponent,
}

impl ParseError {
    /// Returns the SQL error for `text`.
    pub fn to_error(self, text: &[u8]) -> Error {
        match self {
            ParseError::NoDigits => Error::truncated("DECIMAL", BStr::new(text)),
            ParseError::Truncated => Inexact::truncation_error(),
            ParseError::Overflow => Error::out_of_range("DECIMAL", BStr::new(text)),
            ParseError::BadExponent => Error::sql(BAD_NUMBER, "Bad Number"),
        }
    }
}

impl Inexact {
    /// Returns the SQL error for dropped digits. TiDB does not fill in its placeholders.
    pub fn truncation_error() -> Error {
        Error::sql(code::DATA_TRUNCATED, "Data truncated for column '%s' at row %d")
    }
}

type Parsed = (Decimal, Option<ParseError>);

impl Decimal {
    /// Parses the number at the start of `text`, after spaces and tabs. Returns a value even if there is an error.
    pub fn parse(text: &[u8]) -> (Decimal, Option<ParseError>) {
        let blanks = text.iter().take_while(|byte| matches!(byte, b' ' | b'\t')).count();
        let Some((numeral, rest)) = Numeral::split(&text[blanks..]) else {
            return (Decimal::ZERO, Some(ParseError::NoDigits));
        };
        let (magnitude, error) = from_digits(numeral.int, numeral.fraction);
        let (magnitude, error) = match rest {
            [b'e' | b'E', exponent @ ..] => magnitude.apply_exponent(trim(exponent), error),
            _ if trim(rest).is_empty() => (magnitude, error),
            _ => (magnitude, Some(ParseError::Truncated)),
        };
        (if numeral.is_negative { -magnitude } else { magnitude }, error)
    }

    /// Applies the exponent in `text` to a magnitude that was parsed with `error`.
    fn apply_exponent(self, text: &[u8], error: Option<ParseError>) -> Parsed {
        let (exponent, error) = match split_integer(text) {
            Some((exponent, _)) if exponent.unsigned_abs() > u64::MAX.into() => {
                return (Decimal::ZERO, Some(ParseError::BadExponent));
            }
            Some((exponent, [])) => (exponent, error),
            other => (other.map_or(0, |(exponent, _)| exponent), Some(ParseError::Truncated)),
        };
        match exponent {
            _ if exponent > EXPONENT_MAX.into() => overflow(),
            _ if exponent == 0 || error == Some(ParseError::Overflow) => (self, error),
            _ if exponent < (-EXPONENT_MAX - 1).into() => (Decimal::ZERO, Some(ParseError::Truncated)),
            _ => {
                let (shifted, shift_error) = self.shift(exponent as i64);
                (shifted, shift_error.or(error))
            }
        }
    }

    /// Multiplies a magnitude by `10^exponent`. The result has no trailing zeros after the point, unless it is rounded.
    fn shift(self, exponent: i64) -> Parsed {
        if self.is_zero() {
            return (Decimal::ZERO, None);
        }
        let zeros = Digits::new(&self).trim_zeros(DIGITS_MAX);
        let coefficient = self.wide() / power(zeros);
        let scale = i64::from(self.scale) - i64::from(zeros) - exponent;
        let int_digits = (i64::from(digit_count(coefficient)) - scale).clamp(0, u8::MAX.into()) as u8;
        let Some(room) = room_after(int_digits) else { return overflow() };
        if scale <= room.into() {
            let (kept, zeros) = (scale.max(0) as u8, (-scale).max(0) as u8);
            let value = Decimal::from_wide(coefficient * power(zeros), kept, kept);
            return (Decimal { declared_int_digits: int_digits, ..value }, None);
        }
        let value = match u8::try_from(scale - i64::from(room)) {
            Ok(dropped) if dropped < digit_count(coefficient) => {
                Decimal::fit(drop_digits(coefficient, dropped, true), room, room).map_or_else(Inexact::truncated, Some)
            }
            _ => Some(Decimal::ZERO),
        };
        value.map_or_else(overflow, |value| (value.unrounded(), Some(ParseError::Truncated)))
    }
}

fn overflow() -> Parsed {
    (Decimal::largest(DIGITS_MAX, 0), Some(ParseError::Overflow))
}

/// Leading zeros count toward the 81 digits. Of too many digits before the point, TiDB keeps the last ones.
fn from_digits(int: &[u8], fraction: &[u8]) -> Parsed {
    let (int, fraction, error) = match u8::try_from(int.len()).ok().and_then(room_after).map(usize::from) {
        None => (&int[int.len() - usize::from(DIGITS_MAX)..], &[][..], Some(ParseError::Overflow)),
        Some(room) if fraction.len() > room => (int, &fraction[..room], Some(ParseError::Truncated)),
        Some(_) => (int, fraction, None),
    };
    let (digits, scale) = (int.iter().chain(fraction).map(|digit| digit - b'0'), fraction.len() as u8);
    let value = if int.len() + fraction.len() < POWERS.len() {
        Decimal::new(digits.fold(0, |sum, digit| sum * 10 + i128::from(digit)), scale)
    } else {
        Decimal::from_wide(digits.fold(ZERO, |sum, digit| sum * power(1) + digit.as_::<Wide>()), scale, scale)
    };
    (Decimal { declared_int_digits: int.len() as u8, ..value }, error)
}

/// The whole text must be a number that fits.
impl FromStr for Decimal {
    type Err = Error;

    fn from_str(text: &str) -> Result<Decimal> {
        let (value, error) = Decimal::parse(text.as_bytes());
        error.map_or(Ok(value), |error| Err(error.to_error(text.as_bytes())))
    }
}

/// Rounds to the display scale; see [`Decimal::unrounded`].
impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.displayed();
        let int_digits = value.int_digits().max(1);
        let mut buffer = [0; DIGITS_MAX as usize + 1];
        let text = &mut buffer[..usize::from(int_digits + value.scale)];
        let (mut digits, mut places) = (Digits::new(&value), text.iter_mut().rev());
        for count in groups(int_digits + value.scale, 0).rev() {
            let mut group = digits.pop(count);
            for place in places.by_ref().take(count.into()) {
                *place = b'0' + (group % 10) as u8;
                group /= 10;
            }
        }
        let (int, fraction) = str::from_utf8(text).map_err(|_| fmt::Error)?.split_at(int_digits.into());
        let sign = if value.is_negative() { "-" } else { "" };
        write!(f, "{sign}{int}{}{fraction}", if fraction.is_empty() { "" } else { "." })
    }
}
