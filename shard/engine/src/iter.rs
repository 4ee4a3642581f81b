//! The engine iterator, which dispatches each call to its backend.

use mvcc::ReadError;

use super::Entry;
use super::rocks::RocksIter;
use super::sim::SimIter;

/// An iterator over one CF. It has no `valid()`: each call returns the new entry, `None` past either end, or an error.
/// After an error, `next` and `prev` repeat the error until the next seek.
pub enum EngineIter {
    /// An iterator of RocksDB.
    Rocks(RocksIter),
    /// An iterator of the simulated engine. Boxed, so that it does not enlarge the RocksDB variant.
    Sim(Box<SimIter>),
    /// An iterator over a range that is known to be empty.
    Empty,
}

/// Evaluates `$call` with `$iter` bound to the backend's iterator.
macro_rules! dispatch {
    ($self:ident, $iter:ident => $call:expr) => {
        match $self {
            EngineIter::Rocks($iter) => $call,
            EngineIter::Sim($iter) => $call,
            EngineIter::Empty => Ok(None),
        }
    };
}

impl EngineIter {
    /// Seeks to the first entry of the range.
    #[inline]
    pub fn first(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        dispatch!(self, iter => iter.first())
    }

    /// Seeks to the last entry of the range.
    #[inline]
    pub fn last(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        dispatch!(self, iter => iter.last())
    }

    /// Seeks to the first entry at or after `key`.
    #[inline]
    pub fn seek(&mut self, key: &[u8]) -> Result<Option<Entry<'_>>, ReadError> {
        dispatch!(self, iter => iter.seek(key))
    }

    /// Seeks to the last entry at or before `key`.
    #[inline]
    pub fn seek_for_prev(&mut self, key: &[u8]) -> Result<Option<Entry<'_>>, ReadError> {
        dispatch!(self, iter => iter.seek_for_prev(key))
    }

    /// Steps to the next entry. Returns `None` before the first seek.
    #[inline]
    #[allow(clippy::should_implement_trait, reason = "the entry borrows from the iterator")]
    pub fn next(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        dispatch!(self, iter => iter.next())
    }

    /// Steps to the previous entry. Returns `None` before the first seek.
    #[inline]
    pub fn prev(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        dispatch!(self, iter => iter.prev())
    }

    /// Returns the current entry.
    #[inline]
    pub fn entry(&self) -> Option<Entry<'_>> {
        match self {
            EngineIter::Rocks(iter) => iter.entry(),
            EngineIter::Sim(iter) => iter.entry(),
            EngineIter::Empty => None,
        }
    }
}
