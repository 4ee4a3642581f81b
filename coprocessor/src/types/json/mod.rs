//! Json values.
#![allow(unused, missing_docs, clippy::all)]
use crate::{EvalContext, Result};

#[derive(Clone, Debug)]
pub struct Json(Vec<u8>);
impl Json {
    pub fn as_ref(&self) -> JsonRef<'_> {
        todo!()
    }
}
#[derive(Clone, Copy, Debug)]
pub struct JsonRef<'a>(&'a [u8]);
impl<'a> JsonRef<'a> {
    /// Decodes and validates a datum's payload, and advances `bytes`. No method panics on a validated value.
    pub fn decode(bytes: &mut &'a [u8]) -> Result<JsonRef<'a>> {
        todo!()
    }
    /// Returns the length of the payload at the start of `bytes`, without validating its contents.
    pub fn encoded_len(bytes: &[u8]) -> Result<usize> {
        todo!()
    }
    /// Wraps the output of [`encode`](Self::encode).
    pub fn from_encoded(bytes: &'a [u8]) -> JsonRef<'a> {
        todo!()
    }
    /// Appends a datum's payload.
    pub fn encode(self, out: &mut Vec<u8>) {
        todo!()
    }
    /// Appends self-delimiting bytes that are equal exactly for values of one GROUP BY group.
    pub fn write_group_key(self, out: &mut Vec<u8>) {
        todo!()
    }
    pub fn compare(self, other: JsonRef<'_>) -> std::cmp::Ordering {
        todo!()
    }
    /// Returns whether the value is true as a condition.
    pub fn is_true(self) -> bool {
        todo!()
    }
    /// Converts the value as a cast to DOUBLE does.
    pub fn to_f64(self, cx: &mut EvalContext) -> Result<f64> {
        todo!()
    }
}
impl std::fmt::Display for JsonRef<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        todo!()
    }
}
