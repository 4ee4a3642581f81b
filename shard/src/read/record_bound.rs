//! Tells a prewrite which keys cannot conflict, and reads the floors that this needs. See `state::write_times`.

use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use bytes::Bytes;
use engine::{RegionView, Tier, data_range};
use executor::Class;
use mvcc::Cf;
use mvcc::txn::{Reader, RecordBound, TimeStamp};

use crate::peer::Phase;
use crate::state::write_times::Floor;
use crate::state::{Purpose, RangePlan, RegionRead, Shard};

/// The pause before another attempt. An imported SST gets its properties only when it is compacted.
const FLOOR_RETRY: Duration = Duration::from_secs(60);

/// Returns which of the encoded `keys` have no write record at or after `ts` in `read`, if that is known without a seek.
/// The caller holds their latches. `blind_writes` of them need no other check.
pub fn record_bound(
    shard: &Rc<Shard>,
    read: &RegionRead,
    keys: &[Bytes],
    ts: TimeStamp,
    blind_writes: usize,
) -> Option<RecordBound> {
    let region = (read.shard == shard.ctx.id).then_some(RegionId(read.region.id))?;
    let floor = shard.write_times().floor(region);
    if floor.is_none_or(|floor| matches!(floor, Floor::Unknown(retry_at) if retry_at <= executor::now())) {
        if blind_writes >= shard.ctx.config.floor_blind_writes_min {
            start_reading_floor(shard, region);
        }
        return None;
    }
    let bound = shard.write_times().bound(region, keys, ts)?;
    if shard.ctx.config.verifies_caches {
        verify(read, keys, ts, &bound);
    }
    Some(bound)
}

fn start_reading_floor(shard: &Rc<Shard>, region: RegionId) -> Option<()> {
    let plan = {
        let peers = shard.peers.borrow();
        let peer = peers.get(&region).filter(|peer| peer.phase == Phase::Serving)?;
        RangePlan::begin(shard, peer, Purpose::Cache).ok()?
    };
    shard.write_times().set_floor(plan.region().clone(), Floor::Unknown(executor::now() + FLOOR_RETRY));
    let (shard, engine) = (shard.clone(), shard.ctx.engine.clone());
    let (start, end) = data_range(&plan.region().start_key, &plan.region().end_key);
    let newest = move || {
        let tables = engine.properties(Cf::Write, &start, &end)?;
        Some(TimeStamp(tables.iter().filter_map(|table| table.max_ts).max().unwrap_or(0)))
    };
    executor::spawn_local(Class::Background, async move {
        if let Ok(Some(ts)) = plan.run(newest).await {
            shard.write_times().set_floor(plan.region().clone(), Floor::Known(ts));
        }
    });
    Some(())
}

/// Compares `bound` with the snapshot of `read`. Blocks.
fn verify(read: &RegionRead, keys: &[Bytes], ts: TimeStamp, bound: &RecordBound) {
    let (start, end) = (read.region.start_key.clone(), read.region.end_key.clone());
    let view = RegionView::new(read.snapshot.clone(), Tier::Disk, start, end).fill_cache(false);
    for key in keys.iter().filter(|key| bound.excludes(key, ts)) {
        base::rare::reached("conflict check without a seek");
        if let Ok(Some((newest_ts, _))) = Reader::new(&view).newest(key, TimeStamp::MAX) {
            assert!(newest_ts < ts, "{key:?} has a record at {newest_ts}, but should have none from {ts} on");
        }
    }
}
