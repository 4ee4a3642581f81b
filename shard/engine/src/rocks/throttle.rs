//! The CPU share of flushes and compactions, which follows their backlog.
//!
//! RocksDB's threads call [`step`] from Basalt's callbacks: for each run of memtable entries, each block that they read
//! and each key that they filter. All databases share these threads, so the one that is furthest behind sets the share.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::Instant;

use crate::EngineStats;

/// The share of a compaction thread while no database is behind.
const COMPACTION_PERCENT: u64 = 10;
/// The least share of a flush, for which writes may wait.
const FLUSH_PERCENT: u64 = 25;

/// Level-0 files in one CF, pending compaction bytes, and the share from which either applies. Compactions start at 4
/// files, and 4 GiB are some tens of seconds of work.
const LEVELS: [(u64, u64, u64); 3] = [(6, 2 << 30, 25), (8, 4 << 30, 50), (12, 8 << 30, 100)];

/// How long a raised share lasts. A database that is still behind renews it at its next flush. Without flushes its
/// compaction debt cannot grow.
const RAISED_FOR: Duration = Duration::from_secs(120);

/// Until when each of [`LEVELS`] applies, as the nanoseconds of an [`Instant`].
struct Backlog([AtomicU64; LEVELS.len()]);

static BACKLOG: Backlog = Backlog::new();

impl Backlog {
    const fn new() -> Backlog {
        Backlog([const { AtomicU64::new(0) }; LEVELS.len()])
    }

    fn report(&self, now: Instant, l0_files: u64, pending_bytes: u64) {
        if let Some(level) = LEVELS.iter().rposition(|(files, bytes, _)| l0_files >= *files || pending_bytes >= *bytes)
        {
            self.0[level].store((now + RAISED_FOR).0, Ordering::Relaxed);
        }
    }

    fn percent(&self, now: Instant) -> u64 {
        self.0.iter().rposition(|until| now.0 < until.load(Ordering::Relaxed)).map_or(0, |level| LEVELS[level].2)
    }
}

/// Gives flushes and compactions the highest share for [`RAISED_FOR`].
pub(super) fn suspend() {
    BACKLOG.report(executor::now(), u64::MAX, u64::MAX);
}

pub(super) fn report_backlog(stats: &EngineStats) {
    BACKLOG.report(executor::now(), stats.l0_files, stats.pending_compaction_bytes);
}

/// Returns the least share of this thread, if it is one of RocksDB's. Subcompactions inherit their parent's name.
fn least_percent() -> Option<u64> {
    match executor::thread_name().strip_prefix("rocksdb:")? {
        "high" => Some(FLUSH_PERCENT),
        _ => Some(COMPACTION_PERCENT),
    }
}

/// Yields the CPU if that is due. It does nothing on other threads, which may hold the database's mutex in a callback.
#[inline]
pub(super) fn step() {
    thread_local!(static LEAST_PERCENT: Option<u64> = least_percent());
    if let Some(least) = LEAST_PERCENT.with(|least| *least) {
        executor::share_cpu(|| BACKLOG.percent(executor::now()).max(least));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_follows_the_largest_recent_backlog() {
        let (backlog, at) = (Backlog::new(), |seconds| Instant(0) + Duration::from_secs(seconds));
        backlog.report(at(0), 4, 1 << 30);
        assert_eq!(backlog.percent(at(0)), 0);
        backlog.report(at(0), 8, 0);
        backlog.report(at(60), 0, 2 << 30);
        assert_eq!([60, 120, 180].map(|seconds| backlog.percent(at(seconds))), [50, 25, 0]);
    }

    #[test]
    fn only_the_threads_of_rocksdb_are_throttled() {
        let of = |name: &str| std::thread::Builder::new().name(name.into()).spawn(least_percent).ok()?.join().ok();
        assert_eq!(["rocksdb:high", "rocksdb:low", "basalt-0"].map(of), [Some(25), Some(10), None].map(Some));
    }
}
