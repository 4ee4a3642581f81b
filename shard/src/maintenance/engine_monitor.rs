//! Polls the engine's statistics for flow control, and flushes memtables with many tombstones, which slow down scans.

use std::rc::Rc;
use std::time::Duration;

use base::Instant;
use executor::Class;
use futures_util::FutureExt as _;

use crate::maintenance::lock_index::LockIndexLoader;
use crate::shared::DiskUsage;
use crate::state::{Background, Shard};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The number of memtable tombstones that justifies a flush.
const TOMBSTONES_MIN: u64 = 1024;

/// Polls the engine until the shard closes.
pub(crate) async fn watch_engine(shard: Rc<Shard>) {
    let storage = &shard.ctx.resources.storage;
    let (mut file_bytes, mut next_flush) = (0, Instant::default());
    let (mut written_at, mut flushed_for_scans) = (executor::now(), 0);
    let lock_index = LockIndexLoader::new();
    let mut cache_sizes = crate::read::cache_sizes::CacheSizes::new(shard.clone());
    while !shard.run_state.is_closing() {
        lock_index.start_if_due(&shard);
        cache_sizes.adjust().await;
        crate::read::cached_runs::evict_idle_runs(&shard);
        let engine = shard.ctx.engine.clone();
        let poll = move || {
            let stats = engine.stats();
            engine.pause_failing_compactions(&stats);
            stats
        };
        // Flow control must not queue behind background work.
        let stats = executor::blocking(Class::Foreground, poll).await;
        let (now, period) = (executor::now(), shard.ctx.settings().maintenance.period());
        // On a full disk, throttling would refuse the deletes that let compactions run again.
        let cannot_compact = shard.repairs.has_corrupt_files() || shard.ctx.disk() > DiskUsage::Normal;
        let previous = shard.flow.update(&shard.ctx, &stats, cannot_compact);
        let before = std::mem::replace(&mut file_bytes, stats.disk_bytes + shard.ctx.metrics.log_bytes.get());
        storage.update_file_bytes(before, file_bytes);
        if previous.last_sequence != stats.last_sequence {
            written_at = now;
        }
        // A flush pays off if tombstones have slowed a scan since the last one, or if the shard is idle.
        let is_useful = stats.slow_scans != flushed_for_scans || now.since(written_at) >= period;
        if stats.memtable_tombstones >= TOMBSTONES_MIN && is_useful && now >= next_flush {
            (next_flush, flushed_for_scans) = (now + period, stats.slow_scans);
            let engine = shard.ctx.engine.clone();
            // The Raft loop's next flush reports and handles a persistent failure.
            executor::spawn_local(Class::Background, executor::blocking_wait(move || drop(engine.flush())));
        }
        futures_util::select_biased! {
            () = shard.run_state.wait_for_wake(Background::EngineMonitor).fuse() => {}
            () = executor::sleep(POLL_INTERVAL).fuse() => {}
        }
    }
    // The node may outlive the shard.
    storage.update_file_bytes(file_bytes, 0);
    shard.flow.update(&shard.ctx, &Default::default(), true);
}
