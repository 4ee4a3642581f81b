//! Starts a region's size scan in the background, and applies its result. `split_check` does the scanning.

use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use executor::Class;
use futures_channel::oneshot;

use crate::admin::size_sample::SizeSample;
use crate::admin::split_check::measure_region;
use crate::context::ShardEvent;
use crate::peer::{Measured, PeerMeta, PeerState, Phase};
use crate::raft::sst_bounds::aligns_splits;
use crate::state::{Background, Purpose, RangePlan, Shard, StatsInput};
use crate::types::{ShardConfig, TaskError, add};

/// Delay before the periodic check retries a failed scan.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Starts a scan of a region that may have grown large enough to split. Call only between applies.
pub(crate) fn measure_if_due(shard: &Rc<Shard>, peer: &mut PeerState) {
    let ((bytes, keys), config) = (peer.activity.unmeasured, shard.ctx.settings());
    let due = bytes >= config.split_check_diff_bytes || keys >= (config.region_max_keys / 8).max(1);
    if due && is_large(peer, &config) && peer.phase == Phase::Serving {
        start_measuring(shard, peer, oneshot::channel().0);
    }
}

/// Returns whether the estimates of a region have reached a limit at which it is split.
pub(crate) fn is_large(peer: &PeerState, config: &ShardConfig) -> bool {
    peer.meta.approximate_bytes >= config.region_max_bytes || peer.meta.stats.write_records >= config.region_max_keys
}

/// Asks the Raft loop to start a scan, unless one is running. The receiver gets the bytes read once the result is applied.
pub(crate) fn request_measuring(shard: &Shard, region: RegionId) -> oneshot::Receiver<u64> {
    let (reply, receiver) = oneshot::channel();
    shard.inbox.push(StatsInput::Measure { region, reply });
    receiver
}

pub(crate) fn step_measure(shard: &Rc<Shard>, region: RegionId, reply: oneshot::Sender<u64>) {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region).filter(|peer| peer.phase == Phase::Serving) {
        start_measuring(shard, peer, reply);
    }
}

/// Starts a scan unless one is running. Call only between applies: while an apply waits for the engine, the statistics
/// include writes that the snapshot lacks, and the scan's result would drop them from the size.
fn start_measuring(shard: &Rc<Shard>, peer: &mut PeerState, reply: oneshot::Sender<u64>) {
    if shard.peers.plans.is_measuring(peer.meta.region_id()) {
        return;
    }
    let Ok(plan) = RangePlan::begin(shard, peer, Purpose::SizeScan) else { return };
    peer.activity.unmeasured = (0, 0);
    let config = ShardConfig::clone(&shard.ctx.settings());
    let (shard, before) = (shard.clone(), Box::new(peer.meta.clone()));
    let (snapshot, ttl, region) = (plan.snapshot(&shard), shard.ctx.engine.ttl(), before.region.clone());
    executor::spawn_local(Class::Background, async move {
        let needs_files = aligns_splits(&config) && before.approximate_bytes >= config.region_max_bytes;
        let engine = shard.ctx.engine.clone();
        // Before the first scan, the size may be that of compressed SSTs.
        let ratio = if before.stats.measured_bytes.is_some() { 1 } else { 8 };
        let may_be_large = before.approximate_bytes >= config.sampled_region_bytes / ratio;
        let scanned = snapshot.read(move |snapshot| {
            let files = if needs_files { engine.sst_files().unwrap_or_default() } else { Vec::new() };
            let range = engine::data_range(&region.start_key, &region.end_key);
            let sample = may_be_large.then(|| SizeSample::take(&engine, snapshot, &range, config.sampled_region_bytes));
            measure_region(snapshot, sample.transpose()?.unwrap_or_default(), &region, &config, ttl.as_ref(), &files)
        });
        let result = scanned.await.unwrap_or(Err(TaskError::Refused("the range has changed during the scan")));
        shard.inbox.push(StatsInput::Measured { plan, before, result, reply });
    });
}

/// Applies the result of a size scan, unless its plan is void. A leader then requests any due split.
pub(crate) fn step_measured(
    shard: &Shard,
    plan: RangePlan,
    before: &PeerMeta,
    result: Result<Measured, TaskError>,
    reply: oneshot::Sender<u64>,
) {
    let region = before.region_id();
    let mut peers = shard.peers.borrow_mut();
    let Ok(peer) = plan.peer(&mut peers) else {
        drop(peers);
        forget_size(shard, region);
        return shard.run_state.wake(Background::Maintenance);
    };
    shard.peers.checks.add(region);
    let measured = match result {
        Ok(measured) => measured,
        Err(error) => {
            peer.activity.checks.retry_at = executor::now() + RETRY_DELAY;
            return tracing::warn!(%region, %error, "failed to measure a region");
        }
    };
    add(&shard.ctx.metrics.measured_bytes_total, measured.read_bytes);
    let reported = peer.meta.reported_bytes(&shard.ctx);
    peer.activity.checks.record_scan(before.stats.measured_bytes, &measured);
    peer.meta.record_scan(&measured, before);
    if peer.is_leader() && !measured.split_keys.is_empty() {
        shard.ctx.emit(ShardEvent::SplitDue { region: (*peer.meta.region).clone(), keys: measured.split_keys });
    } else if peer.is_leader() && peer.meta.reported_bytes(&shard.ctx) != reported {
        peer.report(&shard.ctx);
    }
    drop(peers);
    save_stats(shard, region);
    // Most callers do not wait.
    let _ = reply.send(measured.read_bytes);
}

/// Marks the sizes of the regions in `[start, end)` as unknown, also in the engine.
pub(crate) fn step_forget_sizes(shard: &Shard, start: &[u8], end: &[u8], reply: oneshot::Sender<()>) {
    shard.peers.regions_in(start, end).into_iter().for_each(|region| forget_size(shard, region));
    // The caller does not wait for a stalled Raft loop.
    let _ = reply.send(());
}

/// Leaves `region` to be scanned by the maintenance task, even after a restart. Call only between applies.
fn forget_size(shard: &Shard, region: RegionId) {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
        peer.meta.stats.measured_bytes = None;
        shard.peers.checks.add(region);
    }
    save_stats(shard, region);
}

/// Writes a peer's statistics with its apply state. Call only between applies, when that state matches the engine.
pub(crate) fn save_stats(shard: &Shard, region: RegionId) {
    let mut batch = shard.ctx.engine.batch();
    match shard.peers.borrow().get(&region) {
        Some(peer) if peer.phase == Phase::Serving => peer.meta.put_applied(&mut batch),
        _ => return,
    }
    // If this write fails, the next apply writes the statistics or reports the failure. After a restart before that
    // apply, the region is scanned again.
    let _ = shard.read_cache.write_through(&shard.ctx, batch);
}
