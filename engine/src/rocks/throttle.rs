//! Makes compactions yield the CPU to the cores, unless compactions are falling behind.
//!
//! The kernel lets a compaction that shares a CPU with a core run for a millisecond or more at a time, so the
//! compaction yields between keys. Next to a core that is never idle it then gets about 10% of the CPU, which may be
//! too little. All databases share the compaction threads, so one that falls behind [`suspend`]s throttling for all.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::Instant;

use crate::EngineStats;

/// Time between two yields.
const SLICE: Duration = Duration::from_micros(150);
/// Level-0 files in one CF at which a database is behind: twice the compaction trigger.
const BEHIND_FILES: u64 = 8;
/// Pending compaction bytes at which a database is behind: some tens of seconds of work.
const BEHIND_BYTES: u64 = 4 << 30;

/// How long throttling stays suspended. A database that is still behind renews the suspension at its next flush.
/// Without flushes its compaction debt cannot grow.
const SUSPENSION: Duration = Duration::from_secs(120);

/// The end of the suspension, as the nanoseconds of an [`Instant`].
static SUSPENDED_UNTIL: AtomicU64 = AtomicU64::new(0);

/// Stops all compactions from yielding for [`SUSPENSION`].
pub(super) fn suspend() {
    SUSPENDED_UNTIL.store((executor::now() + SUSPENSION).0, Ordering::Relaxed);
}

pub(super) fn suspend_if_behind(stats: &EngineStats) {
    if stats.l0_files >= BEHIND_FILES || stats.pending_compaction_bytes >= BEHIND_BYTES {
        suspend();
    }
}

/// The throttle of one compaction. Holds the time of its last yield.
pub(super) struct Throttle(Instant);

impl Throttle {
    pub(super) fn new() -> Throttle {
        Throttle(executor::now())
    }

    /// Yields the CPU if that is due. The compaction filter calls it for each key that it sees, which excludes
    /// tombstones and overwritten entries.
    pub(super) fn step(&mut self) {
        if self.is_due(executor::now()) {
            executor::yield_cpu();
            self.0 = executor::now();
        }
    }

    fn is_due(&self, now: Instant) -> bool {
        now.since(self.0) >= SLICE && now.0 >= SUSPENDED_UNTIL.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compactions_do_not_yield_while_a_database_is_behind() {
        let yields_after = |time| Throttle(executor::now()).is_due(executor::now() + time);
        suspend_if_behind(&EngineStats { l0_files: 4, pending_compaction_bytes: 1 << 30, ..EngineStats::default() });
        assert!(yields_after(SLICE));
        suspend_if_behind(&EngineStats { l0_files: 8, ..EngineStats::default() });
        assert!(!yields_after(SLICE) && yields_after(SUSPENSION));
    }
}
