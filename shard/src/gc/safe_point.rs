//! The safe point, below which GC may delete old versions, and the GC horizon, below which it has deleted some.

use engine::{EngineError, SafePoints};
use executor::Class;
use mvcc::Horizon;
use proto::metapb;

use crate::state::{Background, Shard};
use crate::types::PeerRecord;

/// Raises the safe points, and wakes the GC worker if one has advanced.
pub fn raise_safe_point(shard: &Shard, safe_points: impl Into<SafePoints>) {
    if shard.ctx.engine.gc_context().set_safe_points(safe_points) {
        shard.run_state.wake(Background::Gc);
    }
}

/// Returns the GC safe point; 0 if none is known.
pub fn safe_point(shard: &Shard) -> u64 {
    shard.ctx.engine.gc_context().safe_point()
}

/// Returns the timestamps that GC has invalidated in `region`.
pub(crate) fn gc_horizon(shard: &Shard, region: &metapb::Region) -> Horizon {
    shard.ctx.engine.gc_context().horizons().max_in_range(&region.start_key, &region.end_key)
}

/// Adopts the GC horizon of data copied from another shard or store. Uses the safe point if the sender gave none.
pub(crate) async fn adopt_gc_horizon(shard: &Shard, record: &PeerRecord) -> Result<(), EngineError> {
    let region = record.region.clone().unwrap_or_default();
    let safe_point = shard.ctx.engine.gc_context().safe_points().map_or(0, |points| points.highest());
    let horizon = record.gc_horizon.map_or(Horizon { read_ts: safe_point, write_ts: safe_point }, Horizon::from);
    if horizon == Horizon::default() {
        return Ok(());
    }
    let garbage = shard.ctx.engine.gc_context();
    let raise = move || garbage.horizons().raise(&[(region.start_key, region.end_key, horizon)]);
    executor::blocking(Class::Background, raise).await
}
