//! The kinds of blocking work, and the order in which a worker serves them.

use crate::types::Class;

/// A kind of blocking work that has its own queues: one lane per scheduling class, and one for point reads that miss
/// the block cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Jobs of any length, each of which gets a worker.
    Class(Class),
    /// Short foreground reads, served in batches.
    Reads,
}

impl Lane {
    pub(super) const COUNT: usize = Class::COUNT + 1;
    pub(super) const ALL: [Lane; Lane::COUNT] = [
        Lane::Class(Class::Foreground),
        Lane::Class(Class::Raft),
        Lane::Class(Class::Scan),
        Lane::Class(Class::Background),
        Lane::Reads,
    ];

    pub(super) fn index(self) -> usize {
        match self {
            Lane::Class(class) => class.index(),
            Lane::Reads => Class::COUNT,
        }
    }

    /// Returns the class whose shares and metrics apply.
    pub(super) fn class(self) -> Class {
        match self {
            Lane::Class(class) => class,
            Lane::Reads => Class::Foreground,
        }
    }

    /// Returns whether the lane's jobs may occupy a worker for a long time.
    pub(crate) fn is_long(self) -> bool {
        matches!(self.class(), Class::Scan | Class::Background)
    }
}

/// Returns how many of `workers` may be in one long lane, and in all long lanes together.
pub(crate) fn long_limits(workers: usize) -> (usize, usize) {
    ((workers / 2).max(1), (workers - 1).max(1))
}

/// One worker's choice among lanes, by stride scheduling.
#[derive(Default)]
pub(super) struct StrideScheduler {
    /// The virtual time of each lane: jobs served, divided by its shares.
    served: [u64; Lane::COUNT],
    /// The highest virtual time at which a job has started. A lane that was idle resumes from here.
    now: u64,
}

impl StrideScheduler {
    /// Returns the lanes in ascending order of virtual time.
    pub(super) fn order(&self) -> [Lane; Lane::COUNT] {
        let mut lanes = Lane::ALL;
        lanes.sort_by_key(|lane| self.served[lane.index()]);
        lanes
    }

    /// Charges one job to `lane`. An idle lane does not accumulate credit.
    pub(super) fn charge(&mut self, lane: Lane) {
        let served = &mut self.served[lane.index()];
        self.now = self.now.max(*served);
        *served = self.now + u64::from(1_000_000 / lane.class().shares());
    }
}
