//! Conversions from and to integers and floats.

use super::{Decimal, POWERS, ParseError};
use crate::types::Shortest;

/// Integers up to this one, and powers of ten up to `EXACT_POWER_MAX`, are exact as an `f64`.
const EXACT_INTEGER_MAX: u128 = 1 << f64::MANTISSA_DIGITS;
const EXACT_POWER_MAX: u8 = 22;

impl Decimal {
    /// Returns the shortest decimal that converts back to `value`, or `None` on overflow.
    pub fn from_f64(value: f64) -> Option<Decimal> {
        match Decimal::parse(format!("{:e}", Shortest(value)).as_bytes()) {
            (value, None | Some(ParseError::Truncated)) => Some(value),
            _ => None,
        }
    }

    /// Returns the float nearest to the value as it is displayed.
    pub fn to_f64(self) -> f64 {
        let value = self.displayed();
        match value.narrow() {
            Some(coefficient) if coefficient.unsigned_abs() <= EXACT_INTEGER_MAX && value.scale <= EXACT_POWER_MAX => {
                coefficient as i64 as f64 / POWERS[usize::from(value.scale)] as f64
            }
            _ => value.to_string().parse().expect("a decimal's text is a valid float"),
        }
    }

    /// Rounds half away from zero. Saturates at the bounds of `i128`.
    pub fn to_i128(self) -> i128 {
        let bound = if self.is_negative() { i128::MIN } else { i128::MAX };
        self.round(0).and_then(|integer| integer.narrow()).unwrap_or(bound)
    }

    /// Rounds half away from zero. `Err` holds the nearest bound.
    pub fn to_i64(self) -> Result<i64, i64> {
        i64::try_from(self.to_i128()).map_err(|_| if self.is_negative() { i64::MIN } else { i64::MAX })
    }

    /// Rounds half away from zero. `Err` holds the nearest bound.
    pub fn to_u64(self) -> Result<u64, u64> {
        u64::try_from(self.to_i128()).map_err(|_| if self.is_negative() { 0 } else { u64::MAX })
    }
}

impl From<i64> for Decimal {
    #[inline]
    fn from(value: i64) -> Decimal {
        Decimal::new(value.into(), 0)
    }
}

impl From<u64> for Decimal {
    #[inline]
    fn from(value: u64) -> Decimal {
        Decimal::new(value.into(), 0)
    }
}
