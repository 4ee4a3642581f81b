//! Keeps a database able to free space on a full disk.
//!
//! By default, one compaction that runs out of space makes RocksDB refuse flushes and further compactions, including
//! those that would drop deleted data. With `full_disk.cc` the compaction merely fails. RocksDB would then repeat it
//! every second, and its partial output would keep the disk full, so automatic compactions pause for a while.

use std::sync::PoisonError;

use librocksdb_sys::rocksdb_options_t;
use mvcc::Cf;
use rocksdb::{AsRawPtr as _, Options};

use super::RocksEngine;
use crate::EngineStats;

/// The length of a pause, in calls of [`crate::Engine::pause_failing_compactions`].
const PAUSE_POLLS: u32 = 60;

/// Free space that suffices for the compactions of a database of any size.
const AMPLE_BYTES: u64 = 4 << 30;

/// Applies `full_disk.cc` to a database that is opened with `options`.
pub(super) fn install(options: &mut Options) {
    unsafe extern "C" {
        fn basalt_survive_full_disk(options: *mut rocksdb_options_t);
    }
    // SAFETY: `options` is alive and borrowed exclusively. It owns the objects that it receives.
    unsafe { basalt_survive_full_disk(options.as_raw_ptr()) }
}

/// Decides when automatic compactions pause.
#[derive(Default)]
pub(super) struct CompactionPause {
    /// The number of background errors at the last poll.
    errors: u64,
    polls_left: u32,
}

impl CompactionPause {
    /// Returns `Some(true)` if a pause begins, and `Some(false)` if it ends.
    fn poll(&mut self, errors: u64, has_space: impl FnOnce() -> bool) -> Option<bool> {
        let has_failed = std::mem::replace(&mut self.errors, errors) < errors;
        let was_paused = self.polls_left > 0;
        self.polls_left = if has_failed && !was_paused { PAUSE_POLLS } else { self.polls_left.saturating_sub(1) };
        if self.polls_left > 0 && has_space() {
            self.polls_left = 0;
        }
        Some(self.polls_left > 0).filter(|is_paused| *is_paused != was_paused)
    }
}

impl RocksEngine {
    pub(crate) fn pause_failing_compactions(&self, stats: &EngineStats) {
        let has_space = || {
            let space = executor::fs::disk_space_blocking(&self.shared.path);
            space.ok().is_none_or(|(_, free)| free >= stats.disk_bytes.min(AMPLE_BYTES))
        };
        let mut pause = self.shared.compaction_pause.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(is_paused) = pause.poll(stats.background_errors, has_space) {
            self.set_compactions_paused(is_paused);
        }
    }

    fn set_compactions_paused(&self, is_paused: bool) {
        if is_paused {
            tracing::warn!(path = %self.shared.path.display(), "pausing automatic compactions: the disk is full");
        }
        let (_shared, _guard, handle) = (self.share_instance(), self.start_blocking_call(), self.handle());
        let option = [("disable_auto_compactions", if is_paused { "true" } else { "false" })];
        // The other CFs are small.
        for cf in [Cf::Default, Cf::Write] {
            // The option takes effect even if the disk has no space for the new options file, which nothing reads.
            if let Err(error) = handle.db().set_options_cf(handle.cf_handle(cf), &option) {
                tracing::debug!(%error, "failed to record RocksDB's options");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_follows_a_failure_and_ends_with_time_or_space() {
        let mut pause = CompactionPause::default();
        assert_eq!(
            [pause.poll(0, || false), pause.poll(1, || true), pause.poll(2, || false)],
            [None, None, Some(true)]
        );
        assert!((1..PAUSE_POLLS).all(|_| pause.poll(3, || false).is_none()));
        assert_eq!(pause.poll(3, || false), Some(false));
        assert_eq!([pause.poll(4, || false), pause.poll(4, || true)], [Some(true), Some(false)]);
    }
}
