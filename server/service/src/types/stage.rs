//! The stages in which a request spends its time.

use std::fmt;
use std::time::Duration;

use base::Instant;

/// A stage of a request. A request has only some of them, and they do not overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// From its arrival until the core of its region starts it.
    Queue,
    /// Waiting for another command on the same keys.
    LatchWait,
    /// Waiting for another transaction's pessimistic lock.
    LockWait,
    /// Waiting for the blocks that a point read, a short scan or a conflict check missed in the block cache.
    CacheMiss,
    /// From the previous stage until the Raft loop proposes the write: checks, flow control and the previous log write.
    Propose,
    /// Writing the leader's Raft log.
    LogSync,
    /// The remaining wait for a quorum.
    Replication,
    /// Writing the committed entry to the engine.
    Apply,
}

impl Stage {
    /// The metric labels, indexed by discriminant.
    pub(crate) const NAMES: [&'static str; 8] =
        ["queue", "latch_wait", "lock_wait", "cache_miss", "propose", "log_sync", "replication", "apply"];
}

/// The time that one request has spent in each stage.
#[derive(Clone, Copy, Default)]
pub(crate) struct StageTimes {
    nanos: [u64; Stage::NAMES.len()],
    /// Bit `n` is set if the request has had the stage with the discriminant `n`.
    visited: u8,
    /// When the last recorded stage ended.
    pub(crate) last_end: Instant,
}

impl StageTimes {
    /// Adds the time from `start` to `end` to `stage`.
    pub(crate) fn record(&mut self, stage: Stage, start: Instant, end: Instant) {
        let nanos = &mut self.nanos[stage as usize];
        *nanos = nanos.saturating_add(end.0.saturating_sub(start.0));
        self.visited |= 1 << stage as u8;
        self.last_end = end;
    }

    /// Returns the time in `stage`.
    pub(crate) fn time(&self, stage: Stage) -> Duration {
        Duration::from_nanos(self.nanos[stage as usize])
    }

    /// Returns the index in [`Stage::NAMES`] and the time of each stage that the request has had.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, Duration)> {
        let mut left = self.visited;
        std::iter::from_fn(move || {
            let index = left.trailing_zeros() as usize;
            let nanos = *self.nanos.get(index)?;
            left &= left - 1;
            Some((index, Duration::from_nanos(nanos)))
        })
    }
}

impl fmt::Debug for StageTimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter().map(|(index, time)| (Stage::NAMES[index], time))).finish()
    }
}
