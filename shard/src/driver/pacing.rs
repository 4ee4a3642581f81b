//! Paces a shard's replication rounds, so that concurrent writes share entries, messages and log writes.
//!
//! A round costs every replica a wake-up, socket calls and a durable write, which is far more than a small write costs.
//! While no entry of the last round is committed, new writes therefore gather in the inbox. A write that finds no round
//! in flight does not wait, and neither do those of a sole voter, whose log write commits the round.
//!
//! The wait is bounded by a multiple of the round's own log write, which also grows when the machine is short of CPU.
//! Rounds to distant followers thus still overlap, and a region without a quorum does not hold up the others.

use std::time::Duration;

use base::{Instant, RegionId};

/// After a round's log write, new writes wait at most this many times as long as that took.
const WAIT_PER_LOG_WRITE: u32 = 2;

/// The longest wait after a round's log write.
const WAIT_MAX: Duration = Duration::from_millis(2);

/// The last replication round of a shard.
#[derive(Default)]
pub(crate) struct Pacer {
    round: Round,
    /// The region and index of each entry that the round has proposed.
    entries: Vec<(RegionId, u64)>,
}

#[derive(Clone, Copy, Default)]
enum Round {
    #[default]
    Finished,
    /// The entries are not in the local log yet.
    Proposed { at: Instant },
    /// New writes wait for a commit, or `until` then.
    Replicating { until: Instant },
}

impl Pacer {
    /// Adds an entry to the round. The first one after a log write starts a new round.
    pub(crate) fn on_proposed(&mut self, region: RegionId, index: u64, now: Instant) {
        if !matches!(self.round, Round::Proposed { .. }) {
            self.round = Round::Proposed { at: now };
            self.entries.clear();
        }
        self.entries.push((region, index));
    }

    /// Records that the entries proposed so far became durable in the local log at `now`.
    pub(crate) fn on_logged(&mut self, now: Instant) {
        if let Round::Proposed { at } = self.round {
            self.round = Round::Replicating { until: now + (now.since(at) * WAIT_PER_LOG_WRITE).min(WAIT_MAX) };
        }
    }

    /// Returns until when new writes wait, or `None` if they may be proposed. `is_pending` tells whether an entry still
    /// waits for its quorum.
    pub(crate) fn held_until(&mut self, now: Instant, is_pending: impl Fn(RegionId, u64) -> bool) -> Option<Instant> {
        let Round::Replicating { until } = self.round else { return None };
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

    /// Returns a pacer whose round has proposed to regions 1 and 2 at time 0, and was logged at `logged_micros`.
    fn replicating(logged_micros: u64) -> Pacer {
        let mut pacer = Pacer::default();
        pacer.on_proposed(RegionId(1), 10, micros(0));
        pacer.on_proposed(RegionId(2), 20, micros(0));
        pacer.on_logged(micros(logged_micros));
        pacer
    }

    #[test]
    fn writes_wait_only_while_no_entry_of_the_round_is_committed() {
        assert_eq!(Pacer::default().held_until(micros(0), |_, _| true), None, "an idle shard");
        let mut pacer = replicating(100);
        assert_eq!(pacer.held_until(micros(150), |_, _| true), Some(micros(300)));
        assert_eq!(pacer.held_until(micros(150), |region, index| (region, index) != (RegionId(2), 20)), None);
    }

    #[test]
    fn wait_is_bounded_by_the_log_write_and_by_the_maximum() {
        for (logged, until) in [(100, 300), (50_000, 52_000)] {
            let mut pacer = replicating(logged);
            // A later log write, for a follower on the same shard, does not extend the wait.
            pacer.on_logged(micros(until - 1));
            assert_eq!(pacer.held_until(micros(until - 1), |_, _| true), Some(micros(until)));
            assert_eq!(pacer.held_until(micros(until), |_, _| true), None);
        }
    }

    #[test]
    fn new_round_forgets_the_entries_of_the_last() {
        let mut pacer = replicating(100);
        pacer.on_proposed(RegionId(1), 11, micros(200));
        pacer.on_logged(micros(300));
        assert_eq!(pacer.held_until(micros(300), |_, index| index == 11), Some(micros(500)));
    }
}
