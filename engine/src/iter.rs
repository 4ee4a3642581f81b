//! The engine iterator, which dispatches each move to its backend.

use mvcc::ReadError;

use super::Entry;
use super::rocks::RocksIter;
use super::sim::TwinIter;

/// A place among the entries of a family. It has no `valid()`: each move says where it arrived, `None` past either
/// end, or why it cannot know. After an error every step repeats it until the next seek.
pub enum EngineIter {
    /// An iterator of RocksDB.
    Rocks(RocksIter),
    /// An iterator of the simulated engine. Boxed, so that it does not enlarge the RocksDB variant.
    Twin(Box<TwinIter>),
}

impl EngineIter {
    /// To the first entry of the range.
    #[inline]
    pub fn first(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        match self {
            EngineIter::Rocks(iter) => iter.first(),
            EngineIter::Twin(iter) => iter.first(),
        }
    }

    /// To the last entry of the range.
    #[inline]
    pub fn last(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        match self {
            EngineIter::Rocks(iter) => iter.last(),
            EngineIter::Twin(iter) => iter.last(),
        }
    }

    /// To the first entry at or after `key`.
    #[inline]
    pub fn seek(&mut self, key: &[u8]) -> Result<Option<Entry<'_>>, ReadError> {
        match self {
            EngineIter::Rocks(iter) => iter.seek(key),
            EngineIter::Twin(iter) => iter.seek(key),
        }
    }

    /// To the last entry at or before `key`.
    #[inline]
    pub fn seek_for_prev(&mut self, key: &[u8]) -> Result<Option<Entry<'_>>, ReadError> {
        match self {
            EngineIter::Rocks(iter) => iter.seek_for_prev(key),
            EngineIter::Twin(iter) => iter.seek_for_prev(key),
        }
    }

    /// One entry up; `None` before the first seek.
    #[inline]
    #[allow(clippy::should_implement_trait, reason = "the entry borrows from the iterator")]
    pub fn next(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        match self {
            EngineIter::Rocks(iter) => iter.next(),
            EngineIter::Twin(iter) => iter.next(),
        }
    }

    /// One entry down; `None` before the first seek.
    #[inline]
    pub fn prev(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        match self {
            EngineIter::Rocks(iter) => iter.prev(),
            EngineIter::Twin(iter) => iter.prev(),
        }
    }

    /// The entry it stands on, as the last move returned it.
    #[inline]
    pub fn entry(&self) -> Option<Entry<'_>> {
        match self {
            EngineIter::Rocks(iter) => iter.entry(),
            EngineIter::Twin(iter) => iter.entry(),
        }
    }
}
