//! Splits a coefficient into groups of decimal digits.

use std::iter;

use super::{Decimal, POWERS, WORD_DIGITS};

/// Returns `10^digits`, for up to 19 digits.
#[inline]
pub(super) fn unit(digits: u8) -> u64 {
    POWERS[usize::from(digits)] as u64
}

/// Returns the number of digits in each group, from the left. Groups of nine extend outward from the point.
pub(super) fn groups(int_digits: u8, scale: u8) -> impl DoubleEndedIterator<Item = u8> {
    let partial = |digits: u8| Some(digits % WORD_DIGITS).filter(|digits| *digits > 0).into_iter();
    let whole = iter::repeat_n(WORD_DIGITS, usize::from(int_digits / WORD_DIGITS + scale / WORD_DIGITS));
    partial(int_digits).chain(whole).chain(partial(scale))
}

/// The magnitude of a coefficient, which is consumed from its last digit.
pub(super) struct Digits {
    /// Least significant first.
    limbs: [u64; 5],
    len: usize,
}

impl Digits {
    pub(super) fn new(value: &Decimal) -> Digits {
        let limbs = match value.narrow().map(i128::unsigned_abs) {
            Some(magnitude) => [magnitude as u64, (magnitude >> 64) as u64, 0, 0, 0],
            None => {
                let magnitude = value.wide().unsigned_abs();
                let (limbs, _) = magnitude.as_bytes().as_chunks();
                std::array::from_fn(|index| u64::from_le_bytes(limbs[index]))
            }
        };
        Digits { limbs, len: limbs.iter().rposition(|limb| *limb != 0).map_or(1, |last| last + 1) }
    }

    /// Removes and returns the last `count` digits, at most nine.
    #[inline]
    pub(super) fn pop(&mut self, count: u8) -> u32 {
        let (unit, top) = (unit(count), self.len - 1);
        let mut remainder = self.limbs[top] % unit;
        self.limbs[top] /= unit;
        for limb in self.limbs[..top].iter_mut().rev() {
            let dividend = u128::from(remainder) << 64 | u128::from(*limb);
            *limb = (dividend / u128::from(unit)) as u64;
            remainder = (dividend as u64).wrapping_sub(limb.wrapping_mul(unit));
        }
        self.len -= usize::from(top > 0 && self.limbs[top] == 0);
        remainder as u32
    }

    /// Removes up to `count_max` trailing zeros, and returns their number.
    pub(super) fn trim_zeros(&mut self, count_max: u8) -> u8 {
        let mut count = 0;
        // Every positive power of 2^64 ends in 6.
        let last_digit =
            |limbs: &[u64]| (limbs[0] % 10 + limbs[1..].iter().map(|limb| limb % 10 * 6).sum::<u64>()) % 10;
        while count < count_max && last_digit(self.limbs()) == 0 {
            self.pop(1);
            count += 1;
        }
        count
    }

    /// Returns the limbs of the remaining digits, without leading zeros but at least one.
    pub(super) fn limbs(&self) -> &[u64] {
        &self.limbs[..self.len]
    }
}
