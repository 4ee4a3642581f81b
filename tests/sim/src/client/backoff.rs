//! Backoff between attempts, with client-go's parameters.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Instant;

/// The reason for a backoff. Each reason has its own curve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wait {
    StoreRpc,
    PdRpc,
    RegionMiss,
    RegionScheduling,
    RegionNotInitialized,
    MaxTsNotSynced,
    ServerBusy,
    DiskFull,
    RecoveryInProgress,
    IsWitness,
}

impl Wait {
    /// Returns the base and the cap in milliseconds, and whether the second half of each wait is jittered.
    fn curve(self) -> (u64, u64, bool) {
        match self {
            Wait::StoreRpc => (100, 2000, true),
            Wait::PdRpc => (500, 3000, true),
            Wait::RegionMiss | Wait::RegionScheduling | Wait::MaxTsNotSynced => (2, 500, false),
            Wait::RegionNotInitialized => (2, 1000, false),
            Wait::ServerBusy => (2000, 10_000, true),
            Wait::DiskFull => (500, 5000, false),
            Wait::RecoveryInProgress => (100, 10_000, true),
            Wait::IsWitness => (1000, 10_000, true),
        }
    }
}

/// The retry budget of one call. It expires at a deadline, like a Go context.
pub(crate) struct Backoff {
    deadline: Instant,
    /// The number of waits so far, by reason.
    waits: BTreeMap<Wait, u32>,
}

impl Backoff {
    /// Creates a budget that expires after `limit`. Zero allows a single attempt.
    pub(crate) fn new(limit: Duration) -> Backoff {
        Backoff { deadline: executor::now() + limit, waits: BTreeMap::new() }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        executor::now() >= self.deadline
    }

    /// Waits twice as long as the previous wait for this reason. Returns whether another attempt may follow.
    pub(crate) async fn wait(&mut self, reason: Wait) -> bool {
        if self.is_exhausted() {
            return false;
        }
        let (first, longest, has_jitter) = reason.curve();
        let count = self.waits.entry(reason).or_default();
        let full = (first << (*count).min(16)).min(longest);
        *count += 1;
        let millis = if has_jitter { executor::with_rng(|prng| prng.range(full / 2, full)) } else { full };
        executor::sleep_until(self.deadline.min(executor::now() + Duration::from_millis(millis))).await;
        !self.is_exhausted()
    }
}
