//! Collects the records of range deletes. They belong to no region, so this needs no plan.

use engine::SafePoints;
use executor::Class;

use crate::state::Shard;
use crate::types::range_deletes;

/// Removes the records that no subscription may need any more. The next round makes up for a failure.
pub(super) async fn collect(shard: &Shard, safe_points: &SafePoints) {
    let lowest = safe_points.keyspaces.values().copied().fold(safe_points.cluster, u64::min);
    let snapshot = shard.ctx.engine.snapshot();
    let collected = executor::blocking(Class::Background, move || range_deletes::collect(&snapshot, lowest)).await;
    if let (Ok(Some(batch)), false) = (collected, shard.run_state.is_closing()) {
        drop(shard.read_cache.write_through(&shard.ctx, batch));
    }
}
