//! What the leader knows of the regions. Only this module changes the region tree, so the stored metadata, the resolved
//! timestamps, the waiting lookups and the scheduler all learn of a change.

pub(crate) mod checks;
pub(crate) mod health;
pub(crate) mod lists;
pub(super) mod pending_lookup;
pub(crate) mod resolved_ts;

use super::handle::LeaderState;
use super::recovery::skip_ids_of;
use super::scheduling::operators::step_for;
use super::scheduling::regions_split;
use crate::metrics::add;
use health::RegionHealth;
use lists::ListQuota;
use pd_core::region_tree::{Region, RegionTree, UpdateError};
use pd_core::state::State;
use pd_core::unsafe_recovery::{Task, has_quorum};
use pending_lookup::PendingLookups;
use proto::metapb;
use proto::pdpb::{RegionHeartbeatRequest, RegionHeartbeatResponse};
use proto::rpc::Status;
use resolved_ts::ResolvedTsTracker;
use std::cell::{Cell, Ref, RefCell};

/// The region tree and the state that is derived from it.
pub(crate) struct Regions {
    tree: RefCell<RegionTree>,
    health: Cell<Option<RegionHealth>>,
    resolved_ts: RefCell<ResolvedTsTracker>,
    lookups: PendingLookups,
    lists: ListQuota,
}

impl Regions {
    /// Takes the stored regions, and deletes those that newer ones overlap.
    pub(super) fn resume(state: &mut State, limit: usize) -> Regions {
        let mut tree = state.take_region_tree();
        tree.set_limit(limit);
        let resolved_ts = RefCell::new(ResolvedTsTracker::resume(state.min_resolved_ts()));
        let (lookups, lists) = (PendingLookups::new(), ListQuota::new(limit));
        Regions { tree: RefCell::new(tree), health: Cell::new(None), resolved_ts, lookups, lists }
    }

    pub(crate) fn tree(&self) -> Ref<'_, RegionTree> {
        self.tree.borrow()
    }

    pub(crate) fn lookups(&self) -> &PendingLookups {
        &self.lookups
    }

    pub(crate) fn lists(&self) -> &ListQuota {
        &self.lists
    }

    /// Returns the result of the last count; `None` before the first of this term.
    pub(crate) fn health(&self) -> Option<RegionHealth> {
        self.health.get()
    }

    /// Adds the region that the cluster is bootstrapped with.
    pub(crate) fn add_first(&self, region: &metapb::Region) -> Result<(), UpdateError> {
        self.tree.borrow_mut().report(region).map(drop)
    }

    /// Removes a region from the tree until its next heartbeat.
    pub(crate) fn evict(&self, id: u64) {
        self.tree.borrow_mut().remove(id);
        self.resolved_ts.borrow_mut().forget_regions(&[id]);
    }

    pub(crate) fn report_buckets(&self, buckets: metapb::Buckets) {
        self.tree.borrow_mut().report_buckets(buckets);
    }

    /// Waits until a region covers `key`, unless no report that could fill the hole is expected.
    pub(crate) async fn wait_until_covered(&self, key: &[u8]) {
        let started = executor::now();
        while self.tree().by_key(key).is_none() && self.lookups.wait_for_hole_report(started).await {}
    }

    /// Returns a region's buckets if they are requested and known. `region` may be from a snapshot of the tree.
    pub(crate) fn buckets_of(&self, region: &Region, wanted: bool) -> Option<metapb::Buckets> {
        let (tree, id) = (self.tree(), region.meta.id);
        let has_same_range = || tree.by_id(id).is_some_and(|current| current.version() == region.version());
        tree.buckets(id).filter(|_| wanted && has_same_range()).map(|buckets| (**buckets).clone())
    }
}

/// Applies a heartbeat to the region tree and returns the operator step to send, if any. Metadata changes are
/// proposed without waiting for the commit, because the region's leader reports again after a PD restart.
/// Call it right after `ProposalQueue::admit_heartbeat`.
pub(crate) fn handle_region_heartbeat(
    leader_state: &LeaderState,
    request: &RegionHeartbeatRequest,
) -> Result<Option<RegionHeartbeatResponse>, UpdateError> {
    request.region.iter().for_each(|region| skip_ids_of(leader_state, region));
    let now_s = executor::unix_time().seconds();
    let reported = request.region.as_ref().zip(request.leader);
    let leader_move = reported.and_then(|(region, leader)| {
        leader_state.regions.resolved_ts.borrow().detect_leader_move(
            &leader_state.regions.tree(),
            region,
            leader.store_id,
        )
    });
    let accepted = leader_state.regions.tree.borrow_mut().heartbeat(request, now_s);
    let accepted = match accepted {
        Ok(accepted) => accepted,
        Err(refused) => {
            add(&leader_state.metrics.region_heartbeats_refused_total, 1);
            return Err(refused);
        }
    };
    add(&leader_state.metrics.region_heartbeats_total, 1);
    let id = request.region.as_ref().map_or(0, |region| region.id);
    leader_state.regions.resolved_ts.borrow_mut().record_leader_move(id, leader_move);
    leader_state.regions.lookups().reported(accepted.leaves_hole);
    if accepted.changed {
        let mut state = leader_state.state_mut();
        accepted.overlapped.iter().for_each(|id| state.drop_region(*id));
        if let Some(region) = &request.region {
            state.put_region(region);
        }
        drop(state);
        leader_state.proposals.enqueue_changes();
        regions_removed(leader_state, &accepted.overlapped);
    }
    Ok(step_for(leader_state, id))
}

/// Adds the regions of a split to the region tree atomically. With separate heartbeats, clients would find no
/// region for some keys in between. The children's leaders are assumed to be on the store of the parent's leader. A
/// region older than the region tree's is skipped; its next heartbeat updates it.
pub(crate) async fn apply_split_regions(leader_state: &LeaderState, regions: &[metapb::Region]) -> Result<(), Status> {
    leader_state.proposals.admit().await?;
    let now_s = executor::unix_time().seconds();
    let mut region_tree = leader_state.regions.tree.borrow_mut();
    let parent = regions.iter().find_map(|region| region_tree.by_id(region.id));
    let store = parent.and_then(|parent| parent.leader.as_ref().map(|leader| leader.store_id));
    let leader_move = parent.and_then(|parent| leader_state.regions.resolved_ts.borrow().leader_move(parent.meta.id));
    let mut overlapped = Vec::new();
    let mut state = leader_state.state_mut();
    for region in regions {
        let leader = region.peers.iter().find(|peer| Some(peer.store_id) == store).cloned();
        let report = RegionHeartbeatRequest { region: Some(region.clone()), leader, ..Default::default() };
        if let Ok(accepted) = region_tree.heartbeat(&report, now_s)
            && accepted.changed
        {
            accepted.overlapped.iter().for_each(|id| state.drop_region(*id));
            state.put_region(region);
            leader_state.regions.resolved_ts.borrow_mut().record_leader_move(region.id, leader_move);
            overlapped.extend(accepted.overlapped);
        }
    }
    drop((state, region_tree));
    leader_state.regions.lookups().reported(false);
    regions_removed(leader_state, &overlapped);
    regions_split(leader_state, regions.iter().map(|region| region.id));
    leader_state.proposals.enqueue_changes();
    Ok(())
}

/// Forgets regions that other regions have replaced.
pub(super) fn regions_removed(leader_state: &LeaderState, ids: &[u64]) {
    leader_state.regions.resolved_ts.borrow_mut().forget_regions(ids);
    let (mut scheduler, now) = (leader_state.scheduler_mut(), executor::now());
    ids.iter().for_each(|id| scheduler.region_removed(now, *id));
}

/// Forgets the regions that have no quorum after a recovery. Their successors may have older epochs or terms.
pub(super) fn drop_lost_regions(leader_state: &LeaderState, state: &mut State, task: &Task) -> Vec<u64> {
    let mut region_tree = leader_state.regions.tree.borrow_mut();
    let lost = region_tree.iter().filter(|region| !has_quorum(&region.meta, |peer| task.is_alive(peer.store_id)));
    let lost: Vec<u64> = lost.map(|region| region.meta.id).collect();
    for id in &lost {
        region_tree.remove(*id);
        state.drop_region(*id);
    }
    lost
}
