//! The pieces of text that times, durations and intervals have in common.

use bstr::ByteSlice;

use super::{FSP_MAX, resolution_micros};

/// Removes leading and trailing white space.
pub(crate) fn trim(text: &[u8]) -> &[u8] {
    text.trim_with(char::is_whitespace)
}

/// Splits `text` after its leading digits.
pub(crate) fn split_digits(text: &[u8]) -> (&[u8], &[u8]) {
    text.split_at(text.iter().take_while(|byte| byte.is_ascii_digit()).count())
}

/// Splits `text` around its first point. Without one, the second part is empty.
pub(crate) fn split_at_point(text: &[u8]) -> (&[u8], &[u8]) {
    text.split_once_str(".").unwrap_or((text, b""))
}

/// Returns the number that `digits` spell, or `None` if there are none, or other bytes, or too many.
pub(crate) fn number(digits: &[u8]) -> Option<i64> {
    let append = |number: i64, byte: &u8| number.checked_mul(10)?.checked_add(char::from(*byte).to_digit(10)?.into());
    digits.iter().try_fold(0, append).filter(|_| !digits.is_empty())
}

/// Returns the microseconds in the first six digits after a point.
pub(crate) fn fraction_micros(digits: &[u8]) -> u32 {
    let digits = &digits[..digits.len().min(FSP_MAX.into())];
    number(digits).unwrap_or(0) as u32 * resolution_micros(digits.len() as u8)
}

/// Rounds the digits after a point half up to `fsp` digits. Returns microseconds, up to a whole second.
pub(super) fn round_fraction(digits: &[u8], fsp: u8) -> u32 {
    let resolution = resolution_micros(fsp);
    let rounds_up = digits.get(usize::from(fsp.min(FSP_MAX))).is_some_and(|digit| *digit >= b'5');
    (fraction_micros(digits) / resolution + u32::from(rounds_up)) * resolution
}
