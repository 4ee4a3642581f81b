//! Vector values.
#![allow(unused, missing_docs, clippy::all)]
use crate::{EvalContext, Result};

#[derive(Clone, Debug)]
pub struct Vector(Vec<u8>);
impl Vector {
    pub fn as_ref(&self) -> VectorRef<'_> {
        todo!()
    }
}
#[derive(Clone, Copy, Debug)]
pub struct VectorRef<'a>(&'a [u8]);
impl<'a> VectorRef<'a> {
    /// Decodes and validates a datum's payload, and advances `bytes`. No method panics on a validated value.
    pub fn decode(bytes: &mut &'a [u8]) -> Result<VectorRef<'a>> {
        todo!()
    }
    /// Returns the length of the payload at the start of `bytes`, without validating its contents.
    pub fn encoded_len(bytes: &[u8]) -> Result<usize> {
        todo!()
    }
    /// Wraps the output of [`encode`](Self::encode).
    pub fn from_encoded(bytes: &'a [u8]) -> VectorRef<'a> {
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
    pub fn compare(self, other: VectorRef<'_>) -> std::cmp::Ordering {
        todo!()
    }
    /// Returns whether the value is true as a condition.
    pub fn is_true(self) -> bool {
        todo!()
    }
}
impl std::fmt::Display for VectorRef<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        todo!()
    }
}
