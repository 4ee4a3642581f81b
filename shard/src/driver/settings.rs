//! Changes the settings of a running shard.

use std::rc::Rc;

use crate::read::cached_runs::evict_idle_runs;
use crate::state::{Background, Shard};
use crate::types::ShardConfig;

/// Replaces the shard's [settings](crate::ShardContext::settings), and frees what its caches may no longer hold.
///
/// The limits of splits, flow control, pessimistic locks, the scrub, the caches and the log's write rate can change, as
/// can the intervals of maintenance. All other fields keep their effect from the start.
pub async fn change_settings(shard: &Rc<Shard>, settings: ShardConfig) {
    let settings = Rc::new(settings);
    let before = shard.ctx.settings.replace(settings.clone());
    [Background::Maintenance, Background::EngineMonitor].into_iter().for_each(|task| shard.run_state.wake(task));
    if settings.maintenance.scrub_bytes_per_second != before.maintenance.scrub_bytes_per_second {
        // At a tiny rate, the scrub would wait for days.
        shard.run_state.wake(Background::Scrub);
    }
    if settings.range_cache.bytes_max != before.range_cache.bytes_max {
        shard.range_cache().resize(settings.range_cache.bytes_max);
        evict_idle_runs(shard);
    }
    if settings.row_cache_bytes != before.row_cache_bytes {
        for table in shard.read_cache.resize_rows(&shard.ctx, settings.row_cache_bytes) {
            drop(table);
            executor::yield_now().await;
        }
    }
}
