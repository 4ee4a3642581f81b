//! The binary forms: a datum's payload, a chunk's element and a grouping key.
//!
//! A payload is the precision, the scale and the groups of digits, each big-endian in the fewest bytes that can hold
//! it. A negative number has all groups inverted. Then the first bit is flipped, so that bytes sort as numbers do.

use std::ops::{Add, Mul};

use bnum::cast::CastFrom;

use super::digits::{Digits, groups, unit};
use super::wide::Wide;
use super::{DIGITS_MAX, Decimal, Inexact, POWERS, WORD_DIGITS, padded};
use crate::{Error, Result};

/// The length of the longest payload whose digits fit one register.
const SHORT_LEN: usize = 10;

/// Returns the bytes that the digits on one side of the point take.
#[inline]
fn byte_len(digits: u8) -> usize {
    usize::from(digits / WORD_DIGITS * 4 + (digits % WORD_DIGITS).div_ceil(2))
}

/// Returns the length of a payload, or `None` if no payload has this precision and scale.
#[inline]
fn payload_len(precision: u8, scale: u8) -> Option<usize> {
    let int_digits = precision.checked_sub(scale)?;
    (1..=DIGITS_MAX).contains(&precision).then(|| 2 + byte_len(int_digits) + byte_len(scale))
}

#[cold]
fn malformed() -> Error {
    Error::corrupt("a decimal is malformed")
}

impl Decimal {
    /// Returns the length of the payload at the start of `bytes`.
    #[inline]
    pub fn encoded_len(bytes: &[u8]) -> Result<usize> {
        let [precision, scale, ..] = *bytes else { return Err(malformed()) };
        payload_len(precision, scale).filter(|len| *len <= bytes.len()).ok_or_else(malformed)
    }

    /// Decodes a datum's payload and advances `bytes`.
    #[inline]
    pub fn decode(bytes: &mut &[u8]) -> Result<Decimal> {
        let (payload, rest) = bytes.split_at(Decimal::encoded_len(bytes)?);
        *bytes = rest;
        let value = if payload.len() <= SHORT_LEN { decode_short(payload) } else { decode_long(payload) };
        Ok(Decimal { declared_int_digits: payload[0] - payload[1], ..value.ok_or_else(malformed)? })
    }

    /// Appends a datum's payload, with this precision and scale or else the value's own. Further digits after the
    /// point are dropped.
    ///
    /// # Errors
    /// If the digits before the point do not fit.
    pub fn encode(self, precision_and_scale: Option<(u8, u8)>, out: &mut Vec<u8>) -> Result<()> {
        let int_digits = self.int_digits();
        let (precision, scale) = precision_and_scale.unwrap_or(((int_digits + self.scale).max(1), self.scale));
        let value = self.truncate(scale.into());
        let len = payload_len(precision, scale).filter(|_| int_digits <= precision - scale && value.scale == scale);
        let len = len.ok_or_else(|| Error::out_of_range("DECIMAL", format_args!("({precision}, {scale})")))?;
        let start = out.len();
        out.extend([precision, scale]);
        out.resize(start + len, 0);
        let (mut digits, mask) = (Digits::new(&value), if value.is_negative() { u32::MAX } else { 0 });
        let mut end = out.len();
        for count in groups(precision - scale, scale).rev() {
            let len = byte_len(count);
            out[end - len..end].copy_from_slice(&(digits.pop(count) ^ mask).to_be_bytes()[4 - len..]);
            end -= len;
        }
        out[end] ^= 0x80;
        Ok(())
    }

    /// Returns the 40 bytes of a chunk: the digits before the point, after it and to display, the sign, and nine words.
    pub fn to_chunk(self) -> [u8; 40] {
        let int_digits = self.reserved_int_digits();
        let mut chunk = [0; 40];
        chunk[..4].copy_from_slice(&[int_digits, self.scale, self.display_scale, self.is_negative().into()]);
        let len = usize::from((padded(int_digits) + padded(self.scale)) / WORD_DIGITS);
        let (mut digits, mut padding) = (Digits::new(&self), padded(self.scale) - self.scale);
        for word in chunk[4..].as_chunks_mut::<4>().0.iter_mut().take(len).rev() {
            word.copy_from_slice(&(digits.pop(WORD_DIGITS - padding) * unit(padding) as u32).to_le_bytes());
            padding = 0;
        }
        chunk
    }

    /// Appends self-delimiting bytes that are equal exactly for equal numbers, whatever their scale.
    pub fn write_group_key(self, out: &mut Vec<u8>) {
        let mut digits = Digits::new(&self);
        let scale = self.scale - digits.trim_zeros(self.scale);
        out.extend([scale, (digits.limbs().len() as u8) << 1 | u8::from(self.is_negative())]);
        digits.limbs().iter().for_each(|limb| out.extend(limb.to_le_bytes()));
    }
}

/// Decodes a whole payload if it is valid and its digits fit one register.
#[inline(always)]
pub(super) fn decode_if_short(payload: &[u8]) -> Option<Decimal> {
    let [precision, scale, ..] = *payload else { return None };
    if payload.len() <= SHORT_LEN && payload_len(precision, scale)? == payload.len() {
        decode_short(payload)
    } else {
        None
    }
}

/// Decodes up to eight bytes of digits in one register. They form at most two groups, and a partial one at the end.
#[inline(always)]
fn decode_short(payload: &[u8]) -> Option<Decimal> {
    let (precision, scale, body) = (payload[0], payload[1], &payload[2..]);
    let bits = match payload.last_chunk() {
        Some(last) => u64::from_be_bytes(*last),
        None => body.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte)),
    };
    let sign = i64::from(!body[0] as i8 >> 7);
    let bits = (bits ^ sign as u64) & (u64::MAX >> (65 - 8 * body.len()));
    let (tail_unit, tail_bits) = (unit(scale % WORD_DIGITS), 8 * byte_len(scale % WORD_DIGITS));
    let (head, tail) = (bits >> tail_bits, bits & !(u64::MAX << tail_bits));
    let (first, second) = (head >> 32, u64::from(head as u32));
    let magnitude = (first * unit(WORD_DIGITS) + second) * tail_unit + tail;
    let is_valid = second < unit(WORD_DIGITS) && tail < tail_unit && magnitude < unit(precision);
    is_valid.then(|| Decimal::from_narrow(((magnitude as i64 ^ sign) - sign).into(), scale, scale))
}

#[inline(never)]
fn decode_long(payload: &[u8]) -> Option<Decimal> {
    let (precision, scale) = (payload[0], payload[1]);
    let value = if usize::from(precision) < POWERS.len() {
        Decimal::new(read_magnitude(payload)?, scale)
    } else {
        Decimal::fit(read_magnitude::<Wide>(payload)?, scale, scale).map_or_else(Inexact::truncated, Some)?
    };
    Some(if payload[2] < 0x80 { -value } else { value })
}

fn read_magnitude<T: CastFrom<u32> + Add<Output = T> + Mul<Output = T>>(payload: &[u8]) -> Option<T> {
    let (precision, scale, mut body) = (payload[0], payload[1], &payload[2..]);
    let (mask, mut sign_bit) = (if body[0] < 0x80 { 0xff } else { 0 }, 0x80);
    groups(precision - scale, scale).try_fold(T::cast_from(0), |magnitude, count| {
        let bytes = body.split_off(..byte_len(count))?;
        let group =
            bytes.iter().fold(0, |group, byte| group << 8 | u32::from(byte ^ mask ^ std::mem::take(&mut sign_bit)));
        let unit = unit(count) as u32;
        (group < unit).then(|| magnitude * T::cast_from(unit) + T::cast_from(group))
    })
}
