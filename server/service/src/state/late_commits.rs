//! Finds the commits that a copy of the data would miss.
//!
//! A feed or a backup that has passed a timestamp relies on the rule that a client takes its commit timestamp after its
//! prewrites. A commit is *late* if its timestamp is one that a copy had passed when the key was locked. A lock cannot
//! store that timestamp, because its format has no field for it, so the leader's core remembers it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use base::TimeStamp;

/// The transactions that a core remembers, in each of two generations. One that commits later is not checked.
const TXNS_MAX: usize = 4096;

/// What one core knows of copies and of recent prewrites. A core that has served no copy stores nothing.
#[derive(Default)]
pub(crate) struct LateCommits {
    copied: Cell<TimeStamp>,
    /// By `start_ts`: what had been copied at the last prewrite. The second map has the earlier transactions.
    floors: RefCell<[BTreeMap<TimeStamp, TimeStamp>; 2]>,
}

impl LateCommits {
    /// Records that a copy may have all commits up to `ts`, which PD must have allocated.
    pub(crate) fn record_copy(&self, ts: TimeStamp) {
        self.copied.set(self.copied.get().max(ts));
    }

    /// Returns whether a copy may have passed `ts`.
    #[inline]
    pub(crate) fn is_copied(&self, ts: TimeStamp) -> bool {
        ts <= self.copied.get()
    }

    /// Records that a transaction has stored locks, and has yet to get the response.
    #[inline]
    pub(crate) fn record_prewrite(&self, start_ts: TimeStamp) {
        if start_ts < self.copied.get() {
            let [recent, earlier] = &mut *self.floors.borrow_mut();
            if recent.len() >= TXNS_MAX {
                *earlier = std::mem::take(recent);
            }
            recent.insert(start_ts, self.copied.get());
        }
    }

    /// Returns the lowest timestamp at which the transaction may commit, if `commit_ts` is late.
    #[inline]
    pub(crate) fn check(&self, start_ts: TimeStamp, commit_ts: TimeStamp) -> Option<TimeStamp> {
        if !self.is_copied(commit_ts) {
            return None;
        }
        let floor = self.floors.borrow().iter().find_map(|floors| floors.get(&start_ts).copied())?;
        (commit_ts <= floor).then(|| floor.next())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_is_late_only_below_a_copy_from_before_its_prewrite() {
        let late = LateCommits::default();
        late.record_prewrite(TimeStamp(10));
        late.record_copy(TimeStamp(20));
        late.record_prewrite(TimeStamp(11));
        late.record_copy(TimeStamp(30));
        let check = |start_ts, commit_ts| late.check(TimeStamp(start_ts), TimeStamp(commit_ts)).map(|ts| ts.0);
        assert_eq!([check(10, 15), check(11, 20), check(11, 21)], [None, Some(21), None]);
    }

    #[test]
    fn the_memory_is_bounded_and_keeps_the_recent_transactions() {
        let (late, count) = (LateCommits::default(), 5 * TXNS_MAX as u64);
        late.record_copy(TimeStamp(2 * count));
        (1..=count).for_each(|start_ts| late.record_prewrite(TimeStamp(start_ts)));
        let known = (1..=count).filter(|start_ts| late.check(TimeStamp(*start_ts), TimeStamp(count + 1)).is_some());
        assert!(known.eq(count - 2 * TXNS_MAX as u64 + 1..=count));
    }
}
