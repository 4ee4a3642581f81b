//! Arithmetic and rounding, with the scales that TiDB gives the results.

use std::ops::Neg;

use super::wide::{Wide, ZERO, digit_count, power, rescale, room_after};
use super::{DIGITS_MAX, Decimal, Operator, POWERS, WORD_DIGITS, append_zeros, multiply, padded};

/// A product carries one more digit than can be displayed.
const PRODUCT_SCALE_MAX: u8 = Decimal::SCALE_MAX + 1;

/// The reason why a result does not fit 81 digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inexact {
    /// Digits after the point were dropped, which left this value.
    Truncated(Decimal),
    /// The digits before the point do not fit.
    Overflow,
}

impl Inexact {
    /// Returns the truncated value, or `None` for an overflow.
    pub fn truncated(self) -> Option<Decimal> {
        match self {
            Inexact::Truncated(value) => Some(value),
            Inexact::Overflow => None,
        }
    }
}

impl Decimal {
    /// Adds, subtracts or multiplies.
    #[inline]
    pub fn apply(self, operator: Operator, other: Decimal) -> Result<Decimal, Inexact> {
        match operator {
            Operator::Add => self.try_add(other),
            Operator::Subtract => self.try_add(-other),
            Operator::Multiply => self.checked_mul(other).ok_or(Inexact::Overflow),
        }
    }

    /// Adds, dropping digits after the point that do not fit. Returns `None` on overflow.
    #[inline]
    pub fn checked_add(self, other: Decimal) -> Option<Decimal> {
        self.add_narrow(&other).or_else(|| self.add_wide(&other).map_or_else(Inexact::truncated, Some))
    }

    /// Adds. The sum has the larger scale.
    #[inline]
    pub fn try_add(self, other: Decimal) -> Result<Decimal, Inexact> {
        self.add_narrow(&other).map_or_else(|| self.add_wide(&other), Ok)
    }

    #[inline]
    fn add_narrow(&self, other: &Decimal) -> Option<Decimal> {
        let (a, b) = self.aligned(other)?;
        let (sum, display_scale) = (a.checked_add(b)?, self.display_scale.max(other.display_scale));
        let scale = if sum == 0 { display_scale } else { self.scale.max(other.scale) };
        Some(Decimal::from_narrow(sum, scale, display_scale))
    }

    #[inline(never)]
    fn add_wide(&self, other: &Decimal) -> Result<Decimal, Inexact> {
        let (a, b) = self.aligned_wide(other);
        let (sum, display_scale) = (a + b, self.display_scale.max(other.display_scale));
        Decimal::fit(sum, if sum.is_zero() { display_scale } else { self.scale.max(other.scale) }, display_scale)
    }

    /// Multiplies. The scales add up, to at most 31. Returns `None` on overflow.
    #[inline]
    pub fn checked_mul(self, other: Decimal) -> Option<Decimal> {
        let scale = self.scale + other.scale;
        let display_scale = (self.display_scale + other.display_scale).min(Decimal::SCALE_MAX);
        if scale <= PRODUCT_SCALE_MAX
            && let (Some(a), Some(b)) = (self.narrow(), other.narrow())
            && let Some(product) = multiply(a, b)
        {
            return Some(Decimal::from_narrow(product, scale, display_scale));
        }
        self.mul_wide(&other, display_scale)
    }

    /// If the product could need more than nine words of nine digits, TiDB shortens the factors and not the product.
    #[inline(never)]
    fn mul_wide(&self, other: &Decimal, display_scale: u8) -> Option<Decimal> {
        let room = room_after(self.reserved_int_digits() + other.reserved_int_digits())?;
        let (short, long) = if padded(self.scale) <= padded(other.scale) { (self, other) } else { (other, self) };
        let excess_words = (padded(short.scale) + padded(long.scale)).saturating_sub(room) / WORD_DIGITS;
        let product = short.without_last_words(excess_words / 2) * long.without_last_words(excess_words.div_ceil(2));
        let scale = (self.scale + other.scale).min(PRODUCT_SCALE_MAX).min(room);
        Some(Decimal::from_wide(rescale(product, self.scale + other.scale, scale), scale, display_scale))
    }

    /// Returns the coefficient with zeros in its last `count` words, even if these stand before the point.
    fn without_last_words(&self, count: u8) -> Wide {
        match (count * WORD_DIGITS).saturating_sub(padded(self.scale) - self.scale) {
            0 => self.wide(),
            digits => self.wide() / power(digits) * power(digits),
        }
    }

    /// Divides, or returns `None` if `divisor` is zero. The quotient displays `increment` more digits after the point
    /// than the dividend. It stores at least the two scales plus `increment` digits there, padded to whole words of
    /// nine digits, and is not rounded.
    pub fn try_div(self, divisor: Decimal, increment: u8) -> Option<Result<Decimal, Inexact>> {
        if divisor.is_zero() {
            return None;
        }
        let increment = increment.min(Decimal::SCALE_MAX);
        let display_scale = (self.display_scale + increment).min(Decimal::SCALE_MAX);
        if self.is_zero() {
            return Some(Ok(Decimal::new(0, display_scale)));
        }
        let wanted = padded(self.scale + divisor.scale + increment).max(padded(self.scale) + padded(divisor.scale));
        let scale = wanted.min(DIGITS_MAX);
        let zeros = scale - self.scale + divisor.scale;
        let narrow = || append_zeros(self.narrow()?, zeros)?.checked_div(divisor.narrow()?);
        let quotient = match narrow() {
            Some(quotient) => Ok(Decimal::from_narrow(quotient, scale, display_scale)),
            None => Decimal::fit(self.wide() * power(zeros) / divisor.wide(), scale, display_scale),
        };
        Some(quotient.and_then(|quotient| {
            let quotient = Decimal { declared_int_digits: quotient.int_digits(), ..quotient };
            if scale < wanted { Err(Inexact::Truncated(quotient)) } else { Ok(quotient) }
        }))
    }

    /// Returns the remainder, which has the dividend's sign and the larger scale, or `None` if `divisor` is zero.
    pub fn checked_rem(self, divisor: Decimal) -> Option<Decimal> {
        let display_scale = self.display_scale.max(divisor.display_scale);
        let scale = if self.is_zero() { display_scale } else { self.scale.max(divisor.scale) };
        if let Some(remainder) = self.aligned(&divisor).and_then(|(a, b)| a.checked_rem(b)) {
            return Some(Decimal::from_narrow(remainder, scale, display_scale));
        }
        // The remainder is no larger than the operand that has its scale, so it fits.
        let (a, b) = self.aligned_wide(&divisor);
        Some(Decimal::from_wide(a.checked_rem(b)?, scale, display_scale))
    }

    /// Returns the absolute value.
    pub fn abs(self) -> Decimal {
        if self.is_negative() { -self } else { self }
    }

    /// Rounds half away from zero. The result has `scale.max(0)` digits after the point, or as many as fit.
    /// Returns `None` on overflow.
    #[inline]
    pub fn round(self, scale: i32) -> Option<Decimal> {
        if scale == i32::from(self.scale) { Some(self.unrounded()) } else { self.with_scale(scale, true) }
    }

    /// Like [`round`](Self::round), but toward zero.
    pub fn truncate(self, scale: i32) -> Decimal {
        self.with_scale(scale, false).expect("the digits before the point do not grow")
    }

    fn with_scale(self, scale: i32, half_up: bool) -> Option<Decimal> {
        let narrow = u8::try_from(scale).ok().and_then(|scale| self.with_scale_narrow(scale, half_up));
        narrow.or_else(|| self.with_scale_wide(scale, half_up))
    }

    fn with_scale_narrow(self, scale: u8, half_up: bool) -> Option<Decimal> {
        let coefficient = match scale.checked_sub(self.scale) {
            Some(zeros) => append_zeros(self.narrow()?, zeros)?,
            None => {
                let (coefficient, unit) = (self.narrow()?, *POWERS.get(usize::from(self.scale - scale))?);
                coefficient.checked_add(if half_up { coefficient.signum() * (unit / 2) } else { 0 })? / unit
            }
        };
        (scale <= DIGITS_MAX).then(|| Decimal::new(coefficient, scale))
    }

    #[inline(never)]
    fn with_scale_wide(self, scale: i32, half_up: bool) -> Option<Decimal> {
        let scale = scale.clamp(-i32::from(DIGITS_MAX) - 1, room_after(self.int_digits())?.into());
        let (kept, mut coefficient) = (scale.max(0) as u8, self.wide());
        if let Ok(dropped) = u8::try_from(i32::from(self.scale) - scale) {
            coefficient = drop_digits(coefficient, dropped, half_up) * power(dropped);
        }
        let result = Decimal::fit(rescale(coefficient, self.scale, kept), kept, kept);
        Some(result.map_or_else(Inexact::truncated, Some)?.unrounded())
    }

    /// Returns the largest value of a `DECIMAL(precision, scale)`, as far as 81 digits can hold it.
    pub fn largest(precision: u8, scale: u8) -> Decimal {
        let int_digits = precision.saturating_sub(scale).min(DIGITS_MAX);
        let scale = scale.min(DIGITS_MAX - padded(int_digits));
        Decimal::from_wide(power(int_digits + scale) - power(0), scale, scale)
    }
}

/// Removes the last `count` digits, rounding half away from zero or else toward zero.
pub(super) fn drop_digits(coefficient: Wide, count: u8, half_up: bool) -> Wide {
    if count > digit_count(coefficient) {
        return ZERO;
    }
    let half = if half_up { coefficient.signum() * (power(count) >> 1u32) } else { ZERO };
    (coefficient + half) / power(count)
}

impl Neg for Decimal {
    type Output = Decimal;

    #[inline]
    fn neg(self) -> Decimal {
        let negated = match self.narrow().and_then(i128::checked_neg) {
            Some(coefficient) => Decimal::from_narrow(coefficient, self.scale, self.display_scale),
            None => Decimal::from_wide(-self.wide(), self.scale, self.display_scale),
        };
        Decimal { declared_int_digits: self.declared_int_digits, ..negated }
    }
}
