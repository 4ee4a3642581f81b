//! `max_ts` and the memory locks, as in TiKV's concurrency manager. They keep async commit and 1PC from committing at
//! or below a read that has missed the transaction. A memory lock is the lock of such a prewrite while its write is in
//! flight. It is unrelated to in-memory pessimistic locks.
//!
//! A reader raises `max_ts`, checks the memory locks, and then takes its snapshot. A writer derives its commit
//! timestamp from `max_ts` and inserts its locks in one atomic step, and removes them once they are applied. Either the
//! reader sees the lock, or the writer commits above the read.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Lock, ReadOptions, TimeStamp, TxnError, key};

/// The `max_ts` and memory locks of one core.
#[derive(Clone, Debug, Default)]
pub struct MemoryLocks {
    max_ts: TimeStamp,
    locks: BTreeMap<Bytes, Lock>,
}

impl MemoryLocks {
    /// Returns the highest read timestamp.
    pub fn max_ts(&self) -> TimeStamp {
        self.max_ts
    }

    /// Raises `max_ts` for a read at `ts`. Ignores [`TimeStamp::MAX`], which means "latest".
    pub fn update_max_ts(&mut self, ts: TimeStamp) {
        if !ts.is_max() {
            self.max_ts = self.max_ts.max(ts);
        }
    }

    /// Inserts locks until they are [removed](Self::remove). The caller must hold the latches of their keys.
    pub fn insert(&mut self, locks: &[(Bytes, Lock)]) {
        self.locks.extend(locks.iter().cloned());
    }

    /// Removes locks whose write was applied or has failed.
    pub fn remove<'a>(&mut self, keys: impl IntoIterator<Item = &'a Bytes>) {
        for key in keys {
            self.locks.remove(key);
        }
    }

    /// Returns the number of locks.
    pub fn len(&self) -> usize {
        self.locks.len()
    }

    /// Returns whether the table is empty.
    pub fn is_empty(&self) -> bool {
        self.locks.is_empty()
    }

    /// Checks a point read against the memory locks.
    ///
    /// # Errors
    /// The errors of a read that meets the same lock in the engine.
    pub fn check(&self, user_key: &Bytes, options: &ReadOptions) -> Result<(), TxnError> {
        if self.locks.is_empty() {
            return Ok(());
        }
        self.locks.get(&key::encode(user_key)).map_or(Ok(()), |lock| options.check_memory(lock, user_key))
    }

    /// Checks a read of the encoded range `[start, end)`. An empty `end` is unbounded.
    ///
    /// # Errors
    /// As [`check`](Self::check), for the first blocking lock.
    pub fn check_range(&self, start: &[u8], end: &[u8], options: &ReadOptions) -> Result<(), TxnError> {
        for (encoded, lock) in self.in_range(start, end) {
            options.check_memory(lock, &key::decode(encoded)?)?;
        }
        Ok(())
    }

    /// Checks that a lock scan of `[start, end)` up to `max_version` misses no lock that is about to be stored.
    ///
    /// # Errors
    /// [`TxnError::KeyIsLocked`].
    pub fn check_scan_lock(&self, start: &[u8], end: &[u8], max_version: TimeStamp) -> Result<(), TxnError> {
        match self.in_range(start, end).find(|(_, lock)| lock.start_ts <= max_version) {
            None => Ok(()),
            Some((encoded, lock)) => Err(TxnError::KeyIsLocked(Box::new(lock.info(&key::decode(encoded)?)))),
        }
    }

    /// Returns the lowest `start_ts` of the locks in the encoded range `[start, end)`.
    pub fn min_start_ts(&self, start: &[u8], end: &[u8]) -> Option<TimeStamp> {
        self.in_range(start, end).map(|(_, lock)| lock.start_ts).min()
    }

    fn in_range<'a>(&'a self, start: &[u8], end: &'a [u8]) -> impl Iterator<Item = (&'a Bytes, &'a Lock)> {
        let from = Bytes::copy_from_slice(start);
        self.locks.range(from..).take_while(move |(key, _)| end.is_empty() || key.as_ref() < end)
    }
}
