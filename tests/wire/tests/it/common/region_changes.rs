//! Moves leaders, replaces peers and merges regions while a test runs.

use std::collections::BTreeSet;
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use basalt_wire::cluster::Cluster;
use serde_json::json;

use super::block_on;

/// Counts what [`add_operators`] has caused so far.
#[derive(Debug, Default)]
pub(crate) struct RegionChanges {
    pub(crate) operators: AtomicU64,
    merges: AtomicU64,
    snapshots: AtomicU64,
}

impl RegionChanges {
    pub(crate) fn has_every_kind(&self) -> bool {
        let exceeds = |count: &AtomicU64, bound| count.load(Ordering::Relaxed) > bound;
        exceeds(&self.operators, 5) && exceeds(&self.merges, 0) && exceeds(&self.snapshots, 0)
    }
}

/// Adds leader transfers, peer removals and merges until `done`.
fn add_operators(cluster: &Cluster, done: &AtomicBool, changes: &RegionChanges) {
    let snapshots = || (0..3).map(|number| cluster.metric(number, "basalt_shard_snapshots_sent_total")).sum::<u64>();
    let (snapshots_before, mut step, mut seen) = (snapshots(), 0usize, BTreeSet::new());
    while !done.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(200));
        let regions = cluster.regions();
        let current: BTreeSet<u64> = regions.iter().filter_map(|region| region["id"].as_u64()).collect();
        let Some(region) = regions.get(step % regions.len().max(1)) else { continue };
        step += 1;
        seen.extend(&current);
        changes.snapshots.store(snapshots() - snapshots_before, Ordering::Relaxed);
        changes.merges.store(seen.difference(&current).count() as u64, Ordering::Relaxed);
        let leader = region["leader"]["store_id"].as_u64();
        let peers = region["peers"].as_array().map_or(&[][..], Vec::as_slice);
        let other = peers.iter().filter_map(|peer| peer["store_id"].as_u64()).find(|id| Some(*id) != leader);
        let Some(store) = other else { continue };
        let id = &region["id"];
        let next = regions.iter().find(|next| next["start_key"] == region["end_key"] && next["id"] != *id);
        let operator = match (step % 6, next) {
            (0 | 3, Some(next)) => {
                json!({ "name": "merge-region", "source_region_id": id, "target_region_id": next["id"] })
            }
            // PD replaces the removed peer.
            (1, _) if peers.len() == 3 => json!({ "name": "remove-peer", "region_id": id, "store_id": store }),
            _ => json!({ "name": "transfer-leader", "region_id": id, "to_store_id": store }),
        };
        changes.operators.fetch_add(cluster.add_operator(&operator).into(), Ordering::Relaxed);
    }
}

/// Runs `test` while regions change, and checks that they did.
pub(crate) fn while_regions_change(cluster: &Cluster, test: impl AsyncFnOnce(&RegionChanges)) {
    let (done, changes) = (AtomicBool::new(false), RegionChanges::default());
    std::thread::scope(|scope| {
        scope.spawn(|| add_operators(cluster, &done, &changes));
        let _done = DropGuard::new((), |()| done.store(true, Ordering::Relaxed));
        block_on(test(&changes));
    });
    assert!(changes.has_every_kind(), "{changes:?}");
}
