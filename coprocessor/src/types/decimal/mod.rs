//! MySQL's exact decimal numbers.
#![allow(unused, missing_docs, clippy::all)]
use crate::Result;

#[derive(Clone, Copy, Debug, Default)]
pub struct Decimal(i128);
impl Decimal {
    pub const ZERO: Decimal = Decimal(0);
    /// Decodes a datum's payload (precision, scale, binary decimal) and advances `bytes`. HOT.
    pub fn decode(bytes: &mut &[u8]) -> Result<Decimal> {
        todo!()
    }
    /// Returns the length of the payload at the start of `bytes`.
    pub fn encoded_len(bytes: &[u8]) -> Result<usize> {
        todo!()
    }
    /// Appends a datum's payload, with this precision and scale or else the value's own.
    pub fn encode(self, precision_and_scale: Option<(u8, u8)>, out: &mut Vec<u8>) -> Result<()> {
        todo!()
    }
    /// Returns the 40 bytes of a chunk.
    pub fn to_chunk(self) -> [u8; 40] {
        todo!()
    }
    /// Appends self-delimiting bytes that are equal exactly for equal numbers, whatever their scale.
    pub fn write_group_key(self, out: &mut Vec<u8>) {
        todo!()
    }
    /// Returns `None` on overflow. HOT.
    pub fn checked_add(self, other: Decimal) -> Option<Decimal> {
        todo!()
    }
    /// Rounds half away from zero. The result has `scale.max(0)` digits after the point. Returns `None` on overflow.
    pub fn round(self, scale: i32) -> Option<Decimal> {
        todo!()
    }
    /// Returns the number of stored digits after the point.
    pub fn scale(self) -> u8 {
        todo!()
    }
    pub fn is_zero(self) -> bool {
        todo!()
    }
    pub fn is_negative(self) -> bool {
        todo!()
    }
    pub fn to_f64(self) -> f64 {
        todo!()
    }
    /// Rounds half away from zero. `Err` holds the nearest bound.
    pub fn to_i64(self) -> std::result::Result<i64, i64> {
        todo!()
    }
    /// Returns `coefficient / 10^scale`.
    pub fn new(coefficient: i128, scale: u8) -> Decimal {
        todo!()
    }
    /// Returns the shortest decimal that converts back to `value`, or `None` on overflow.
    pub fn from_f64(value: f64) -> Option<Decimal> {
        todo!()
    }
}
impl From<i64> for Decimal {
    fn from(value: i64) -> Decimal {
        todo!()
    }
}
impl From<u64> for Decimal {
    fn from(value: u64) -> Decimal {
        todo!()
    }
}
impl PartialEq for Decimal {
    fn eq(&self, other: &Decimal) -> bool {
        todo!()
    }
}
impl Eq for Decimal {}
impl PartialOrd for Decimal {
    fn partial_cmp(&self, other: &Decimal) -> Option<std::cmp::Ordering> {
        todo!()
    }
}
impl Ord for Decimal {
    fn cmp(&self, other: &Decimal) -> std::cmp::Ordering {
        todo!()
    }
}
impl std::fmt::Display for Decimal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        todo!()
    }
}
/// Strict: the whole text must be a number.
impl std::str::FromStr for Decimal {
    type Err = crate::Error;
    fn from_str(text: &str) -> Result<Decimal> {
        todo!()
    }
}
