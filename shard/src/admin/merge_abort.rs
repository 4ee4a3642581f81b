//! Aborts a prepared merge that has met a corrupt SST or has timed out.
//!
//! The source may roll back only once the target has left the epoch that PrepareMerge names. The target's leader
//! therefore *fences* the merge: it prepares a merge of the target into itself. That raises the target's epoch, and is
//! rolled back at once, like any merge whose target has changed. The target's log orders the fence and a concurrent
//! CommitMerge, so only the first takes effect. Nodes of every release apply these entries alike.
//!
//! ```text
//!  any node                        target's leader                       source's leader
//!  ── MsgWantRollbackMerge ──────▶ PrepareMerge, RollbackMerge ────────▶ sees the new epoch: RollbackMerge
//! ```

use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use executor::Class;
use proto::metapb::RegionEpoch;
use proto::raft_serverpb::{ExtraMessageType, MergeState};
use raftstore::epoch::epoch_of;

use crate::admin::merge::{freeze, must_roll_back, rollback_merge};
use crate::import::on_shard;
use crate::peer::{PeerState, Phase};
use crate::router::core::CoreHost;
use crate::state::{MergeInput, Shard};
use crate::types::{InjectedBug, RegionError};

/// Time between two migrations of a source with a corrupt SST. The copy fails unless the corrupt block lies outside the
/// region, and the peer handles no messages meanwhile.
const CORRUPT_MIGRATION_PAUSE: Duration = Duration::from_secs(10);

/// Returns whether the merge that `source` has prepared should be aborted.
pub(super) fn is_stuck(shard: &Shard, source: &PeerState) -> bool {
    let is_overdue = |since| executor::now().since(since) > shard.ctx.config.merge_timeout;
    if source.repair.is_under_repair() {
        base::rare::reached("corrupt merge source");
    }
    source.repair.is_under_repair() || source.merging.prepared_at.is_some_and(is_overdue)
}

/// Asks for a fence if the source `is_stuck` or `target` awaits a repair: a merge could join the last intact replica of
/// one region to a corrupt one of the other. `target` has the epoch that the merge names. Returns whether one is due.
pub(super) fn request_fence(shard: &Shard, target: &mut PeerState, is_stuck: bool) -> bool {
    let is_wanted = is_stuck || (target.repair.is_under_repair() && target.meta.region.peers.len() > 1);
    let is_committed = !target.merging.parked.is_empty();
    // A flashback admits CommitMerge but no fence, and its client finishes it only once the source serves again.
    let is_possible = !is_committed && !target.meta.region.is_in_flashback;
    if !is_wanted || !is_possible || shard.ctx.config.is_injected(InjectedBug::MergeWaitsForCorruptSource) {
        return false;
    }
    if target.is_leader() {
        shard.inbox.push(MergeInput::Fence { target: target.meta.region_id(), epoch: epoch_of(&target.meta.region) });
    } else if let Some(leader) = target.leader_peer()
        && target.merging.fence_requests.take(
            &shard.ctx,
            (epoch_of(&target.meta.region), target.raft.term()),
            executor::now(),
        )
    {
        target.hibernator(&shard.ctx, executor::now()).send_extra(
            leader,
            ExtraMessageType::MsgWantRollbackMerge,
            false,
        );
    }
    true
}

/// Fences all merges into `target` at `epoch`, if this shard leads it. After a failure, a later check asks again.
pub(crate) fn step_fence(shard: &Rc<Shard>, target: RegionId, epoch: RegionEpoch) {
    let shard = shard.clone();
    executor::spawn_local(Class::Raft, async move {
        let Some(itself) = shard.region_by_id(target).filter(|region| epoch_of(region) == epoch) else { return };
        match freeze(&shard, target, &epoch, &itself).await {
            Ok(()) => {
                base::rare::reached("merge fenced at its target");
                tracing::warn!(%target, "aborted a merge that met a corrupt SST or timed out");
            }
            Err(error) => tracing::debug!(%target, %error, "failed to fence a merge"),
        }
    });
}

/// Checks a merge whose `source` and `target` are on different shards, and advances its abort if it cannot finish.
/// Returns whether to migrate the source to the target's shard.
pub async fn review_merge(host: &CoreHost, source: RegionId, target: RegionId) -> bool {
    review(host, source, target).await.unwrap_or(true)
}

async fn review(host: &CoreHost, source: RegionId, target: RegionId) -> Result<bool, RegionError> {
    let read_source = async move |shard: Rc<Shard>| review_source(&shard, source);
    let SourceReview { state, is_stuck, may_migrate } =
        on_shard(host, source, RegionError::Closing, read_source).await?;
    let names_target = |state: &MergeState| state.target.as_ref().is_some_and(|named| named.id == target.0);
    let Some(state) = state.filter(names_target) else { return Ok(may_migrate) };
    let commit = state.commit;
    let read_target = async move |shard: Rc<Shard>| {
        let mut peers = shard.peers.borrow_mut();
        let peer = peers.get_mut(&target).ok_or(RegionError::RegionNotFound(target))?;
        if state.target.as_ref().map(epoch_of) == Some(epoch_of(&peer.meta.region)) {
            request_fence(&shard, peer, is_stuck);
        }
        Ok(must_roll_back(&peer.meta, &state))
    };
    if !on_shard(host, target, RegionError::Closing, read_target).await? {
        return Ok(may_migrate);
    }
    let roll_back = async move |shard: Rc<Shard>| {
        // If the target has changed by absorbing the source meanwhile, the source is gone. It may also have rolled back
        // and prepared another merge.
        let is_same = shard.peers.find(source)?.meta.merge.as_ref().is_some_and(|state| state.commit == commit);
        if is_same {
            rollback_merge(&shard, source, target);
        }
        Ok(())
    };
    on_shard(host, source, RegionError::Closing, roll_back).await?;
    // This source may lag behind a second attempt, for which the target already waits.
    let is_awaited = async move |shard: Rc<Shard>| Ok(!shard.peers.find(target)?.merging.parked.is_empty());
    Ok(may_migrate && on_shard(host, target, RegionError::Closing, is_awaited).await?)
}

struct SourceReview {
    /// `None` if the peer has yet to apply PrepareMerge.
    state: Option<MergeState>,
    is_stuck: bool,
    may_migrate: bool,
}

fn review_source(shard: &Shard, source: RegionId) -> Result<SourceReview, RegionError> {
    if shard.ctx.config.is_injected(InjectedBug::MergeWaitsForCorruptSource) {
        return Ok(SourceReview { state: None, is_stuck: false, may_migrate: true });
    }
    let (now, mut peers) = (executor::now(), shard.peers.borrow_mut());
    let peer = peers.get_mut(&source).ok_or(RegionError::RegionNotFound(source))?;
    let may_migrate = now >= peer.repair.next_migration;
    if may_migrate && peer.repair.is_under_repair() && peer.phase == Phase::Serving {
        peer.repair.next_migration = now + CORRUPT_MIGRATION_PAUSE;
    }
    Ok(SourceReview { state: peer.meta.merge.as_deref().cloned(), is_stuck: is_stuck(shard, peer), may_migrate })
}
