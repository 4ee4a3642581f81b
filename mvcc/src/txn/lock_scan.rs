//! A resumable scan of the lock CF.

use std::sync::Arc;

use bytes::Bytes;

use super::peeked::Peeked;
use super::scan::clip;
use super::{KeyLocks, Lock, PessimisticLocks, Reader, TimeStamp, key};
use crate::step::Step;
use crate::{Cf, ReadError, ReadView};

/// A step ends after decoding this many bytes. The primary lock of an async commit lists all its secondaries.
const STEP_BYTES: usize = 64 << 10;

/// Selects the locks that a scan returns.
#[derive(Clone, Debug)]
pub enum LockFilter {
    /// Locks with a `start_ts` at or below this timestamp.
    UpTo(TimeStamp),
    /// Locks of these transactions, which are in ascending order.
    OfTxns(Arc<[TimeStamp]>),
    /// Pessimistic locks of this transaction.
    PessimisticOf(TimeStamp),
}

impl LockFilter {
    pub(super) fn includes(&self, lock: &Lock) -> bool {
        match self {
            LockFilter::UpTo(ts) => lock.start_ts <= *ts,
            LockFilter::OfTxns(transactions) => transactions.binary_search(&lock.start_ts).is_ok(),
            LockFilter::PessimisticOf(ts) => lock.start_ts == *ts && lock.is_pessimistic(),
        }
    }
}

/// A lock scan in progress. It holds no view, so it can resume on another view of the same engine snapshot.
#[derive(Clone, Debug)]
pub struct LockScan {
    filter: LockFilter,
    lower: Vec<u8>,
    upper: Vec<u8>,
    limit: usize,
    done: bool,
    locks: Vec<(Bytes, Lock)>,
    /// Matching in-memory pessimistic locks.
    in_memory: Vec<(Bytes, Lock)>,
    entries_visited: u64,
}

impl LockScan {
    /// Creates a scan of the user keys `[start, end)` within the region's encoded bounds. `limit` 0 is unlimited.
    pub fn new(
        filter: LockFilter,
        start: &[u8],
        end: &[u8],
        region_start: &[u8],
        region_end: &[u8],
        limit: usize,
    ) -> LockScan {
        let (lower, upper) = clip(start, end, region_start, region_end);
        let done = !upper.is_empty() && lower >= upper;
        let limit = if limit == 0 { usize::MAX } else { limit };
        LockScan { filter, lower, upper, limit, done, locks: Vec::new(), in_memory: Vec::new(), entries_visited: 0 }
    }

    /// Includes the in-memory pessimistic locks. Call it when taking the view, before the first step.
    ///
    /// # Errors
    /// If a key is malformed.
    pub fn include_pessimistic_locks(&mut self, in_memory: &PessimisticLocks) -> Result<(), ReadError> {
        if !self.done && !in_memory.is_empty() {
            self.in_memory = in_memory.in_range(&self.lower, &self.upper, &self.filter)?;
        }
        Ok(())
    }

    /// Returns the remaining encoded range. The caller checks it against `MemoryLocks`, the locks of async-commit and
    /// 1PC writes in flight, which are distinct from in-memory pessimistic locks.
    pub fn bounds(&self) -> (&[u8], &[u8]) {
        (&self.lower, &self.upper)
    }

    /// Reads between one and `entries` entries.
    ///
    /// # Errors
    /// If the view fails. Earlier results are kept, and the next call resumes after them.
    pub fn step(&mut self, view: &impl ReadView, entries: u64) -> Result<Step, ReadError> {
        if self.done {
            return Ok(Step::Done);
        }
        let reader = Reader::new(view);
        let mut cursor = Peeked::new(view.cursor(Cf::Lock, &self.lower, &self.upper)?);
        cursor.seek(&reader, &self.lower)?;
        let mut bytes = 0;
        for _ in 0..entries.max(1) {
            let Some((encoded, stored)) = cursor.entry.take() else {
                self.done = true;
                return Ok(Step::Done);
            };
            let locks = KeyLocks::decode(&stored)?;
            self.entries_visited += 1;
            self.lower = key::after(&encoded);
            for lock in locks.into_locks().filter(|lock| self.filter.includes(lock)) {
                self.locks.push((key::decode(&encoded)?, lock));
                if self.locks.len() >= self.limit {
                    self.done = true;
                    return Ok(Step::Done);
                }
            }
            bytes += stored.len();
            if bytes >= STEP_BYTES {
                break;
            }
            cursor.advance(&reader)?;
        }
        Ok(Step::More)
    }

    /// Returns the number of entries read.
    pub fn entries_visited(&self) -> u64 {
        self.entries_visited
    }

    /// Returns the number of buffered stored locks.
    pub fn buffered(&self) -> usize {
        self.locks.len()
    }

    /// Takes the stored locks found so far. They no longer count toward the limit.
    pub fn drain(&mut self) -> impl Iterator<Item = Lock> {
        self.locks.drain(..).map(|(_, lock)| lock)
    }

    /// Returns the locks, ordered by user key. Each holder of a shared lock is one entry, also for the limit.
    pub fn into_locks(self) -> Vec<(Bytes, Lock)> {
        if self.in_memory.is_empty() {
            return self.locks;
        }
        let mut all = self.in_memory;
        // If a key has both, the stored lock has just replaced the in-memory lock.
        all.retain(|(key, _)| self.locks.binary_search_by(|(stored, _)| stored.cmp(key)).is_err());
        all.extend(self.locks);
        all.sort_by(|a, b| a.0.cmp(&b.0));
        all.truncate(self.limit);
        all
    }
}
