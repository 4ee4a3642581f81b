//! Region merge: the target region takes over the range of its neighbour, the source, which is destroyed. This module
//! proposes the steps, `merge_commit` applies the last one, and `merge_abort` ends a merge that cannot finish.
//!
//! ```text
//!  source's leader                 every node                          target's leader
//!  wait for all followers,
//!  refuse requests, drain
//!  ── PrepareMerge ──────────────▶ freeze the source; migrate it to
//!                                  the target's shard if necessary
//!                                  source and target are co-located ─▶ ── CommitMerge ──┐
//!                                  the target pauses at the entry ◀─────────────────────┘
//!                                  the source applies up to PrepareMerge
//!                                  flush ─▶ record `commit merge` ─▶ the target has the range
//!                                  and resumes; the source leaves a tombstone
//! ```
//!
//! PrepareMerge is proposed only when every follower has the whole log, and is valid only at the very next index. So a
//! peer can lack no entry but PrepareMerge itself, which changes no data. Unlike TiKV's, CommitMerge therefore carries
//! no source entries, and a source whose log stayed on another shard can still be merged.
//!
//! By CommitMerge, both peers are in one engine, so no data is copied: one lifecycle record destroys the source and
//! widens the target. The record discards the source's log, and the preceding flush ensures that no replay needs it.
//!
//! PrepareMerge names the target's epoch, and CommitMerge is valid only in that epoch. If the target changes first, the
//! source's leader proposes RollbackMerge. Before that, it needs proof that the target has not committed the merge. The
//! target's peer on the same node is such proof if it has applied every entry since that epoch; a snapshot could have
//! skipped the CommitMerge. The tombstone of a target that was itself merged away is proof too, because that target had
//! absorbed all of its own sources before it was merged.

use std::rc::Rc;
use std::time::Duration;

use base::{PeerId, RegionId};
use executor::Class;
use proto::raft_cmdpb::AdminCmdType;
use proto::raft_serverpb::MergeState;
use proto::{metapb, raft_cmdpb};
use raftstore::command;
use raftstore::epoch::epoch_of;

use crate::admin::merge_abort::{is_stuck, request_fence};
use crate::context::ShardEvent;
use crate::locks::persist::persist_locks;
use crate::peer::{Health, PeerMeta, PeerState, Phase, Proposal, epoch_not_match, header};
use crate::raft::step_transfer;
use crate::state::{MergeInput, Peers, PeersMut, Shard, keep_awake};
use crate::types::{InjectedBug, ReadyBatch, RegionError, busy};

/// How long the source's leader keeps serving and waits for its followers before it abandons the merge.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Entries that a follower may lag and still count as caught up.
const CATCH_UP_LAG_MAX: u64 = 64;

/// How long the leader refuses requests until all followers have the whole log. client-rust retries for about 1.5 s.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(300);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Ticks between two checks of a prepared merge.
const CHECK_TICKS: u32 = 5;

/// Checks after which a source leader that can neither commit nor roll back transfers its leadership.
const CHECKS_BEFORE_TRANSFER: u32 = 20;

/// Checks after which a source leader requests the target's leadership. The source's keys are unavailable meanwhile.
const CHECKS_BEFORE_RECLAIM: u32 = 3;

fn follower_lagging() -> RegionError {
    RegionError::ServerIsBusy { reason: "a follower is behind".into(), backoff_ms: 1000 }
}

/// Returns whether the target's local peer proves that no CommitMerge for `state` was or will be applied.
pub(super) fn must_roll_back(target: &PeerMeta, state: &MergeState) -> bool {
    let expected = state.target.as_ref().map(epoch_of).unwrap_or_default();
    let (version, conf_ver) = (target.version(), target.conf_ver());
    let has_changed = version > expected.version || conf_ver > expected.conf_ver;
    // An unchanged version rules out a merge. Otherwise the peer must have applied every entry since that version.
    has_changed && (version == expected.version || target.initial_version <= expected.version)
}

/// Returns whether both regions have peers of the same roles on the same stores, and no joint configuration.
fn on_same_stores(one: &metapb::Region, other: &metapb::Region) -> bool {
    let has_match = |peer: &metapb::Peer| {
        matches!(peer.role(), metapb::PeerRole::Voter | metapb::PeerRole::Learner)
            && other.peers.iter().any(|found| (found.store_id, found.role) == (peer.store_id, peer.role))
    };
    one.peers.len() == other.peers.len() && one.peers.iter().all(has_match)
}

/// Starts merging a region led by this shard into `target`. On return the source is frozen, and the merge is later
/// committed or rolled back in the background.
///
/// # Errors
/// [`RegionError::EpochNotMatch`] if `epoch` is stale; [`RegionError::StaleCommand`] if the regions cannot merge or
/// merges are disabled; [`RegionError::ServerIsBusy`] if a follower lags; otherwise the same as for a write.
pub(crate) async fn prepare_merge(
    shard: &Shard,
    region: RegionId,
    epoch: &metapb::RegionEpoch,
    target: metapb::Region,
) -> Result<(), RegionError> {
    if !shard.ctx.config.merges || target.id == region.0 {
        return Err(RegionError::StaleCommand);
    }
    // PD repeats the operator until the follower counts as down, and each attempt would wake the region.
    let links = shard.ctx.links();
    let is_lost =
        |peer: &metapb::Peer| links.has_sent_beacon(peer.store_id.into()) && !links.is_reachable(peer.store_id.into());
    let lacks_follower =
        |peer: &PeerState| peer.meta.region.peers.iter().any(is_lost) && !followers_have(shard, peer, 0);
    if shard.peers.borrow().get(&region).is_some_and(lacks_follower) {
        return Err(follower_lagging());
    }
    wait_for_followers(shard, region, epoch, &target).await?;
    freeze(shard, region, epoch, &target).await
}

/// Drains `region` and replicates PrepareMerge. For a fence, `target` is the region itself.
pub(super) async fn freeze(
    shard: &Shard,
    region: RegionId,
    epoch: &metapb::RegionEpoch,
    target: &metapb::Region,
) -> Result<(), RegionError> {
    persist_locks(shard, region).await?;
    start_preparing_merge(shard, region, epoch, target)?;
    let outcome = match drain(shard, region, epoch, target).await {
        Ok(data) => shard.propose(region, Proposal::Admin(data)).await.map(drop),
        Err(error) => Err(error),
    };
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
        peer.merging.preparing = false;
    }
    outcome
}

fn followers_have(shard: &Shard, peer: &PeerState, index: u64) -> bool {
    peer.replicas(executor::now()).followers_have(index)
        || shard.ctx.config.is_injected(InjectedBug::MergeWithoutCatchUp)
}

/// Waits until no follower lags far behind.
async fn wait_for_followers(
    shard: &Shard,
    region: RegionId,
    epoch: &metapb::RegionEpoch,
    target: &metapb::Region,
) -> Result<(), RegionError> {
    let started = executor::now();
    loop {
        keep_awake(shard, region);
        {
            let peers = shard.peers.borrow();
            let peer = check_merge_source(shard, &peers, region, epoch, target)?;
            if followers_have(shard, peer, peer.raft.last_index().saturating_sub(CATCH_UP_LAG_MAX)) {
                return Ok(());
            }
        }
        if executor::now().since(started) > CATCH_UP_TIMEOUT {
            return Err(follower_lagging());
        }
        executor::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the source's peer if it can be merged into `target`.
fn check_merge_source<'a>(
    shard: &Shard,
    peers: &'a Peers,
    region: RegionId,
    epoch: &metapb::RegionEpoch,
    target: &metapb::Region,
) -> Result<&'a PeerState, RegionError> {
    let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
    if !peer.can_serve() || peer.phase != Phase::Serving {
        return Err(RegionError::NotLeader { region, leader: peer.leader_peer() });
    }
    shard.check_writable(peer)?;
    if epoch_of(&peer.meta.region) != *epoch {
        return Err(epoch_not_match(&peer.meta, vec![(*peer.meta.region).clone()]));
    }
    if target.id == region.0 {
        return if peer.merging.parked.is_empty() { Ok(peer) } else { Err(RegionError::StaleCommand) };
    }
    if [&*peer.meta.region, target].into_iter().any(|region| shard.ctx.verdicts.borrow().covers(region)) {
        return Err(busy("the replicas differ"));
    }
    let is_intact = !peer.repair.is_under_repair()
        && peer.meta.region.peers.iter().all(|other| peer.repair.health_of(other.id) == Health::Intact);
    if !is_intact && !shard.ctx.config.is_injected(InjectedBug::MergeWaitsForCorruptSource) {
        return Err(busy("a replica awaits a repair"));
    }
    let source = raftstore::merge::prepare(&peer.meta.region);
    let is_valid = on_same_stores(&source, target) && raftstore::merge::commit(&source, target).is_ok();
    if !is_valid || target.is_in_flashback {
        return Err(RegionError::StaleCommand);
    }
    Ok(peer)
}

/// Checks the source again, and makes it refuse requests until PrepareMerge is proposed or abandoned.
fn start_preparing_merge(
    shard: &Shard,
    region: RegionId,
    epoch: &metapb::RegionEpoch,
    target: &metapb::Region,
) -> Result<(), RegionError> {
    let mut peers = shard.peers.borrow_mut();
    check_merge_source(shard, &peers, region, epoch, target)?;
    if let Some(peer) = peers.get_mut(&region) {
        // Only reads that have already started may finish.
        peer.merging.preparing = true;
        peer.lease.revoke();
    }
    Ok(())
}

/// Waits until all proposals are applied and every follower has the whole log. Returns the encoded PrepareMerge.
async fn drain(
    shard: &Shard,
    region: RegionId,
    epoch: &metapb::RegionEpoch,
    target: &metapb::Region,
) -> Result<bytes::Bytes, RegionError> {
    let started = executor::now();
    loop {
        {
            let peer = &*shard.peers.find(region)?;
            if !peer.is_leader() || !peer.role.readable || peer.phase != Phase::Serving {
                return Err(RegionError::NotLeader { region, leader: peer.leader_peer() });
            }
            // A drained proposal may have been a conf change or a split.
            if epoch_of(&peer.meta.region) != *epoch {
                return Err(epoch_not_match(&peer.meta, vec![(*peer.meta.region).clone()]));
            }
            let last = peer.raft.last_index();
            let is_drained = peer.proposals.waiting.is_empty() && peer.meta.applied_index == last;
            // A fence is never committed, so its followers may lag.
            if is_drained && (target.id == region.0 || followers_have(shard, peer, last)) {
                let request = raft_cmdpb::AdminRequest {
                    cmd_type: AdminCmdType::PrepareMerge as i32,
                    prepare_merge: Some(raft_cmdpb::PrepareMergeRequest {
                        min_index: last + 1,
                        target: Some(target.clone()),
                    }),
                    ..Default::default()
                };
                return Ok(command::encode_admin(&header(peer), request));
            }
            if executor::now().since(started) > DRAIN_TIMEOUT + 2 * peer.replication.round_trip {
                return Err(follower_lagging());
            }
        }
        executor::sleep(POLL_INTERVAL).await;
    }
}

/// Runs on each tick, and periodically schedules a check of a source's prepared merge.
pub(crate) fn tick_merge(shard: &Shard, region: RegionId, peer: &mut PeerState) {
    if peer.meta.merge.is_none() || peer.phase != Phase::Serving {
        return;
    }
    peer.merging.prepared_at.get_or_insert_with(executor::now);
    peer.merging.ticks += 1;
    if peer.merging.ticks >= CHECK_TICKS || peer.raft.is_sole_voter() {
        peer.merging.ticks = 0;
        shard.inbox.push(MergeInput::Check(region));
    }
}

/// Checks a prepared merge, and takes the next step if this node is responsible for it.
pub(crate) fn check_merge(shard: &Rc<Shard>, region: RegionId, ready: &mut ReadyBatch) {
    let mut peers = shard.peers.borrow_mut();
    let Some(source) = peers.get(&region).filter(|peer| peer.phase == Phase::Serving) else { return };
    let Some(state) = source.meta.merge.clone().filter(|_| !source.merging.proposed) else { return };
    let expected = state.target.clone().unwrap_or_default();
    let target_id = RegionId(expected.id);
    let is_leader = source.is_leader() && source.role.readable;
    // Send this even if they are co-located: it keeps the balancer from separating them during the merge.
    shard.ctx.emit(ShardEvent::Colocate { source: region, target: target_id, version: epoch_of(&expected).version });
    let Some(target) = peers.get(&target_id) else {
        if is_leader {
            // Without a peer of the target, this node cannot decide on a rollback.
            count_undecided_check(shard, region, peers, ready);
        }
        return;
    };
    if epoch_of(&target.meta.region) == epoch_of(&expected) {
        let is_stuck = is_stuck(shard, source);
        let target = peers.get_mut(&target_id).expect("the target was found above");
        if request_fence(shard, target, is_stuck) && target.is_leader() {
            return;
        }
        let [source, target] = [region, target_id].map(|id| peers.get(&id).expect("both were found above"));
        let can_propose = target.is_leader() && target.role.readable && target.phase == Phase::Serving;
        if can_propose && target.merging.parked.is_empty() && !target.is_merging() {
            let request = raft_cmdpb::AdminRequest {
                cmd_type: AdminCmdType::CommitMerge as i32,
                commit_merge: Some(raft_cmdpb::CommitMergeRequest {
                    source: Some((*source.meta.region).clone()),
                    commit: state.commit,
                    ..Default::default()
                }),
                ..Default::default()
            };
            let data = command::encode_admin(&header(target), request);
            peers.get_mut(&region).expect("the source was found above").merging.proposed = true;
            propose_merge_step(shard, region, target_id, data);
        } else if is_leader && !target.is_leader() {
            // Request the target's leadership, so that this node can propose CommitMerge. On the node of the target's
            // current leader, the source's peer may lag, and a merge source sends no snapshots.
            if (source.merging.checks + 1).is_multiple_of(CHECKS_BEFORE_RECLAIM) {
                peers.get_mut(&target_id).expect("the target was found above").role.reclaim_ticks = 1;
                if shard.ctx.config.is_injected(InjectedBug::MergeWaitsForCorruptSource) {
                    peers.get_mut(&region).expect("the source was found above").merging.checks = 0;
                    return peers.skip_wakeups();
                }
            }
            // This node may be cut off from the target's leader, which then gets neither the request nor PrepareMerge.
            count_undecided_check(shard, region, peers, ready);
        }
    } else if is_leader && must_roll_back(&target.meta, &state) {
        propose_rollback(shard, region, peers.get_mut(&region).expect("the source was found above"), &state);
    } else if is_leader {
        count_undecided_check(shard, region, peers, ready);
    }
}

/// Counts a check that could neither commit nor roll back the merge. Periodically transfers the source's leadership, so
/// that another node can decide.
fn count_undecided_check(shard: &Rc<Shard>, region: RegionId, mut peers: PeersMut<'_>, ready: &mut ReadyBatch) {
    let source = peers.get_mut(&region).expect("the caller found the source");
    source.merging.checks += 1;
    if source.merging.checks >= CHECKS_BEFORE_TRANSFER
        && let Some(transferee) = next_voter(source)
    {
        source.merging.checks = 0;
        drop(peers);
        step_transfer(shard, region, transferee, ready);
    }
}

/// Returns the next voter by id that can take over from `leader`, so that repeated transfers reach every voter.
fn next_voter(leader: &PeerState) -> Option<PeerId> {
    let voters = leader.raft.followers().into_iter().map(|(id, _)| id).filter(|id| leader.raft.can_transfer_to(*id));
    voters.min_by_key(|id| id.0.wrapping_sub(leader.meta.peer.id))
}

/// Rolls back the prepared merge of `region`. The caller has proof that `target` will never absorb it.
pub fn rollback_merge(shard: &Rc<Shard>, region: RegionId, target: RegionId) {
    let mut peers = shard.peers.borrow_mut();
    let Some(source) = peers.get_mut(&region).filter(|peer| peer.phase == Phase::Serving) else { return };
    let Some(state) = source.meta.merge.clone().filter(|_| !source.merging.proposed) else { return };
    let is_target = state.target.as_ref().is_some_and(|named| named.id == target.0);
    if is_target && source.is_leader() && source.role.readable {
        propose_rollback(shard, region, source, &state);
    }
}

fn propose_rollback(shard: &Rc<Shard>, region: RegionId, source: &mut PeerState, state: &MergeState) {
    let request = raft_cmdpb::AdminRequest {
        cmd_type: AdminCmdType::RollbackMerge as i32,
        rollback_merge: Some(raft_cmdpb::RollbackMergeRequest { commit: state.commit }),
        ..Default::default()
    };
    source.merging.proposed = true;
    propose_merge_step(shard, region, region, command::encode_admin(&header(source), request));
}

/// Proposes a merge step to region `to`, and allows the next check of source `region` once it has finished.
fn propose_merge_step(shard: &Rc<Shard>, region: RegionId, to: RegionId, data: bytes::Bytes) {
    let proposed = shard.propose(to, Proposal::Admin(data));
    let shard = shard.clone();
    executor::spawn_local(Class::Raft, async move {
        if let Err(error) = proposed.await {
            tracing::debug!(%region, %to, %error, "a merge proposal was refused");
        }
        shard.inbox.push(MergeInput::StepFinished(region));
    });
}

/// Allows the next check of source `region`, whose CommitMerge or RollbackMerge proposal has finished.
pub(crate) fn step_merge_proposal_done(shard: &Shard, region: RegionId) {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
        peer.merging.proposed = false;
    }
}
