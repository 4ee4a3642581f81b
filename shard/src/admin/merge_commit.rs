//! The last phase of a region merge, on every node: the target waits for its source and absorbs it.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{PeerId, RegionId};
use proto::raft_cmdpb;
use raftlog::{LifecycleKind, LogEffect};
use raftstore::Input as RaftInput;

use crate::apply::{apply_merge, committed_merge, merged_region};
use crate::context::ShardEvent;
use crate::lifecycle::record::lifecycle_record;
use crate::peer::lost_log::report_loss;
use crate::peer::{PeerMeta, PeerState, Phase};
use crate::raft::{AfterFlush, Flusher, LogWriter};
use crate::state::{Background, LifecycleInput, MergeInput, PeerInput, Shard, WRITE_PAUSE_MAX};
use crate::types::{MergeRecord, ReadyBatch, RegionError, ShardFailure, Tombstone, add, merged_away, put_event};

/// Minimum interval between two snapshot requests.
const SNAPSHOT_REQUEST_INTERVAL: Duration = Duration::from_secs(1);

/// The merge targets that have paused at a CommitMerge entry and wait for their source.
#[derive(Default)]
pub(crate) struct MergeTargets {
    /// Targets to check at the end of this turn.
    due: BTreeSet<RegionId>,
    /// Targets to check after the next tick or activation.
    later: BTreeSet<RegionId>,
}

impl MergeTargets {
    pub(crate) fn add(&mut self, target: RegionId) {
        self.due.insert(target);
    }

    /// Schedules all targets for a check at the end of this turn.
    pub(crate) fn recheck(&mut self) {
        self.due.append(&mut self.later);
    }

    /// For each target whose source has caught up, stops the source and queues the merge for the next flush.
    pub(crate) fn advance(&mut self, shard: &Shard, ready: &mut ReadyBatch, flusher: &mut Flusher) {
        for target in std::mem::take(&mut self.due) {
            let waits = |peer: &PeerState| !peer.merging.parked.is_empty() && !peer.merging.committing;
            if !shard.peers.borrow().get(&target).is_some_and(waits) {
                continue;
            }
            let Some(merge) = waiting_merge(shard, target) else {
                // The target is migrating, and the migration may still be cancelled.
                self.later.insert(target);
                continue;
            };
            let source = RegionId(merge.source.as_ref().map_or(0, |source| source.id));
            if stop_source(shard, source, target, merge.commit, ready) {
                shard.peers.borrow_mut().get_mut(&target).expect("the target was found above").merging.committing =
                    true;
                flusher.after_flush(AfterFlush::Merge { target });
            } else {
                tracing::debug!(%target, %source, commit = merge.commit, "merge target is waiting for its source");
                self.later.insert(target);
            }
        }
    }
}

/// Handles the destruction of `peer`, the local peer of the source that `target` waits for. Only a snapshot can
/// take the target past the merge, so a follower requests one and a leader transfers its leadership.
pub fn merge_source_destroyed(shard: &Shard, target: RegionId, source: RegionId, peer: PeerId) {
    let Some(merge) = waiting_merge(shard, target) else { return };
    let own = merge.source.iter().flat_map(|source| &source.peers).find(|peer| peer.store_id == shard.ctx.store.0);
    let is_source = merge.source.as_ref().is_some_and(|region| region.id == source.0);
    let now = executor::now();
    let mut peers = shard.peers.borrow_mut();
    let Some(state) = peers.get_mut(&target) else { return };
    if !is_source || own.is_none_or(|own| own.id > peer.0) || state.merging.next_snapshot_request > now {
        return;
    }
    state.merging.is_stranded = true;
    state.merging.next_snapshot_request = now + SNAPSHOT_REQUEST_INTERVAL;
    if !state.is_leader() {
        let donor = state.replicas(executor::now()).donors(&shard.ctx).first().copied().or(state.role.leader);
        if let Some((store, message)) = donor.and_then(|donor| state.snapshot_request_to(donor)) {
            shard.ctx.transport.send_raft(store, message);
        }
    } else if let Some(transferee) = state.replicas(executor::now()).transferee() {
        shard.inbox.push(PeerInput::TransferLeader { region: target, to: transferee });
    }
}

/// Returns the merge that `target` waits for, unless its flush is pending.
fn waiting_merge(shard: &Shard, target: RegionId) -> Option<raft_cmdpb::CommitMergeRequest> {
    let peers = shard.peers.borrow();
    let peer = peers.get(&target).filter(|peer| peer.phase == Phase::Serving && !peer.merging.committing)?;
    committed_merge(&peer.meta, &peer.merging.parked.first()?.entry)
}

/// Stops the source if it is serving on this shard and has applied all entries before PrepareMerge at `commit`.
/// Otherwise tells a lagging source that those entries are committed, because its other peers may be gone already.
fn stop_source(shard: &Shard, source: RegionId, target: RegionId, commit: u64, ready: &mut ReadyBatch) -> bool {
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) = peers.get_mut(&source) else {
        shard.ctx.emit(ShardEvent::Colocate { source, target, version: 0 });
        return false;
    };
    if peer.phase != Phase::Serving || peer.merging.committing || !peer.merging.parked.is_empty() {
        return false;
    }
    if peer.meta.applied_index >= commit && peer.meta.merge.is_none() {
        // Unsafe recovery has undone the merge, and will replace the target too.
        return false;
    }
    if peer.raft.last_index() + 1 < commit {
        // Every peer had these entries when the merge was prepared. The target will request a snapshot instead.
        report_loss(&shard.ctx, source, peer.meta.peer_id(), 0);
        if shard.ctx.resources.log_loss.is_recorded() {
            base::rare::reached("merge source with lost entries");
            shard.inbox.push(LifecycleInput::remove_peer(source, peer.meta.peer_id()));
        }
        return false;
    }
    if peer.meta.applied_index + 1 < commit {
        peer.raft.handle(RaftInput::KnownCommitted { index: commit - 1 });
        ready.mark_dirty(source);
        // Schedule a turn that commits the entries. The next check applies any that are delayed.
        shard.inbox.push(MergeInput::Check(source));
        return false;
    }
    peer.phase = Phase::Stopped;
    peer.proposals.refuse_writes(&RegionError::Merging(source));
    peer.fail_waiters(&RegionError::Undetermined);
    true
}

/// Logs the merge record and writes its effects, once the source and target are flushed.
pub(crate) async fn merge_flushed(
    shard: &Shard,
    target: RegionId,
    ready: &mut ReadyBatch,
    log: &LogWriter,
) -> Result<(), ShardFailure> {
    let (entry, merge, mut meta) = {
        let peers = shard.peers.borrow();
        let peer = peers.get(&target).expect("a target is not removed while it commits a merge");
        let entry = peer.merging.parked[0].entry.clone();
        let merge = committed_merge(&peer.meta, &entry).expect("the entry was validated before it was parked");
        (entry, merge, peer.meta.clone())
    };
    let source = RegionId(merge.source.as_ref().map_or(0, |source| source.id));
    let source_meta = shard.peers.borrow().get(&source).map(|peer| peer.meta.clone());
    let source_meta = source_meta.expect("a stopped source exists until the merge is committed");
    let event = shard.peers.next_event();
    let record = MergeRecord {
        index: entry.index,
        term: entry.term,
        source: source.0,
        source_peer: source_meta.peer.id,
        region: merged_region(&meta, &merge),
        commit: merge.commit,
    };
    let before = meta.region.clone();
    let mut batch = shard.ctx.engine.batch();
    apply_merge(&mut meta, Some(&source_meta), &record, &mut batch)
        .map_err(|error| ShardFailure::Log(error.to_string()))?;
    put_event(&mut batch, event);
    let ends = vec![LogEffect::End { region: source, peer: source_meta.peer_id() }];
    log.append(lifecycle_record(event, LifecycleKind::CommitMerge, &meta, ends, &record))?;
    log.commit().await?;
    shard.write_engine(batch, WRITE_PAUSE_MAX).await?;
    let merged = Some(merged_away(source_meta.initial_version, &before));
    let tombstone = Tombstone { peer: source_meta.peer_id(), merged };
    shard.peers.add_tombstone(source, tombstone.clone());
    finish_merge(shard, target, source, meta, ready);
    shard.ctx.emit(ShardEvent::PeerDestroyed { region: source, tombstone });
    add(&shard.ctx.metrics.merges_total, 1);
    Ok(())
}

/// Removes the source's peer, and resumes the target with the entries committed after the merge.
fn finish_merge(shard: &Shard, target: RegionId, source: RegionId, meta: PeerMeta, ready: &mut ReadyBatch) {
    let mut corruptions_repaired = 0;
    if let Some(mut removed) = shard.peers.remove(source) {
        corruptions_repaired = removed.repair.corruptions_repaired;
        removed.fail_waiters(&RegionError::RegionNotFound(source));
    }
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) = peers.get_mut(&target) else { return };
    shard.peers.reindex(&peer.meta.region, &meta.region);
    peer.meta = meta;
    peer.repair.corruptions_repaired = peer.repair.corruptions_repaired.min(corruptions_repaired);
    shard.run_state.wake(Background::Maintenance);
    // Cancel a running migration of the target: the data that it has copied lacks the source's range.
    peer.migration.delta = None;
    peer.merging.committing = false;
    peer.raft.set_region((*peer.meta.region).clone());
    peer.raft.handle(RaftInput::Applied { index: peer.meta.applied_index });
    let mut parked = std::mem::take(&mut peer.merging.parked);
    let waiter = parked.remove(0).proposal.and_then(|id| peer.proposals.waiting.remove(&id));
    if let Some(waiter) = waiter {
        waiter.respond(Ok(Default::default()));
    }
    if !parked.is_empty() {
        ready.add_committed(target, parked);
    }
    ready.mark_dirty(target);
    peer.finish_reads(&shard.ctx, ready);
    let region = (*peer.meta.region).clone();
    let (index, is_leader) = (peer.meta.applied_index, peer.is_leader());
    tracing::info!(region = %target, %source, index, is_leader, "regions merged");
    shard.ctx.emit(ShardEvent::RangeChanged { region, bytes: peer.meta.approximate_bytes });
    if peer.is_leader() {
        shard.ctx.emit(ShardEvent::Heartbeat(peer.take_report(&shard.ctx)));
    }
}
