//! Changes the settings of a running shard.

use std::rc::Rc;

use crate::read::cache_sizes::{resize_ranges, resize_rows};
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
        resize_ranges(shard, settings.range_cache.bytes_max);
    }
    if settings.row_cache_bytes != before.row_cache_bytes {
        resize_rows(shard, settings.row_cache_bytes).await;
    }
}
