//! Decides which regions are due for a GC sweep.

use std::collections::VecDeque;

use base::RegionId;
use engine::SafePoints;

use crate::peer::{PeerState, Phase};
use crate::state::{Check, Shard, check_peers_in_slices};
use crate::types::{InjectedBug, add};

/// A region up to this size is swept for any garbage.
const SMALL_REGION_BYTES: u64 = 1 << 20;

/// A region is collected first once reads have skipped this many of its entries.
const HOT_SKIPPED_ENTRIES: u64 = 10_000;

/// Records that a read of `region` scanned `scanned` entries for `found` results.
pub fn record_scan(shard: &Shard, region: RegionId, scanned: u64, found: u64) {
    let skipped = scanned.saturating_sub(found);
    if skipped == 0 {
        return;
    }
    let peers = shard.peers.borrow();
    let Some(peer) = peers.get(&region) else { return };
    add(&peer.activity.garbage.skipped, skipped);
    let is_due =
        || shard.ctx.engine.gc_context().collectable().is_some_and(|points| due_bytes(shard, peer, &points).is_some());
    if peer.activity.garbage.skipped.get() < HOT_SKIPPED_ENTRIES {
        return;
    }
    if is_due() {
        shard.gc_queue.push(region);
    } else if !peer.hibernation.is_awake() {
        // A stale read wakes no peer.
        shard.peers.checks.add(region);
    }
}

/// Returns the regions that are due for a sweep, ordered by skipped entries and then by garbage, descending. Also
/// returns their garbage.
pub(crate) async fn due_regions(shard: &Shard, safe_points: &SafePoints) -> (VecDeque<RegionId>, u64) {
    let mut due: Vec<(u64, u64, RegionId)> = Vec::new();
    check_peers_in_slices(shard, Check::Gc, |region, peer| {
        due.extend(
            due_bytes(shard, peer, safe_points)
                .map(|bytes| (peer.activity.garbage.skipped.get(), bytes.min(peer.meta.approximate_bytes), region)),
        );
        let safe_point = safe_points.for_range(&peer.meta.region.start_key, &peer.meta.region.end_key);
        let is_due = safe_point > 0 && due_bytes_at(shard, peer, safe_point).is_some();
        if !is_due && due_bytes_at(shard, peer, u64::MAX).is_some() {
            shard.peers.checks.keep(Check::LaterGc, region);
        }
        is_due
    })
    .await;
    due.sort_unstable_by(|a, b| b.cmp(a));
    (due.iter().map(|(.., region)| *region).collect(), due.iter().map(|(_, bytes, _)| bytes).sum())
}

/// Returns a region's estimated bytes of garbage, if a sweep is due.
pub(crate) fn due_bytes(shard: &Shard, peer: &PeerState, safe_points: &SafePoints) -> Option<u64> {
    due_bytes_at(shard, peer, safe_point_for_sweep(shard, peer, safe_points)?)
}

/// Returns the region's safe point, if a sweep may start.
pub(super) fn safe_point_for_sweep(shard: &Shard, peer: &PeerState, safe_points: &SafePoints) -> Option<u64> {
    let safe_point = safe_points.for_range(&peer.meta.region.start_key, &peer.meta.region.end_key);
    (safe_point > 0 && is_collectable(shard, peer) && executor::now() >= peer.activity.garbage.retry_at)
        .then_some(safe_point)
}

/// Returns the estimated bytes of garbage at `safe_point`, if they justify a sweep.
fn due_bytes_at(shard: &Shard, peer: &PeerState, safe_point: u64) -> Option<u64> {
    let meta = &peer.meta;
    // Without an estimate of the garbage, the region is due. The worker then produces one.
    let Some(forecast) = &meta.stats.garbage else { return Some(0) };
    let bytes = forecast.bytes_at(safe_point);
    let is_due = bytes >= (meta.approximate_bytes as f64 * shard.ctx.resources.garbage_share()) as u64
        || meta.approximate_bytes <= SMALL_REGION_BYTES
        || peer.activity.garbage.skipped.get() >= HOT_SKIPPED_ENTRIES.max(meta.stats.write_records);
    (bytes > 0 && is_due).then_some(bytes)
}

/// Returns whether GC is on, and the peer is serving and is not being removed, merged or flashed back.
pub(crate) fn is_collectable(shard: &Shard, peer: &PeerState) -> bool {
    let is_held = peer.meta.region.is_in_flashback && !shard.ctx.config.is_injected(InjectedBug::GcOvertakesFlashback);
    peer.phase == Phase::Serving
        && !peer.removal.pending_remove
        && !peer.is_merging()
        && !is_held
        && !shard.ctx.resources.is_gc_stopped()
}
