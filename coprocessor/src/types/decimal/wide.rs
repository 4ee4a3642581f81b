//! The integers on which the general case of each operation is computed.

use bnum::cast::As;

use super::{DIGITS_MAX, Decimal, Inexact, padded};

/// Holds 243 digits: those of a dividend, followed by zeros for the scales of the divisor and of the quotient.
pub(super) type Wide = bnum::Int<104>;

pub(super) const ZERO: Wide = bnum::n!(0);

/// The bytes of a coefficient that [`Decimal::low`] holds.
const LOW_BYTES: usize = size_of::<u128>();

/// The largest exponent of [`power`].
const EXPONENT_MAX: u8 = 3 * DIGITS_MAX;

static POWERS: [Wide; EXPONENT_MAX as usize + 1] = {
    let mut powers: [Wide; _] = [bnum::n!(1); EXPONENT_MAX as usize + 1];
    let mut exponent = 1;
    while exponent < powers.len() {
        let previous = powers[exponent - 1];
        powers[exponent] = previous.wrapping_shl(3).wrapping_add(previous.wrapping_shl(1));
        exponent += 1;
    }
    powers
};

/// Returns `10^exponent`.
pub(super) fn power(exponent: u8) -> Wide {
    POWERS[usize::from(exponent)]
}

/// Returns the number of digits of `value`. Zero has none.
pub(super) fn digit_count(value: Wide) -> u8 {
    let magnitude = value.abs();
    POWERS.partition_point(|power| *power <= magnitude) as u8
}

/// Changes the scale of a coefficient, rounding toward zero.
pub(super) fn rescale(coefficient: Wide, source: u8, target: u8) -> Wide {
    match target.checked_sub(source) {
        Some(0) => coefficient,
        Some(zeros) => coefficient * power(zeros),
        None => coefficient / power(source - target),
    }
}

impl Decimal {
    /// Returns the coefficient.
    pub(super) fn wide(&self) -> Wide {
        if let Some(coefficient) = self.narrow() {
            return coefficient.as_();
        }
        let mut bytes = [0; 36];
        let (low, high) = bytes.split_at_mut(LOW_BYTES);
        low.copy_from_slice(self.low.map(u64::to_le_bytes).as_flattened());
        high.copy_from_slice(self.high.map(u32::to_le_bytes).as_flattened());
        bnum::Int::<36>::from_le_bytes(bytes).as_()
    }

    /// Returns the coefficients of both values at the larger of their scales.
    pub(super) fn aligned_wide(&self, other: &Decimal) -> (Wide, Wide) {
        let scale = self.scale.max(other.scale);
        (rescale(self.wide(), self.scale, scale), rescale(other.wide(), other.scale, scale))
    }

    /// Stores a coefficient that is known to fit nine words at this scale.
    pub(super) fn from_wide(coefficient: Wide, scale: u8, display_scale: u8) -> Decimal {
        let narrow = Decimal::from_narrow(coefficient.as_(), scale, display_scale);
        if narrow.wide() == coefficient {
            return narrow;
        }
        let (words, _) = coefficient.as_bytes()[LOW_BYTES..].as_chunks();
        let high = std::array::from_fn(|index| u32::from_le_bytes(words[index]));
        Decimal { high, is_wide: true, ..narrow }
    }

    /// Stores a result. Words after the point are dropped until it fits nine words.
    pub(super) fn fit(coefficient: Wide, scale: u8, display_scale: u8) -> Result<Decimal, Inexact> {
        let room = room_after(digit_count(coefficient).saturating_sub(scale)).ok_or(Inexact::Overflow)?;
        if scale > room {
            return Err(Inexact::Truncated(Decimal::from_wide(rescale(coefficient, scale, room), room, display_scale)));
        }
        Ok(Decimal::from_wide(coefficient, scale, display_scale))
    }
}

/// Returns the largest scale of a value with `int_digits` digits before the point, or `None` if these do not fit.
pub(super) fn room_after(int_digits: u8) -> Option<u8> {
    (int_digits <= DIGITS_MAX).then(|| DIGITS_MAX - padded(int_digits))
}
