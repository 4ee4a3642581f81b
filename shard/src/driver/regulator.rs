//! Decides when a shard's next writes may start, so that concurrent ones share entries, messages and log writes.
//!
//! ```text
//!  inbox ─▶ wait for the round ─▶ propose, send appends ─▶ wait for the node's budget ─▶ log write
//! ```
//!
//! A *round* of replication costs every replica a wake-up, socket calls and a durable write, which is far more than a
//! small write costs. While no entry of the last round is committed, new writes therefore gather in the inbox. A write
//! that finds no round in flight does not wait for one, and neither do those of a sole voter, whose log write commits the
//! round. The wait is bounded by a multiple of the round's own log write, which also grows when the machine is short of
//! CPU. Rounds to distant followers thus still overlap, and a region without a quorum does not hold up the others.
//!
//! A busy shard also [spaces](super::spacing) its rounds, unless the node's [budget](crate::shared::log_budget) already
//! limits its log writes. That wait comes last, because it must also cover the entries of followers, and those that have
//! overtaken a slow write. The appends are on their way meanwhile.

use std::time::Duration;

use base::{Instant, RegionId};

use crate::driver::spacing::Spacer;
use crate::shared::log_budget::SMALL_WRITE_BYTES;
use crate::types::RoundConfig;

/// After a round's log write, new writes wait at most this many times as long as that took.
const WAIT_PER_LOG_WRITE: u32 = 2;

/// The last replication round of a shard, and what delays the next.
pub(crate) struct Regulator {
    wait_max: Duration,
    /// Whether the node's budget has applied to the last small log write.
    is_limited: bool,
    spacer: Spacer,
    round: Round,
    /// The region and index of each entry that the round has proposed.
    entries: Vec<(RegionId, u64)>,
}

#[derive(Clone, Copy)]
enum Round {
    Finished,
    /// The entries are not in the local log yet. `at` leaves out a wait for the budget.
    Proposed {
        at: Instant,
        writes: u32,
    },
    /// New writes wait for the `next` round. They then wait for a commit, or `until` then.
    Replicating {
        next: Instant,
        until: Instant,
    },
}

impl Regulator {
    pub(crate) fn new(config: RoundConfig) -> Regulator {
        let (wait_max, spacer) = (config.wait_max, Spacer::new(config));
        Regulator { wait_max, is_limited: false, spacer, round: Round::Finished, entries: Vec::new() }
    }

    /// Adds an entry with this many `writes` to the round. The first one after a log write starts a new round.
    pub(crate) fn on_proposed(&mut self, region: RegionId, index: u64, writes: u32, now: Instant) {
        if let Round::Proposed { writes: total, .. } = &mut self.round {
            *total += writes;
        } else {
            self.round = Round::Proposed { at: now, writes };
            self.entries.clear();
        }
        self.entries.push((region, index));
    }

    /// Returns when a log write with these bytes of entries may start, unless that is now. `reserve` takes a start from
    /// the node's budget, if that has a limit.
    pub(crate) fn log_write_start(
        &mut self,
        entry_bytes: usize,
        now: Instant,
        reserve: impl FnOnce() -> Option<Instant>,
    ) -> Option<Instant> {
        let reserved = (1..=SMALL_WRITE_BYTES).contains(&entry_bytes).then(reserve)?;
        self.is_limited = reserved.is_some();
        let start = reserved.filter(|start| *start > now)?;
        if let Round::Proposed { at, .. } = &mut self.round {
            *at = *at + start.since(now);
        }
        Some(start)
    }

    /// Records that the entries proposed so far became durable in the local log at `now`.
    pub(crate) fn on_logged(&mut self, now: Instant) {
        if let Round::Proposed { at, writes } = self.round {
            let took = now.since(at);
            let next = if self.is_limited { at } else { at + self.spacer.on_round(writes, took, now) };
            self.round = Round::Replicating { next, until: now + (took * WAIT_PER_LOG_WRITE).min(self.wait_max) };
        }
    }

    /// Returns until when new writes wait, or `None` if they may be proposed. `is_pending` tells whether an entry still
    /// waits for its quorum.
    pub(crate) fn held_until(&mut self, now: Instant, is_pending: impl Fn(RegionId, u64) -> bool) -> Option<Instant> {
        let Round::Replicating { next, until } = self.round else { return None };
        if now < next {
            base::rare::reached("writes wait for the next round of a busy shard");
            return Some(next);
        }
        if now < until && self.entries.iter().all(|(region, index)| is_pending(*region, *index)) {
            return Some(until);
        }
        self.round = Round::Finished;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn micros(micros: u64) -> Instant {
        Instant::default() + Duration::from_micros(micros)
    }

    fn regulator() -> Regulator {
        Regulator::new(RoundConfig::default())
    }

    /// Returns a regulator whose round has proposed to regions 1 and 2 at time 0, and was logged at `logged_micros`.
    fn replicating(logged_micros: u64) -> Regulator {
        let mut regulator = regulator();
        regulator.on_proposed(RegionId(1), 10, 1, micros(0));
        regulator.on_proposed(RegionId(2), 20, 1, micros(0));
        regulator.on_logged(micros(logged_micros));
        regulator
    }

    #[test]
    fn writes_wait_only_while_no_entry_of_the_round_is_committed() {
        assert_eq!(regulator().held_until(micros(0), |_, _| true), None, "an idle shard");
        let mut regulator = replicating(100);
        assert_eq!(regulator.held_until(micros(150), |_, _| true), Some(micros(300)));
        assert_eq!(regulator.held_until(micros(150), |region, index| (region, index) != (RegionId(2), 20)), None);
    }

    #[test]
    fn wait_is_bounded_by_the_log_write_and_by_the_maximum() {
        for (logged, until) in [(100, 300), (50_000, 52_000)] {
            let mut regulator = replicating(logged);
            // A later log write, for a follower on the same shard, does not extend the wait.
            regulator.on_logged(micros(until - 1));
            assert_eq!(regulator.held_until(micros(until - 1), |_, _| true), Some(micros(until)));
            assert_eq!(regulator.held_until(micros(until), |_, _| true), None);
        }
    }

    #[test]
    fn writes_wait_for_the_next_round_of_a_busy_shard_although_the_last_is_committed() {
        let mut regulator = regulator();
        for start in (0..600_000).step_by(1000) {
            (1..=2).for_each(|region| regulator.on_proposed(RegionId(region), start, 5, micros(start)));
            regulator.on_logged(micros(start + 200));
        }
        assert_eq!(regulator.held_until(micros(599_300), |_, _| false), Some(micros(599_600)));
        assert_eq!(regulator.held_until(micros(599_600), |_, _| false), None);
    }

    #[test]
    fn the_budget_replaces_the_spacing_while_it_has_a_limit() {
        let mut regulator = regulator();
        let mut run = |starts: std::ops::Range<u64>, is_limited: bool| {
            for start in starts.clone().step_by(1000) {
                regulator.on_proposed(RegionId(1), start, 10, micros(start));
                assert_eq!(regulator.log_write_start(100, micros(start), || is_limited.then(|| micros(start))), None);
                regulator.on_logged(micros(start + 200));
            }
            regulator.held_until(micros(starts.end - 700), |_, _| false).is_some()
        };
        let are_spaced = [run(0..600_000, false), run(600_000..700_000, true), run(700_000..2_000_000, false)];
        assert_eq!(are_spaced, [true, false, true]);
    }

    #[test]
    fn only_small_entries_wait_for_the_budget_and_that_does_not_count_as_their_log_write() {
        let mut regulator = regulator();
        regulator.on_proposed(RegionId(1), 10, 1, micros(0));
        for bytes in [0, SMALL_WRITE_BYTES + 1] {
            assert_eq!(regulator.log_write_start(bytes, micros(0), || unreachable!("{bytes} bytes are exempt")), None);
        }
        assert_eq!(regulator.log_write_start(SMALL_WRITE_BYTES, micros(0), || Some(micros(5000))), Some(micros(5000)));
        regulator.on_logged(micros(5100));
        assert_eq!(regulator.held_until(micros(5100), |_, _| true), Some(micros(5300)));
    }

    #[test]
    fn new_round_forgets_the_entries_of_the_last() {
        let mut regulator = replicating(100);
        regulator.on_proposed(RegionId(1), 11, 1, micros(200));
        regulator.on_logged(micros(300));
        assert_eq!(regulator.held_until(micros(300), |_, index| index == 11), Some(micros(500)));
    }
}
