//! A search for locks that can stop anywhere and go on with another view of the same state.

use bytes::Bytes;

use super::scan::{Peeked, clip};
use super::{KeyLocks, Lock, PessimisticLocks, Reader, TimeStamp, key};
use crate::raw::Step;
use crate::{Cf, ReadError, ReadView};

/// Whose locks.
#[derive(Clone, Debug)]
pub enum Whose {
    /// Of all transactions that began at or before this.
    UpTo(TimeStamp),
    /// Of these transactions.
    Of(Vec<TimeStamp>),
    /// The pessimistic ones of this transaction.
    PessimisticOf(TimeStamp),
}

impl Whose {
    pub(super) fn includes(&self, lock: &Lock) -> bool {
        match self {
            Whose::UpTo(ts) => lock.start_ts <= *ts,
            Whose::Of(transactions) => transactions.contains(&lock.start_ts),
            Whose::PessimisticOf(ts) => lock.start_ts == *ts && lock.is_pessimistic(),
        }
    }
}

/// A search under way. It holds no view.
#[derive(Clone, Debug)]
pub struct LockScan {
    whose: Whose,
    lower: Vec<u8>,
    upper: Vec<u8>,
    limit: usize,
    done: bool,
    locks: Vec<(Bytes, Lock)>,
    /// Those that are in memory only.
    beside: Vec<(Bytes, Lock)>,
    stepped: u64,
}

impl LockScan {
    /// At most `limit` locks (0: all) on the client's keys `[start, end)` within the region of encoded bounds.
    pub fn new(
        whose: Whose,
        start: &[u8],
        end: &[u8],
        region_start: &[u8],
        region_end: &[u8],
        limit: usize,
    ) -> LockScan {
        let (lower, upper) = clip(start, end, region_start, region_end);
        let done = !upper.is_empty() && lower >= upper;
        let limit = if limit == 0 { usize::MAX } else { limit };
        LockScan { whose, lower, upper, limit, done, locks: Vec::new(), beside: Vec::new(), stepped: 0 }
    }

    /// Has locks that are in the leader's memory found, too. In the moment of the view, and before the first step.
    ///
    /// # Errors
    /// None, unless a key is no key.
    pub fn look_beside(&mut self, in_memory: &PessimisticLocks) -> Result<(), ReadError> {
        if !self.done && !in_memory.is_empty() {
            self.beside = in_memory.inside(&self.lower, &self.upper, &self.whose)?;
        }
        Ok(())
    }

    /// The encoded range that is left, for the locks in memory.
    pub fn bounds(&self) -> (&[u8], &[u8]) {
        (&self.lower, &self.upper)
    }

    /// Looks at `entries` locks at most, one at least.
    ///
    /// # Errors
    /// What the view said. What was found before stays, and the next call goes on behind it.
    pub fn step(&mut self, view: &impl ReadView, entries: u64) -> Result<Step, ReadError> {
        if self.done {
            return Ok(Step::Done);
        }
        let reader = Reader::new(view);
        let mut cursor = Peeked::new(view.cursor(Cf::Lock, &self.lower, &self.upper)?);
        cursor.seek(&reader, &self.lower)?;
        for _ in 0..entries.max(1) {
            let Some((encoded, stored)) = cursor.entry.take() else {
                self.done = true;
                return Ok(Step::Done);
            };
            let locks = KeyLocks::decode(&stored)?;
            self.stepped += 1;
            self.lower = key::after(&encoded);
            for lock in locks.into_locks().filter(|lock| self.whose.includes(lock)) {
                self.locks.push((key::decode(&encoded)?, lock));
                if self.locks.len() >= self.limit {
                    self.done = true;
                    return Ok(Step::Done);
                }
            }
            cursor.advance(&reader)?;
        }
        Ok(Step::More)
    }

    /// Entries that were looked at.
    pub fn stepped(&self) -> u64 {
        self.stepped
    }

    /// How many locks were found.
    pub fn held(&self) -> usize {
        self.locks.len()
    }

    /// Gives away the stored locks that were found so far. They count for the limit no more.
    pub fn drain(&mut self) -> impl Iterator<Item = Lock> {
        self.locks.drain(..).map(|(_, lock)| lock)
    }

    /// What was found, by client's key and in order. Each holder of a shared lock is one entry, also for the limit.
    pub fn into_locks(self) -> Vec<(Bytes, Lock)> {
        if self.beside.is_empty() {
            return self.locks;
        }
        let mut all = self.beside;
        // One that is on both sides has just been replaced by the stored one.
        all.retain(|(key, _)| self.locks.binary_search_by(|(stored, _)| stored.cmp(key)).is_err());
        all.extend(self.locks);
        all.sort_by(|a, b| a.0.cmp(&b.0));
        all.truncate(self.limit);
        all
    }
}
