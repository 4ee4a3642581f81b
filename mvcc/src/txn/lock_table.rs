//! `max_ts` and the memory locks, as in TiKV's concurrency manager. They keep async commit and 1PC from committing at
//! or below a read that has missed the transaction. A memory lock is the lock of such a prewrite while its write is in
//! flight. It is unrelated to in-memory pessimistic locks.
//!
//! A reader raises `max_ts`, checks the memory locks, and then takes its snapshot. A writer derives its commit
//! timestamp from `max_ts` and inserts its locks in one atomic step, and removes them once they are applied. Either the
//! reader sees the lock, or the writer commits above the read.
//!
//! A large prewrite inserts its locks as one *batch*, which another thread has built before the commit timestamp was
//! known. Their `min_commit_ts` may therefore be too low, which only blocks more readers.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::{Lock, LocksByKey, ReadOptions, TimeStamp, TxnError, key};

/// The `max_ts` and memory locks of one core.
#[derive(Clone, Debug, Default)]
pub struct MemoryLocks {
    max_ts: TimeStamp,
    locks: LocksByKey,
    batches: Vec<Arc<LocksByKey>>,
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

    /// Like [`insert`](Self::insert), in constant time, for locks of one transaction.
    pub fn insert_batch(&mut self, batch: Arc<LocksByKey>) {
        self.batches.push(batch);
    }

    /// Removes a batch whose write was applied or has failed.
    pub fn remove_batch(&mut self, batch: &Arc<LocksByKey>) {
        self.batches.retain(|other| !Arc::ptr_eq(other, batch));
    }

    /// Returns the number of locks outside batches, which a clone copies.
    pub fn unbatched_len(&self) -> usize {
        self.locks.len()
    }

    /// Returns the number of locks.
    pub fn len(&self) -> usize {
        self.tables().map(LocksByKey::len).sum()
    }

    /// Returns whether the table is empty.
    pub fn is_empty(&self) -> bool {
        self.tables().all(LocksByKey::is_empty)
    }

    /// Checks a point read against the memory locks.
    ///
    /// # Errors
    /// The errors of a read that meets the same lock in the engine.
    pub fn check(&self, user_key: &Bytes, options: &ReadOptions) -> Result<(), TxnError> {
        if self.is_empty() {
            return Ok(());
        }
        let encoded = key::encode(user_key);
        self.tables().filter_map(|table| table.get(&encoded)).try_for_each(|lock| options.check_memory(lock, user_key))
    }

    /// Checks a read of the encoded range `[start, end)`. An empty `end` is unbounded.
    ///
    /// # Errors
    /// As [`check`](Self::check), for a blocking lock.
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

    fn tables(&self) -> impl Iterator<Item = &LocksByKey> {
        std::iter::once(&self.locks).chain(self.batches.iter().map(Arc::as_ref))
    }

    fn in_range<'a>(&'a self, start: &'a [u8], end: &'a [u8]) -> impl Iterator<Item = (&'a Bytes, &'a Lock)> {
        self.tables().flat_map(move |table| {
            let from_start = table.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
            from_start.take_while(move |(key, _)| end.is_empty() || key.as_ref() < end)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::LockKind;

    #[test]
    fn a_batch_blocks_every_kind_of_read_until_it_is_removed() {
        let lock = Lock::new(LockKind::Put, "b".into(), TimeStamp(10), 1000);
        let [first, second] = [b"b", b"d"].map(|name| Arc::new(LocksByKey::from([(key::encode(name), lock.clone())])));
        let options = ReadOptions::from_context(&Default::default(), 20);
        let blocks = |table: &MemoryLocks, name: &'static str| {
            let start = key::encode(name.as_bytes());
            let end = key::after(&start);
            [
                table.check(&name.into(), &options).is_err(),
                table.check_range(&start, &end, &options).is_err(),
                table.check_scan_lock(&start, &end, options.ts).is_err(),
                table.min_start_ts(&start, &end) == Some(lock.start_ts),
            ]
        };
        let mut table = MemoryLocks::default();
        table.insert_batch(first.clone());
        table.insert_batch(second);
        assert_eq!(["b", "c", "d"].map(|name| blocks(&table, name)), [[true; 4], [false; 4], [true; 4]]);
        table.remove_batch(&first);
        assert_eq!(["b", "d"].map(|name| blocks(&table, name)), [[false; 4], [true; 4]]);
    }
}
