//! Vectors of 32-bit floats. The encoding is a `u32` count and then the elements, all little-endian.

use std::cmp::Ordering;
use std::fmt;

use super::Shortest;
use crate::{Error, Result};

/// An owned vector.
#[derive(Clone, Debug)]
pub struct Vector(Vec<u8>);

impl Vector {
    /// Borrows the vector.
    pub fn as_ref(&self) -> VectorRef<'_> {
        VectorRef(&self.0)
    }
}

impl From<VectorRef<'_>> for Vector {
    fn from(vector: VectorRef<'_>) -> Vector {
        Vector(vector.0.to_vec())
    }
}

/// A borrowed vector.
#[derive(Clone, Copy, Debug)]
pub struct VectorRef<'a>(&'a [u8]);

impl<'a> VectorRef<'a> {
    /// Decodes a datum's payload and advances `bytes`.
    pub fn decode(bytes: &mut &'a [u8]) -> Result<VectorRef<'a>> {
        let (payload, rest) = bytes.split_at(VectorRef::encoded_len(bytes)?);
        *bytes = rest;
        Ok(VectorRef(payload))
    }

    /// Returns the length of the payload at the start of `bytes`.
    pub fn encoded_len(bytes: &[u8]) -> Result<usize> {
        let len = bytes.first_chunk().map(|count| 4 + 4 * u32::from_le_bytes(*count) as usize);
        len.filter(|len| *len <= bytes.len()).ok_or_else(|| Error::corrupt("a vector is truncated"))
    }

    /// Wraps the output of [`encode`](Self::encode).
    pub fn from_encoded(bytes: &'a [u8]) -> VectorRef<'a> {
        VectorRef(bytes)
    }

    /// Appends a datum's payload.
    pub fn encode(self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.0);
    }

    /// Appends self-delimiting bytes that are equal exactly for values of one GROUP BY group.
    pub fn write_group_key(self, out: &mut Vec<u8>) {
        self.encode(out);
    }

    /// Returns the number of elements.
    pub fn dimensions(self) -> usize {
        self.0.len() / 4 - 1
    }

    /// Returns the elements.
    pub fn elements(self) -> impl Iterator<Item = f32> {
        self.0[4..].as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes))
    }

    /// Orders vectors lexicographically.
    pub fn compare(self, other: VectorRef<'_>) -> Ordering {
        // Adding zero turns -0 into 0.
        let mut orderings = self.elements().zip(other.elements()).map(|(a, b)| (a + 0.0).total_cmp(&(b + 0.0)));
        orderings.find(|ordering| ordering.is_ne()).unwrap_or(self.0.len().cmp(&other.0.len()))
    }

    /// Returns whether the vector is true as a condition, which means that it is not empty.
    pub fn is_true(self) -> bool {
        self.dimensions() > 0
    }
}

impl fmt::Display for VectorRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[")?;
        for (position, element) in self.elements().enumerate() {
            write!(f, "{}{}", if position > 0 { "," } else { "" }, Shortest(element))?;
        }
        f.write_str("]")
    }
}
