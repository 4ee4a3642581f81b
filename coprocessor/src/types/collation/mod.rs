//! Collations and character sets.
#![allow(unused, missing_docs, clippy::all)]
use crate::Result;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Collation(i32);
impl Collation {
    pub const BINARY: Collation = Collation(63);
    /// Returns the collation with a protocol id, which is negated under the new collation framework. 0 is binary.
    pub fn from_id(id: i32) -> Result<Collation> {
        Ok(Collation(id))
    }
    pub fn compare(self, left: &[u8], right: &[u8]) -> std::cmp::Ordering {
        todo!()
    }
    /// Appends the sort key, after removing trailing spaces if the collation pads.
    pub fn write_sort_key(self, text: &[u8], out: &mut Vec<u8>) {
        todo!()
    }
    /// Returns whether the character set is `binary`.
    pub fn is_binary(self) -> bool {
        todo!()
    }
    /// Returns whether the sort key is the string itself, apart from trailing spaces.
    pub fn is_byte_order(self) -> bool {
        todo!()
    }
    /// Returns whether trailing spaces are ignored.
    pub fn pads(self) -> bool {
        todo!()
    }
    /// Returns the length in bytes of the first `count` characters of `text`.
    pub fn prefix_len(self, text: &[u8], count: usize) -> usize {
        todo!()
    }
}
