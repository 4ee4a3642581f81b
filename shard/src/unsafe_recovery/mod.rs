//! The shard's part in the unsafe recovery of regions that have lost their quorum for good.
//!
//! ```text
//!  report ─▶ PD picks the survivor with the best log ─▶ force leader: apply the whole log
//!         ─▶ report ─▶ PD resolves overlaps ─▶ rebuild: the same data, a new log, one voter
//! ```
//!
//! A force leader is not a Raft leader, and tells no other peer of the entries that it applies. The rebuild is one
//! lifecycle event, after which the other survivors are learners that need a snapshot. No step depends on the old
//! configuration, so joint configurations, learners and unfinished merges need no rules of their own.

pub(crate) mod force;
pub(crate) mod rebuild;
mod report;

use std::rc::Rc;
use std::time::Duration;

use base::{PeerId, RegionId};
use futures_util::future::join_all;
use proto::{metapb, pdpb};

use crate::lifecycle::destroy_peer;
use crate::router::core::CoreHost;
use crate::state::{LifecycleInput, Rebuild, Shard};
use crate::types::RegionError;

pub use report::peer_reports;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Executes the parts of PD's `plan` that concern the peers on this core, except for the creation of regions.
///
/// A step that fails is logged. PD sees the outcome in the next report, and plans again.
pub async fn execute(host: &CoreHost, plan: &pdpb::RecoveryPlan) {
    let local = |region: u64| Some((host.local(RegionId(region)).ok()?, RegionId(region)));
    let demotes = plan.demotes.iter().map(|demote| (demote.region_id, Rebuild::Demote(demote.failed_voters.clone())));
    let rebuilds = demotes.chain(trims(host, plan)).filter_map(|(region, how)| Some((local(region)?, how)));
    let rebuilds: Vec<_> = rebuilds.collect();
    join_all(plan.tombstones.iter().filter_map(|region| local(*region)).map(destroy)).await;
    join_all(rebuilds.into_iter().map(|((shard, region), how)| rebuild(shard, region, how))).await;

    let Some(force_leader) = &plan.force_leader else {
        return host.shards().iter().for_each(|shard| force::exit_all(shard));
    };
    let mut pending: Vec<_> = force_leader.enter_force_leaders.iter().filter_map(|region| local(*region)).collect();
    pending.iter().for_each(|(shard, region)| force::enter(shard, *region));
    while !pending.is_empty() {
        executor::sleep(POLL_INTERVAL).await;
        pending.retain(|(shard, region)| force::is_pending(shard, *region));
    }
}

/// Groups the plan's `updates`: each region of this node is followed by the new regions that are cut from it.
#[allow(deprecated, reason = "only Basalt's PD sends updates")]
fn trims(host: &CoreHost, plan: &pdpb::RecoveryPlan) -> Vec<(u64, Rebuild)> {
    let is_new =
        |region: &metapb::Region| matches!(host.local(RegionId(region.id)), Err(RegionError::RegionNotFound(_)));
    let groups = plan.updates.chunk_by(|_, next| is_new(next));
    groups.filter_map(|regions| Some((regions.first()?.id, Rebuild::Trim(regions.to_vec())))).collect()
}

async fn destroy((shard, region): (Rc<Shard>, RegionId)) {
    let Ok(peer): Result<PeerId, _> = shard.peers.find(region).map(|peer| peer.meta.peer_id()) else { return };
    match destroy_peer(&shard, region, peer).await {
        Ok(()) => tracing::warn!(%region, %peer, "unsafe recovery destroyed an outdated peer"),
        Err(error) => tracing::warn!(%region, %error, "unsafe recovery failed to destroy a peer"),
    }
}

async fn rebuild(shard: Rc<Shard>, region: RegionId, how: Rebuild) {
    if let Err(error) = shard.call(|reply| LifecycleInput::Rebuild { region, how, reply }).await.and_then(|done| done) {
        tracing::warn!(%region, %error, "unsafe recovery failed to rebuild a region");
    }
}
