//! Decides, from the stores' wall clocks, whether the leader's own may be followed.
//!
//! A clock is given as its *offset*: its reading less the leader's steady clock, in nanoseconds. That stays the same
//! until the clock is stepped, so readings of different times can be compared.

use base::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// How far the leader's clock may be from the confirmed time, and still be followed.
const TOLERANCE: i64 = 60_000_000_000;
/// A store that is silent for this long agrees with nobody. It still counts, or else the leader and the store on its
/// machine would be a majority while others are down.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The clocks of the stores, and the time that they have confirmed.
#[derive(Debug)]
pub(super) struct ClockVotes {
    /// The offset at the start of the term, moved only as far as a majority of the clocks demands.
    confirmed: i64,
    /// An offset that more than half of the clocks have reached.
    reached: i64,
    /// When each store last reported, and its offset. A store that has yet to report agrees with nobody.
    votes: BTreeMap<u64, (Instant, Option<i64>)>,
}

impl ClockVotes {
    /// Starts at `confirmed`, and expects a report from each of `stores`.
    pub(super) fn new(confirmed: i64, stores: impl Iterator<Item = u64>, now: Instant) -> ClockVotes {
        ClockVotes { confirmed, reached: i64::MIN, votes: stores.map(|store| (store, (now, None))).collect() }
    }

    /// Records the clock of `store`. Returns whether it has newly come to disagree with the leader's `own`.
    pub(super) fn record(&mut self, store: u64, offset: i64, own: i64, now: Instant) -> bool {
        let is_wrong = |offset: i64| offset.abs_diff(own) > TOLERANCE.unsigned_abs();
        let previous = self.votes.insert(store, (now, Some(offset))).and_then(|(_, offset)| offset);
        self.count(own, now);
        is_wrong(offset) && !previous.is_some_and(is_wrong)
    }

    /// Takes `offset` for confirmed, unless a later one is.
    pub(super) fn raise(&mut self, offset: i64) {
        self.confirmed = self.confirmed.max(offset);
    }

    /// Returns the offset to follow, given the leader's `own`.
    pub(super) fn reference(&mut self, own: i64, now: Instant) -> i64 {
        if own.abs_diff(self.confirmed) > TOLERANCE.unsigned_abs() {
            self.count(own, now);
        }
        if self.is_unconfirmed(own) {
            self.confirmed
        } else if own < self.reached.saturating_sub(TOLERANCE) {
            self.reached
        } else {
            own
        }
    }

    /// Returns whether `own` is too far ahead to be followed, and stores have yet to report.
    pub(super) fn awaits_stores(&self, own: i64) -> bool {
        self.is_unconfirmed(own) && self.votes.values().any(|(_, offset)| offset.is_none())
    }

    /// Returns whether `own` is too far ahead to be followed, but may be right, because no majority is behind it.
    pub(super) fn is_undecided(&self, own: i64) -> bool {
        let is_behind = |offset: &i64| *offset < own.saturating_sub(TOLERANCE);
        let behind = self.votes.values().filter_map(|(_, offset)| *offset).filter(is_behind).count();
        self.is_unconfirmed(own) && 2 * behind <= self.votes.len() + 1
    }

    /// Returns whether most of the stores that have reported agree with the clock of `store`, and at least one other clock
    /// does. The leader's `own` counts only as that one, because it may share a machine with the store.
    pub(super) fn is_agreed(&self, store: u64, offset: i64, own: i64) -> bool {
        let agrees = |other: &i64| other.abs_diff(offset) <= TOLERANCE.unsigned_abs();
        let others = self.votes.iter().filter(|(id, _)| **id != store).filter_map(|(_, (_, offset))| *offset);
        let (agreeing, differing): (Vec<i64>, Vec<i64>) = others.partition(agrees);
        agreeing.len() >= differing.len() && (!agreeing.is_empty() || agrees(&own))
    }

    /// Stops counting the silent stores that `is_gone` names, so that they do not prevent a majority.
    pub(super) fn forget(&mut self, is_gone: impl Fn(u64) -> bool) {
        self.votes.retain(|store, (_, offset)| offset.is_some() || !is_gone(*store));
    }

    fn is_unconfirmed(&self, own: i64) -> bool {
        own > self.confirmed.saturating_add(TOLERANCE)
    }

    fn count(&mut self, own: i64, now: Instant) {
        self.votes.values_mut().filter(|(heard, _)| now.since(*heard) >= SILENCE_MAX).for_each(|vote| vote.1 = None);
        let mut offsets: Vec<i64> = self.votes.values().filter_map(|(_, offset)| *offset).chain([own]).collect();
        offsets.sort_unstable();
        let voters = self.votes.len() + 1;
        let majority = (voters / 2 + 1).max(2);
        if let Some(spare) = offsets.len().checked_sub(majority) {
            self.reached = offsets[spare];
            self.confirmed = self.confirmed.max(self.reached).min(offsets[majority - 1]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000_000_000;

    /// Returns the offset that a leader follows after the first of `stores` have reported these offsets.
    fn followed(own: i64, stores: u64, reported: &[i64]) -> i64 {
        let mut votes = ClockVotes::new(0, 0..stores, Instant(0));
        for (store, offset) in (0..).zip(reported) {
            votes.record(store, *offset, own, Instant(0));
        }
        votes.reference(own, Instant(0))
    }

    #[test]
    fn a_long_step_needs_a_majority_of_the_clocks() {
        assert_eq!(followed(TOLERANCE, 1, &[0]), TOLERANCE);
        assert_eq!(followed(DAY, 0, &[]), 0);
        assert_eq!(followed(DAY, 1, &[0]), 0);
        assert_eq!(followed(0, 1, &[DAY]), 0);
        assert_eq!(followed(0, 1, &[-DAY]), 0);
        assert_eq!(followed(DAY, 1, &[DAY]), DAY);
        assert_eq!(followed(DAY, 3, &[DAY]), 0, "a store on the leader's machine has the same clock");
        assert_eq!(followed(DAY, 3, &[DAY, 0, 0]), 0);
        assert_eq!(followed(DAY, 3, &[DAY, DAY]), DAY);
    }

    #[test]
    fn the_stores_outvote_the_leader_after_a_downtime() {
        assert_eq!(followed(9 * DAY, 3, &[DAY; 3]), DAY);
        assert_eq!(followed(-DAY, 3, &[DAY; 3]), DAY);
    }

    #[test]
    fn a_store_on_the_leaders_machine_is_outvoted_in_a_recovery() {
        for (others, is_agreed) in [(&[][..], true), (&[0], false), (&[0, 0], false), (&[0, DAY], true)] {
            let mut votes = ClockVotes::new(0, 0..3, Instant(0));
            (1..).zip(others).for_each(|(store, offset)| _ = votes.record(store, *offset, DAY, Instant(0)));
            assert_eq!(votes.is_agreed(0, DAY, DAY), is_agreed, "beside {others:?}");
        }
    }

    #[test]
    fn silent_stores_count_until_they_are_removed() {
        let mut votes = ClockVotes::new(0, 0..3, Instant(0));
        votes.record(0, DAY, DAY, Instant(1));
        assert!(votes.awaits_stores(DAY));
        assert_eq!(votes.reference(DAY, Instant(0) + SILENCE_MAX), 0);
        assert!(votes.is_undecided(DAY));
        votes.forget(|_| true);
        assert_eq!(votes.reference(DAY, Instant(0) + SILENCE_MAX), DAY);
    }
}
