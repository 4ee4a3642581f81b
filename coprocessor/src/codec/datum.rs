//! Datums.
use crate::{Error, Result};
pub(crate) fn decode_u64(bytes: &mut &[u8]) -> Result<u64> {
    let (head, rest) = bytes.split_first_chunk().ok_or_else(|| Error::corrupt("a number is truncated"))?;
    *bytes = rest;
    Ok(u64::from_be_bytes(*head))
}
pub(crate) fn decode_i64(bytes: &mut &[u8]) -> Result<i64> {
    Ok((decode_u64(bytes)? ^ 1 << 63) as i64)
}
pub(crate) fn decode_f64(bytes: &mut &[u8]) -> Result<f64> {
    Ok(f64::from_bits(decode_u64(bytes)?))
}
