//! The locks whose PREWRITE rows await a COMMIT or a ROLLBACK.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use mvcc::txn::TimeStamp;

/// The memory of a lock besides its key.
const LOCK_BYTES: usize = 96;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TrackedLock {
    pub(crate) start_ts: TimeStamp,
    pub(crate) generation: u64,
}

#[derive(Default)]
pub(crate) struct LockTracker {
    /// The keys are copies, because a slice would keep its whole Raft entry in memory.
    by_key: BTreeMap<Box<[u8]>, TrackedLock>,
    /// The number of locks of each transaction.
    counts: BTreeMap<TimeStamp, usize>,
    bytes: usize,
}

impl LockTracker {
    pub(crate) fn get(&self, encoded: &[u8]) -> Option<TrackedLock> {
        self.by_key.get(encoded).copied()
    }

    pub(crate) fn insert(&mut self, encoded: &[u8], lock: TrackedLock) {
        self.remove(encoded);
        self.by_key.insert(encoded.into(), lock);
        *self.counts.entry(lock.start_ts).or_default() += 1;
        self.bytes += LOCK_BYTES + encoded.len();
    }

    pub(crate) fn remove(&mut self, encoded: &[u8]) -> Option<TrackedLock> {
        let lock = self.by_key.remove(encoded)?;
        if let Entry::Occupied(count) = self.counts.entry(lock.start_ts).and_modify(|count| *count -= 1)
            && *count.get() == 0
        {
            count.remove();
        }
        self.bytes -= LOCK_BYTES + encoded.len();
        Some(lock)
    }

    pub(crate) fn oldest(&self) -> Option<TimeStamp> {
        self.counts.keys().next().copied()
    }

    pub(crate) fn keys_in(&self, start: &[u8], end: &[u8]) -> Vec<Box<[u8]>> {
        self.by_key.keys().filter(|key| base::keys::contains(start, end, key)).cloned().collect()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}
