//! Compactions give way to the cores, unless they are falling behind.
//!
//! Where one shares a CPU with a core, the kernel would leave it to the compaction for a millisecond and more at a time. So it offers
//! the CPU back between two keys. Beside a core that is never idle that leaves it about a tenth of the time, which may be too little:
//! while any database is in a [`hurry`], none gives way, since all of a process share their threads.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::Instant;

use crate::EngineStats;

/// Work between two offers.
const SLICE: Duration = Duration::from_micros(150);
/// Files in level 0 of one family, each of which a read may have to ask: twice as many as make a compaction due.
const BEHIND_FILES: u64 = 8;
/// Bytes that compactions have yet to rewrite: some tens of seconds of their work.
const BEHIND_BYTES: u64 = 4 << 30;

/// How long a hurry lasts. A database that is still behind says so again with its next flush, and without one it falls no further.
const HURRY: Duration = Duration::from_secs(120);

/// An [`Instant`].
static HURRY_UNTIL: AtomicU64 = AtomicU64::new(0);

/// For a while, compactions take what the kernel gives them.
pub(super) fn hurry() {
    HURRY_UNTIL.store((executor::now() + HURRY).0, Ordering::Relaxed);
}

/// The same, if the database with these figures is behind.
pub(super) fn hurry_if_behind(stats: &EngineStats) {
    if stats.l0_files >= BEHIND_FILES || stats.pending_compaction_bytes >= BEHIND_BYTES {
        hurry();
    }
}

/// Of one compaction: since when it has not given way.
pub(super) struct Pace(Instant);

impl Pace {
    pub(super) fn new() -> Pace {
        Pace(executor::now())
    }

    /// For each key that a filter sees: not for removals, nor for what newer entries hide. Cost: a look at the clock.
    pub(super) fn step(&mut self) {
        if self.is_due(executor::now()) {
            executor::give_way();
            self.0 = executor::now();
        }
    }

    fn is_due(&self, now: Instant) -> bool {
        now.since(self.0) >= SLICE && now.0 >= HURRY_UNTIL.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_gives_way_while_a_database_is_behind() {
        let gives_way_in = |time| Pace(executor::now()).is_due(executor::now() + time);
        hurry_if_behind(&EngineStats { l0_files: 4, pending_compaction_bytes: 1 << 30, ..EngineStats::default() });
        assert!(gives_way_in(SLICE));
        hurry_if_behind(&EngineStats { l0_files: 8, ..EngineStats::default() });
        assert!(!gives_way_in(SLICE) && gives_way_in(HURRY));
    }
}
