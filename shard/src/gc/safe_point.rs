//! The safe point, below which GC may delete old versions, and the GC horizon, below which it has deleted some.

use bytes::Bytes;
use engine::{EngineError, HorizonRecord, SafePoints};
use executor::Class;
use mvcc::Horizon;
use proto::metapb;

use crate::state::{Background, Shard};
use crate::types::PeerRecord;
use crate::types::records::HorizonPart;

/// Raises the safe points, and wakes the GC worker if one has advanced.
pub fn raise_safe_point(shard: &Shard, safe_points: impl Into<SafePoints>) {
    shard.ctx.engine.gc_context().stop_filters(shard.ctx.resources.is_gc_stopped());
    if shard.ctx.engine.gc_context().set_safe_points(safe_points) {
        shard.run_state.wake(Background::Gc);
    }
}

/// Sets the points up to which all locks are resolved. GC passes neither them nor the safe points.
pub fn set_cleared_points(shard: &Shard, cleared: SafePoints) {
    if shard.ctx.engine.gc_context().set_cleared_points(cleared) {
        shard.run_state.wake(Background::Gc);
    }
}

/// Returns the GC safe point; 0 if none is known.
pub fn safe_point(shard: &Shard) -> u64 {
    shard.ctx.engine.gc_context().safe_point()
}

/// Returns the highest GC horizon in `region`. If the region has several safe points, also returns that of each part.
pub(crate) fn gc_horizon(shard: &Shard, region: &metapb::Region) -> (Option<HorizonRecord>, Vec<HorizonPart>) {
    let garbage = shard.ctx.engine.gc_context();
    let highest = |start: &[u8], end: &[u8]| HorizonRecord::from(garbage.horizons().max_in_range(start, end));
    let ranges = garbage.safe_points().unwrap_or_default().split_range(&region.start_key, &region.end_key);
    let part = |(start, end): (Bytes, Bytes)| HorizonPart { horizon: highest(&start, &end), start, end };
    let parts = if ranges.len() > 1 { ranges.into_iter().map(part).collect() } else { Vec::new() };
    (Some(highest(&region.start_key, &region.end_key)), parts)
}

/// Adopts the GC horizon of data copied from another shard or store, and takes its parts out of `record`. Uses the safe
/// points if the sender gave none.
pub(crate) async fn adopt_gc_horizon(shard: &Shard, record: &mut PeerRecord) -> Result<(), EngineError> {
    let (region, parts) = (record.region.clone().unwrap_or_default(), std::mem::take(&mut record.gc_horizon_parts));
    let garbage = shard.ctx.engine.gc_context();
    let raised: Vec<(Bytes, Bytes, Horizon)> = match record.gc_horizon {
        Some(horizon) if parts.is_empty() => vec![(region.start_key, region.end_key, horizon.into())],
        Some(_) => parts.into_iter().map(|part| (part.start, part.end, part.horizon.into())).collect(),
        None => {
            let safe_points = garbage.safe_points().unwrap_or_default();
            let at_safe_point = |(start, end): (Bytes, Bytes)| {
                let ts = safe_points.for_key(&start);
                (start, end, Horizon { read_ts: ts, write_ts: ts })
            };
            safe_points.split_range(&region.start_key, &region.end_key).into_iter().map(at_safe_point).collect()
        }
    };
    if raised.iter().all(|(.., horizon)| *horizon == Horizon::default()) {
        return Ok(());
    }
    executor::blocking(Class::Background, move || garbage.horizons().raise(&raised)).await
}
