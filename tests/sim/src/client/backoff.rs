//! Waits between attempts, with client-go's curves.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Instant;

/// Why a client waits. Each reason has a curve of its own.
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
    /// The first and the longest wait in milliseconds, and whether the second half of each wait is random.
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

/// The retry budget of one call. It ends at a deadline, as a Go caller's context does.
pub(crate) struct Backoff {
    deadline: Instant,
    waits: BTreeMap<Wait, u32>,
}

impl Backoff {
    /// A budget that ends after `limit`. Zero allows a single attempt.
    pub(crate) fn new(limit: Duration) -> Backoff {
        Backoff { deadline: executor::now() + limit, waits: BTreeMap::new() }
    }

    pub(crate) fn is_spent(&self) -> bool {
        executor::now() >= self.deadline
    }

    /// Waits twice as long as the last time for this reason. Returns whether another attempt may follow.
    pub(crate) async fn wait(&mut self, reason: Wait) -> bool {
        if self.is_spent() {
            return false;
        }
        let (first, longest, has_jitter) = reason.curve();
        let count = self.waits.entry(reason).or_default();
        let full = (first << (*count).min(16)).min(longest);
        *count += 1;
        let millis = if has_jitter { executor::with_rng(|prng| prng.range(full / 2, full)) } else { full };
        executor::sleep_until(self.deadline.min(executor::now() + Duration::from_millis(millis))).await;
        !self.is_spent()
    }
}
