//! A reusable buffer of key-value pairs.

use bytes::Bytes;

use super::TimeStamp;
use super::span::Sink;
use crate::ReadError;

/// Pairs of an encoded key and a value, in one allocation.
#[derive(Clone, Debug, Default)]
pub struct Pairs {
    data: Vec<u8>,
    /// The offsets of each pair's key, value and end.
    offsets: Vec<[usize; 3]>,
    /// Empty unless the reader asks for them.
    commit_timestamps: Vec<TimeStamp>,
}

impl Pairs {
    /// Appends a pair.
    #[inline]
    pub fn push(&mut self, encoded_key: &[u8], value: &[u8]) {
        let start = self.data.len();
        self.data.extend_from_slice(encoded_key);
        self.data.extend_from_slice(value);
        self.offsets.push([start, start + encoded_key.len(), self.data.len()]);
    }

    /// Sets the commit timestamp of the first pair that has none.
    pub fn push_commit_ts(&mut self, commit_ts: TimeStamp) {
        self.commit_timestamps.push(commit_ts);
    }

    /// Returns the commit timestamp of a pair, if it has one.
    pub fn commit_ts(&self, index: usize) -> Option<TimeStamp> {
        self.commit_timestamps.get(index).copied()
    }

    /// Returns the encoded key of a pair.
    #[inline]
    pub fn key(&self, index: usize) -> &[u8] {
        let [start, end, _] = self.offsets[index];
        &self.data[start..end]
    }

    /// Returns the value of a pair.
    #[inline]
    pub fn value(&self, index: usize) -> &[u8] {
        let [_, start, end] = self.offsets[index];
        &self.data[start..end]
    }

    /// Returns the number of pairs.
    #[inline]
    pub fn len(&self) -> usize {
        self.offsets.len()
    }

    /// Returns whether there are no pairs.
    pub fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    /// Returns the size of the keys and values.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.data.len()
    }

    /// Keeps the first `len` pairs, and the allocation.
    pub fn truncate(&mut self, len: usize) {
        if let Some([start, ..]) = self.offsets.get(len) {
            self.data.truncate(*start);
            self.offsets.truncate(len);
            self.commit_timestamps.truncate(len);
        }
    }

    /// Applies puts and deletes to the pairs from `first` on. Those are sorted by key, descending if `reverse` is set.
    pub(super) fn overlay(&mut self, first: usize, changes: Vec<(Bytes, Option<Bytes>)>, reverse: bool) {
        if changes.is_empty() {
            return;
        }
        let copy = |index| (Bytes::copy_from_slice(self.key(index)), Some(Bytes::copy_from_slice(self.value(index))));
        let mut merged: std::collections::BTreeMap<_, _> = (first..self.len()).map(copy).collect();
        merged.extend(changes);
        self.truncate(first);
        while let Some((key, value)) = if reverse { merged.pop_last() } else { merged.pop_first() } {
            if let Some(value) = value {
                self.push(&key, &value);
            }
        }
    }
}

impl Sink for Pairs {
    #[inline]
    fn push(&mut self, encoded: &[u8], value: &[u8]) -> Result<(), ReadError> {
        Pairs::push(self, encoded, value);
        Ok(())
    }

    #[inline]
    fn len(&self) -> usize {
        Pairs::len(self)
    }

    #[inline]
    fn bytes(&self) -> usize {
        Pairs::bytes(self)
    }
}
