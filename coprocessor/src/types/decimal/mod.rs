//! MySQL's exact decimal numbers.
//!
//! A value is a binary integer, the coefficient, divided by a power of ten. TiDB instead keeps nine words of nine
//! digits, with the point between two words. Its limits are therefore multiples of nine digits, and so are ours.
//!
//! Each operation has an inlined path for coefficients that fit an `i128`, and a general one on wide integers.

mod arithmetic;
mod binary;
mod convert;
mod digits;
#[cfg(test)]
mod tests;
mod text;
mod values;
mod wide;

use std::cmp::Ordering;

pub use arithmetic::Inexact;
pub use text::ParseError;
pub use values::{DecimalValues, Operator};

/// The digits in one of TiDB's words.
const WORD_DIGITS: u8 = 9;
/// The most digits that a value can have.
const DIGITS_MAX: u8 = 9 * WORD_DIGITS;

/// The powers of ten that fit an `i128`.
static POWERS: [i128; 39] = {
    let mut powers = [1; 39];
    let mut exponent = 1;
    while exponent < powers.len() {
        powers[exponent] = powers[exponent - 1] * 10;
        exponent += 1;
    }
    powers
};

/// Rounds a number of digits up to whole words.
const fn padded(digits: u8) -> u8 {
    digits.div_ceil(WORD_DIGITS) * WORD_DIGITS
}

/// A decimal number of up to 81 digits. Equality and order ignore the scale; formatting does not.
#[derive(Clone, Copy, derive_more::Debug)]
#[debug("{}", self.unrounded())]
pub struct Decimal {
    /// The low 128 bits of the coefficient, in two's complement. An `i128` would make the struct 48 bytes long.
    low: [u64; 2],
    /// The next 160 bits, if `is_wide`.
    high: [u32; 5],
    scale: u8,
    /// The digits after the point that are shown. A quotient carries more digits than it shows.
    display_scale: u8,
    /// The digits before the point in the type or text that the value was read from, or else `DIGITS_MAX`.
    declared_int_digits: u8,
    /// Whether the coefficient does not fit an `i128`.
    is_wide: bool,
}

impl Decimal {
    /// Zero, without digits after the point.
    pub const ZERO: Decimal = Decimal::new(0, 0);
    /// The largest scale of a column or a result type.
    pub const SCALE_MAX: u8 = 30;

    /// Returns `coefficient / 10^scale`.
    ///
    /// # Panics
    /// If `scale` exceeds 81.
    #[inline]
    pub const fn new(coefficient: i128, scale: u8) -> Decimal {
        assert!(scale <= DIGITS_MAX);
        Decimal::from_narrow(coefficient, scale, scale)
    }

    #[inline]
    const fn from_narrow(coefficient: i128, scale: u8, display_scale: u8) -> Decimal {
        let low = [coefficient as u64, (coefficient >> 64) as u64];
        Decimal { low, high: [0; 5], scale, display_scale, declared_int_digits: DIGITS_MAX, is_wide: false }
    }

    /// Returns the coefficient if it fits an `i128`.
    #[inline]
    fn narrow(&self) -> Option<i128> {
        (!self.is_wide).then_some(i128::from(self.low[1]) << 64 | i128::from(self.low[0]))
    }

    /// Returns the coefficients of both values at the larger of their scales, if they fit an `i128`.
    #[inline]
    fn aligned(&self, other: &Decimal) -> Option<(i128, i128)> {
        let (a, b) = (self.narrow()?, other.narrow()?);
        match self.scale.cmp(&other.scale) {
            Ordering::Equal => Some((a, b)),
            Ordering::Less => Some((append_zeros(a, other.scale - self.scale)?, b)),
            Ordering::Greater => Some((a, append_zeros(b, self.scale - other.scale)?)),
        }
    }

    /// Returns the number of stored digits after the point.
    #[inline]
    pub fn scale(self) -> u8 {
        self.scale
    }

    /// Returns the number of digits before the point, without leading zeros.
    pub fn int_digits(self) -> u8 {
        let digits = match self.narrow() {
            Some(coefficient) => {
                // The logarithm of 128 bits needs a slow division.
                let magnitude = coefficient.unsigned_abs();
                let log = u64::try_from(magnitude).map_or_else(|_| magnitude.checked_ilog10(), u64::checked_ilog10);
                log.map_or(0, |log| log as u8 + 1)
            }
            None => wide::digit_count(self.wide()),
        };
        digits.saturating_sub(self.scale)
    }

    /// Returns the digits that TiDB would reserve before the point. They decide where it cuts a long product.
    fn reserved_int_digits(self) -> u8 {
        padded(self.int_digits()).min(self.declared_int_digits)
    }

    /// Returns whether the value is zero.
    #[inline]
    pub fn is_zero(self) -> bool {
        self.narrow() == Some(0)
    }

    /// Returns whether the value is below zero.
    #[inline]
    pub fn is_negative(self) -> bool {
        if self.is_wide { (self.high[4] as i32) < 0 } else { (self.low[1] as i64) < 0 }
    }

    /// Returns the same number, displayed with all its stored digits. A cast to a string shows these.
    pub fn unrounded(self) -> Decimal {
        Decimal { display_scale: self.scale, ..self }
    }

    /// Returns the value as it is displayed.
    fn displayed(self) -> Decimal {
        self.round(self.display_scale.into()).unwrap_or(self)
    }

    #[inline(never)]
    fn cmp_wide(&self, other: &Decimal) -> Ordering {
        let (a, b) = self.aligned_wide(other);
        a.cmp(&b)
    }
}

/// Multiplies with one instruction if both factors fit 64 bits.
#[inline]
fn multiply(a: i128, b: i128) -> Option<i128> {
    match (i64::try_from(a), i64::try_from(b)) {
        (Ok(a), Ok(b)) => Some(i128::from(a).wrapping_mul(b.into())),
        _ => a.checked_mul(b),
    }
}

#[inline]
fn append_zeros(coefficient: i128, count: u8) -> Option<i128> {
    multiply(coefficient, *POWERS.get(usize::from(count))?)
}

impl Default for Decimal {
    fn default() -> Decimal {
        Decimal::ZERO
    }
}

impl Ord for Decimal {
    #[inline]
    fn cmp(&self, other: &Decimal) -> Ordering {
        match self.aligned(other) {
            Some((a, b)) => a.cmp(&b),
            None => self.cmp_wide(other),
        }
    }
}

impl PartialOrd for Decimal {
    #[inline]
    fn partial_cmp(&self, other: &Decimal) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Decimal {
    #[inline]
    fn eq(&self, other: &Decimal) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Decimal {}
