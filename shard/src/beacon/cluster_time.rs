//! What a node knows of the time, from its own clocks, PD's timestamps and the other stores' beacons.
//!
//! Core 0 writes it, and all cores read it without a lock. A clock is kept as its *offset*: its reading less one of the
//! node's steady clocks, in milliseconds.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use base::{Instant, TimeStamp, UnixTime};
use executor::Clocks;

/// An offset before its first measurement.
const UNKNOWN: i64 = i64::MIN;
/// Clocks that differ by no more than this agree. It covers the delay of a message, and the steps of PD's timestamps.
const TOLERANCE_MS: u64 = 250;
/// The steps in which PD's timestamps follow its clock.
const TIMESTAMP_STEP_MS: i64 = 50;
/// A vote also counts clocks as they were some seconds ago, so one that has been corrected since can side with the next
/// wrong one. The time therefore spans the results of this many votes, which outlast any beacon.
const VOTES_KEPT: usize = 5;

/// The clocks that measure a lease: the machine's, and PD's timestamps, which also advance while all of those stand still.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaseTime {
    pub(crate) clocks: Clocks,
    /// A time that PD's timestamps have reached, or 0.
    pub(crate) pd_ms: u64,
}

impl LeaseTime {
    /// Returns whether every clock shows less than `limit` since `earlier`, and those of the machine agree.
    #[inline]
    pub(crate) fn within(self, limit: Duration, earlier: LeaseTime) -> bool {
        self.clocks.within(limit, earlier.clocks) && self.pd_ms < earlier.pd_ms_after(limit)
    }

    /// Returns a time that PD's timestamps have reached `elapsed` later.
    #[inline]
    pub(crate) fn pd_ms_after(self, elapsed: Duration) -> u64 {
        self.pd_ms.saturating_add(elapsed.as_millis() as u64)
    }
}

/// The offset of a wall clock from the monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClockOffset(i64);

impl ClockOffset {
    /// Returns the offset of a clock that shows `unix_ms` at `now`.
    pub fn new(unix_ms: u64, now: Instant) -> ClockOffset {
        ClockOffset(unix_ms.cast_signed().saturating_sub(millis(now)))
    }

    /// Returns the offset of the node's own wall clock.
    pub fn own() -> ClockOffset {
        ClockOffset::new(executor::unix_time().millis(), executor::now())
    }

    /// Returns whether the two clocks show about the same time.
    pub fn agrees_with(self, other: ClockOffset) -> bool {
        self.0.abs_diff(other.0) <= TOLERANCE_MS
    }
}

/// The bounds of the true time in Unix seconds, provided that most clocks are right. They are normally equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeBounds {
    /// A second that has begun. Values that expire at it or before are gone.
    pub earliest: u64,
    /// A second that has not ended.
    pub latest: u64,
}

impl TimeBounds {
    /// Returns the second from which a new TTL counts. It is the next one, so that the TTL does not end early.
    pub fn ttl_start(self) -> u64 {
        self.latest + 1
    }
}

/// The results of a node's last votes on the time, oldest first.
#[derive(Default)]
pub struct RecentVotes(VecDeque<RangeInclusive<ClockOffset>>);

/// A node's estimate of PD's timestamps, for leases, and the time by which its raw values expire.
#[derive(Debug)]
pub struct ClusterTime {
    /// The offset of PD's last timestamp from `CLOCK_MONOTONIC_RAW`.
    pd: AtomicI64,
    /// Whether a read has compared its timestamp with the estimate.
    is_estimate_used: AtomicBool,
    /// The span of the recent votes, and the node's own clock at the last one.
    earliest: AtomicI64,
    latest: AtomicI64,
    own: AtomicI64,
}

impl Default for ClusterTime {
    fn default() -> ClusterTime {
        let [pd, earliest, latest, own] = [UNKNOWN; 4].map(AtomicI64::new);
        ClusterTime { pd, is_estimate_used: AtomicBool::new(false), earliest, latest, own }
    }
}

impl ClusterTime {
    /// Records a timestamp that has just come from PD, and whose request `took` so long. The estimate changes only if that
    /// disproves it. Call this before the timestamp is used.
    pub fn record_timestamp(&self, ts: TimeStamp, took: Duration) {
        let least = ClockOffset::new(ts.millis(), executor::clocks().monotonic_raw).0;
        let most = least.saturating_add(took.as_millis() as i64 + TIMESTAMP_STEP_MS);
        let estimate = self.pd.load(Ordering::Relaxed);
        if !(least..=most).contains(&estimate) {
            self.pd.store(least, Ordering::Release);
        }
    }

    /// Returns whether reads have needed the estimate of PD's timestamps since the last call.
    pub fn take_estimate_used(&self) -> bool {
        self.is_estimate_used.swap(false, Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn use_estimate(&self) {
        // PERF: a store would take the cache line from all other cores.
        if !self.is_estimate_used.load(Ordering::Relaxed) {
            self.is_estimate_used.store(true, Ordering::Relaxed);
        }
    }

    /// Adds the estimate of PD's timestamps to a reading of the machine's clocks.
    #[inline]
    pub(crate) fn lease_time(&self, clocks: Clocks) -> LeaseTime {
        let pd_ms = self.pd.load(Ordering::Acquire).saturating_add(millis(clocks.monotonic_raw));
        LeaseTime { clocks, pd_ms: pd_ms.max(0).cast_unsigned() }
    }

    /// Sets the time by a vote among the node's `own` clock, that of `pd` and those of the other `stores`. Without
    /// other stores, the last unanimous result breaks a tie. Returns whether the node's own clock is outvoted.
    ///
    /// While PD's timestamps are held back behind `pd_wall`, they may only repeat the time of a wrong clock. New TTLs then
    /// count from the later result of a vote with either.
    pub fn vote(
        &self,
        RecentVotes(recent): &mut RecentVotes,
        own: ClockOffset,
        pd: ClockOffset,
        pd_wall: Option<ClockOffset>,
        mut stores: Vec<ClockOffset>,
    ) -> bool {
        let later = pd_wall.map(|wall| *median(own, wall, stores.clone()).end());
        let last = [&self.earliest, &self.latest].map(|offset| ClockOffset(offset.load(Ordering::Relaxed)));
        if stores.is_empty() && last[0].0 != UNKNOWN && last[0].agrees_with(last[1]) {
            stores.push(last[0]);
            recent.clear();
        }
        let result = median(own, pd, stores);
        recent.drain(..recent.len().saturating_sub(VOTES_KEPT - 1));
        recent.push_back(*result.start()..=later.map_or(*result.end(), |later| later.max(*result.end())));
        let (mut earliest, mut latest) = recent[recent.len() - 1].clone().into_inner();
        for earlier in recent.iter() {
            earliest = if earlier.start().agrees_with(earliest) { earliest } else { earliest.min(*earlier.start()) };
            latest = if earlier.end().agrees_with(latest) { latest } else { latest.max(*earlier.end()) };
        }
        self.earliest.store(earliest.0, Ordering::Relaxed);
        self.latest.store(latest.0, Ordering::Relaxed);
        self.own.store(own.0, Ordering::Release);
        !result.contains(&own)
    }

    /// Returns whether the first vote is over.
    pub fn is_known(&self) -> bool {
        self.own.load(Ordering::Relaxed) != UNKNOWN
    }

    /// Returns the time for TTLs, or `None` before the first vote.
    pub fn now(&self) -> Option<TimeBounds> {
        self.at(executor::now(), executor::unix_time())
    }

    /// Returns the second up to which expired values may be erased: the node's own clock must have reached it too.
    pub fn erasable_until(&self) -> u64 {
        self.now().map_or(0, |now| now.earliest.min(executor::unix_time().seconds()))
    }

    fn at(&self, now: Instant, wall: UnixTime) -> Option<TimeBounds> {
        let voted = Some(self.own.load(Ordering::Acquire)).filter(|own| *own != UNKNOWN)?;
        let (mut earliest, mut latest) = (self.earliest.load(Ordering::Relaxed), self.latest.load(Ordering::Relaxed));
        let own = ClockOffset::new(wall.millis(), now);
        // Either the wall clock has gone wrong, or the steady clock has missed a pause. The next vote decides.
        if !own.agrees_with(ClockOffset(voted)) {
            (earliest, latest) = (earliest.min(own.0), latest.max(own.0));
        }
        let seconds = |offset: i64| offset.saturating_add(millis(now)).max(0).cast_unsigned() / 1000;
        Some(TimeBounds { earliest: seconds(earliest), latest: seconds(latest) })
    }
}

/// Returns the middle one or two of all clocks. The range reaches to `own` or `pd`, whose readings are the newest.
fn median(own: ClockOffset, pd: ClockOffset, mut clocks: Vec<ClockOffset>) -> RangeInclusive<ClockOffset> {
    clocks.extend([own, pd]);
    clocks.sort_unstable();
    let (lower, upper) = (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);
    // The node's own clock is the only one that is read without a delay.
    let refine = |clock: ClockOffset| if clock.agrees_with(own) { own } else { clock };
    refine(lower.min(own.max(pd)))..=refine(upper.max(own.min(pd)))
}

fn millis(instant: Instant) -> i64 {
    (instant.0 / 1_000_000).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_000_000;
    const FAST: u64 = NOW + 5000;
    const SLOW: u64 = NOW - 5000;

    #[derive(Default)]
    struct Node(ClusterTime, RecentVotes);

    fn vote(Node(time, recent): &mut Node, own: u64, pd: u64, stores: &[u64]) -> (u64, u64) {
        let offset = |seconds: &u64| ClockOffset::new(seconds * 1000, Instant(0));
        time.vote(recent, offset(&own), offset(&pd), None, stores.iter().map(offset).collect());
        read(time, own)
    }

    fn read(time: &ClusterTime, own: u64) -> (u64, u64) {
        let bounds = time.at(Instant(0), UnixTime(own * 1_000_000_000)).expect("a vote");
        (bounds.earliest, bounds.latest)
    }

    #[test]
    fn one_wrong_clock_is_outvoted() {
        for wrong in [FAST, SLOW] {
            for (own, pd, stores) in [(wrong, NOW, [NOW; 2]), (NOW, wrong, [NOW; 2]), (NOW, NOW, [wrong, NOW])] {
                assert_eq!(vote(&mut Node::default(), own, pd, &stores), (NOW, NOW));
            }
        }
    }

    #[test]
    fn a_tie_leaves_both_times_possible() {
        assert_eq!(ClusterTime::default().at(Instant(0), UnixTime(0)), None);
        assert_eq!(vote(&mut Node::default(), SLOW, NOW, &[]), (SLOW, NOW));
        assert_eq!(vote(&mut Node::default(), FAST, FAST, &[NOW; 2]), (NOW, FAST));
        assert_eq!(vote(&mut Node::default(), NOW, NOW, &[SLOW; 4]), (SLOW, NOW), "beacons from before a pause");
    }

    #[test]
    fn timestamps_that_are_held_back_do_not_second_a_slow_clock() {
        let offset = |seconds: &u64| ClockOffset::new(seconds * 1000, Instant(0));
        for (own, stores, latest) in
            [(SLOW, &[][..], NOW), (SLOW, &[NOW], NOW), (NOW, &[SLOW], NOW), (SLOW, &[SLOW; 2], SLOW)]
        {
            let time = ClusterTime::default();
            let clocks = stores.iter().map(offset).collect();
            time.vote(&mut RecentVotes::default(), offset(&own), offset(&SLOW), Some(offset(&NOW)), clocks);
            assert_eq!(read(&time, own), (SLOW, latest), "{own} beside {stores:?}");
        }
    }

    #[test]
    fn the_beacon_of_a_corrected_clock_makes_no_majority_with_the_next_wrong_one() {
        for (wrong, span) in [(FAST, (NOW, FAST)), (SLOW, (SLOW, NOW))] {
            let mut node = Node::default();
            assert_eq!(vote(&mut node, NOW, NOW, &[wrong]), (NOW, NOW));
            // A beacon counts for three seconds, and so for up to four votes.
            for _ in 0..4 {
                assert_eq!(vote(&mut node, wrong, NOW, &[wrong]), span);
            }
            assert_eq!(vote(&mut node, wrong, NOW, &[]), span, "the other store has fallen silent");
            assert_eq!(vote(&mut node, wrong, NOW, &[NOW]), span);
        }
    }

    #[test]
    fn a_lasting_step_of_all_clocks_becomes_the_time() {
        let mut node = Node::default();
        vote(&mut node, NOW, NOW, &[NOW; 2]);
        let bounds = [(); VOTES_KEPT].map(|()| vote(&mut node, FAST, FAST, &[FAST; 2]));
        assert_eq!(bounds[VOTES_KEPT - 2..], [(NOW, FAST), (FAST, FAST)]);
    }

    #[test]
    fn a_single_node_distrusts_the_clock_that_has_stepped() {
        let mut node = Node::default();
        vote(&mut node, NOW, NOW, &[]);
        assert_eq!((read(&node.0, FAST), read(&node.0, SLOW)), ((NOW, FAST), (SLOW, NOW)));
        assert_eq!(vote(&mut node, FAST, NOW, &[]), (NOW, NOW));
        assert_eq!(vote(&mut node, NOW, FAST, &[]), (NOW, NOW));
        assert_eq!(vote(&mut node, FAST, FAST, &[]), (FAST, FAST));
    }
}
