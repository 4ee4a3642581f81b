//! Region merge: the target region takes over the range of its neighbour, the source, which is destroyed.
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
//! Both peers are then in one engine, so no data is copied: one record destroys the source and widens the target. The
//! record discards the source's log, and the preceding flush ensures that no replay needs it.
//!
//! PrepareMerge names the target's epoch, and CommitMerge is valid only in that epoch. If the target changes first, the
//! source's leader proposes RollbackMerge. The proof must come from the target's peer on the same node, which must have
//! applied its log without a gap since that epoch, because a snapshot could hide the merge. The tombstone of a target
//! that was itself merged away is proof too: its own merge waited for every source that it absorbed.

use std::cell::RefMut;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{Instant, PeerId, RegionId};
use executor::Class;
use proto::raft_cmdpb::{self, AdminCmdType};
use proto::raft_serverpb::MergeState;
use proto::{metapb, raft_serverpb};
use raftstore::command::{self, Command};
use raftstore::epoch::{CommandKind, epoch_of};
use raftstore::eraftpb::Entry;
use raftstore::{Committed, Input as RaftInput};

use super::apply::{check_header, epoch_not_match, is_split_or_merge};
use super::directory::{Merged, Tombstone};
use super::error::RegionError;
use super::flush::AfterFlush;
use super::lifecycle::{lifecycle_record, put_event};
use super::meta::PeerMeta;
use super::peer::{LIVENESS_WINDOW, PeerState, Phase};
use super::planted::InjectedBug;
use super::proposal::Proposal;
use super::records::MergeRecord;
use super::shard::{Input, Shard, add, header};
use super::turn::{RaftLoop, ShardFailure, log_failed};
use engine::EncodedBatch;
use raftlog::{LifecycleKind, LogEffect, RaftLog};

/// How long the source's leader keeps serving and waits for its followers before it abandons the merge.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Entries that a follower may lag and still count as caught up.
const CATCH_UP_LAG_MAX: u64 = 64;
/// How long the leader refuses requests until all followers have the whole log. client-rust retries for about 1.5 s.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Ticks between two checks of a prepared merge.
const CHECK_TICKS: u32 = 5;
/// Minimum interval between two snapshot requests.
const SNAPSHOT_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Checks after which a source leader that cannot decide on a rollback transfers its leadership.
const CHECKS_BEFORE_TRANSFER: u32 = 20;
/// Checks after which a source leader requests the target's leadership. The source's keys are unavailable meanwhile.
const CHECKS_BEFORE_RECLAIM: u32 = 3;

/// A peer's in-memory merge state.
#[derive(Default)]
pub(crate) struct MergeProgress {
    /// This leader is about to propose PrepareMerge and refuses requests.
    pub(crate) preparing: bool,
    /// This node has a CommitMerge or RollbackMerge for this source in flight.
    proposed: bool,
    /// Ticks since the last check, and checks that made no progress.
    ticks: u32,
    checks: u32,
    /// While this target waits for its source: the CommitMerge entry and the committed entries after it.
    pub(crate) parked: Vec<Committed>,
    /// This target's source was destroyed on this node. Only a snapshot can advance it, and its group may be gone.
    pub(crate) is_stranded: bool,
    /// The earliest time for the next snapshot request.
    next_snapshot_request: Instant,
    /// The flush that precedes the merge record is pending.
    pub(crate) committing: bool,
}

impl PeerState {
    /// Returns whether this peer is the source of a merge and refuses requests.
    pub(crate) fn is_merging(&self) -> bool {
        self.merging.preparing || self.meta.merge.is_some()
    }

    /// Returns whether every follower has the log up to `index` and was active recently. A follower that has lost its
    /// log stays silent, and Raft's progress does not show the loss.
    fn followers_have(&self, index: u64) -> bool {
        let now = executor::now();
        let keeps_up =
            |(id, matched): &(PeerId, u64)| *matched >= index && self.contacts.seen_within(id.0, now, LIVENESS_WINDOW);
        self.raft.followers().iter().all(keeps_up)
    }
}

fn follower_lagging() -> RegionError {
    RegionError::ServerIsBusy { reason: "a follower is behind".into(), backoff_ms: 1000 }
}

/// Returns the request if `entry` is a CommitMerge that is still valid for `meta`'s region.
///
/// # Panics
/// As [`super::apply::apply_entry`].
pub(crate) fn committed_merge(meta: &PeerMeta, entry: &Entry) -> Option<raft_cmdpb::CommitMergeRequest> {
    // This runs for every entry, so avoid decoding writes.
    if !is_split_or_merge(entry) {
        return None;
    }
    let command = Command::decode(entry).expect("a committed entry must be a valid command");
    let Command::Admin(admin) = command else { return None };
    let kind = CommandKind::Admin(admin.request.cmd_type());
    let merge = admin.request.commit_merge.filter(|_| kind == CommandKind::Admin(AdminCmdType::CommitMerge))?;
    let is_valid = check_header(meta, &admin.header, kind).is_ok() && meta.merge.is_none();
    (is_valid && merged_region(meta, &merge).is_some()).then_some(merge)
}

/// Returns the region that results from merging into `meta`'s region.
fn merged_region(meta: &PeerMeta, merge: &raft_cmdpb::CommitMergeRequest) -> Option<metapb::Region> {
    raftstore::merge::commit(merge.source.as_ref()?, &meta.region).ok()
}

/// Stores the result of PrepareMerge or RollbackMerge in `meta` and `batch`.
pub(crate) fn apply_merge_state(
    meta: &mut PeerMeta,
    region: metapb::Region,
    merge: Option<MergeState>,
    batch: &mut EncodedBatch,
) {
    meta.region = std::sync::Arc::new(region);
    meta.merge = merge;
    meta.put_all(batch);
}

/// Widens `target` and writes the tombstone of `source`. No data changes. `source` is `None` if recovery redoes a merge
/// whose source is already gone.
///
/// # Errors
/// If the source has not applied all entries before PrepareMerge.
pub(crate) fn apply_merge(
    target: &mut PeerMeta,
    source: Option<&PeerMeta>,
    record: &MergeRecord,
    batch: &mut EncodedBatch,
) -> Result<(), String> {
    if let Some(source) = source {
        if source.applied_index + 1 < record.commit {
            return Err(format!("merge source {} has unapplied entries", source.region.id));
        }
        target.approximate_bytes += source.approximate_bytes;
        target.approximate_keys += source.approximate_keys;
        target.stats.merge(&source.stats);
        source.mark_merged(&target.region, record.commit, batch);
    }
    target.region = std::sync::Arc::new(record.region.clone().unwrap_or_default());
    target.apply_hash.add_merge(record.index, &target.region);
    target.applied_index = record.index;
    target.applied_term = record.term;
    target.put_all(batch);
    Ok(())
}

/// Returns whether the target's local peer proves that no CommitMerge for `state` was or will be applied.
fn must_roll_back(target: &PeerMeta, state: &MergeState) -> bool {
    let expected = state.target.as_ref().map(epoch_of).unwrap_or_default();
    let (version, conf_ver) = (target.version(), target.conf_ver());
    let has_changed = version > expected.version || conf_ver > expected.conf_ver;
    // An unchanged version rules out a merge. Otherwise the peer must have applied every entry since that version.
    has_changed && (version == expected.version || target.began_version <= expected.version)
}

fn same_voters(one: &metapb::Region, other: &metapb::Region) -> bool {
    let is_voter = |peer: &metapb::Peer| peer.role() == metapb::PeerRole::Voter;
    let has = |store: u64| other.peers.iter().any(|peer| peer.store_id == store && is_voter(peer));
    one.peers.len() == other.peers.len() && one.peers.iter().all(|peer| is_voter(peer) && has(peer.store_id))
}

impl Shard {
    /// Starts merging a region led by this shard into `target`. On return the source is frozen, and the merge is later
    /// committed or rolled back in the background.
    ///
    /// # Errors
    /// [`RegionError::EpochNotMatch`] if `epoch` is stale; [`RegionError::StaleCommand`] if the regions cannot merge or
    /// merges are disabled; [`RegionError::ServerIsBusy`] if a follower lags; otherwise the same as for a write.
    pub async fn prepare_merge(
        &self,
        region: RegionId,
        epoch: &metapb::RegionEpoch,
        target: metapb::Region,
    ) -> Result<(), RegionError> {
        if !self.config.merges {
            return Err(RegionError::StaleCommand);
        }
        self.wait_for_followers(region, epoch, &target).await?;
        self.persist_locks(region).await?;
        self.start_preparing_merge(region, epoch, &target)?;
        let outcome = match self.drain(region, epoch, &target).await {
            Ok(data) => match self.propose(region, Proposal::Admin(data)).await {
                Ok(result) => result.map(drop),
                Err(_) => Err(RegionError::Undetermined),
            },
            Err(error) => Err(error),
        };
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.merging.preparing = false;
        }
        outcome
    }

    fn followers_have(&self, peer: &PeerState, index: u64) -> bool {
        peer.followers_have(index) || self.config.is_injected(InjectedBug::MergeWithoutCatchUp)
    }

    /// Waits until no follower lags far behind.
    async fn wait_for_followers(
        &self,
        region: RegionId,
        epoch: &metapb::RegionEpoch,
        target: &metapb::Region,
    ) -> Result<(), RegionError> {
        let started = executor::now();
        loop {
            {
                let peers = self.peers.borrow();
                let peer = self.check_merge_source(&peers, region, epoch, target)?;
                if self.followers_have(peer, peer.raft.last_index().saturating_sub(CATCH_UP_LAG_MAX)) {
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
        &self,
        peers: &'a BTreeMap<RegionId, PeerState>,
        region: RegionId,
        epoch: &metapb::RegionEpoch,
        target: &metapb::Region,
    ) -> Result<&'a PeerState, RegionError> {
        let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
        if !peer.can_serve() || peer.phase != Phase::Serving {
            return Err(RegionError::NotLeader { region, leader: peer.leader_peer() });
        }
        self.check_writable(peer)?;
        if epoch_of(&peer.meta.region) != *epoch {
            return Err(epoch_not_match(&peer.meta, vec![(*peer.meta.region).clone()]));
        }
        let source = raftstore::merge::prepare(&peer.meta.region);
        let is_valid = same_voters(&source, target) && raftstore::merge::commit(&source, target).is_ok();
        if !is_valid || target.is_in_flashback {
            return Err(RegionError::StaleCommand);
        }
        Ok(peer)
    }

    fn start_preparing_merge(
        &self,
        region: RegionId,
        epoch: &metapb::RegionEpoch,
        target: &metapb::Region,
    ) -> Result<(), RegionError> {
        let mut peers = self.peers.borrow_mut();
        self.check_merge_source(&peers, region, epoch, target)?;
        if let Some(peer) = peers.get_mut(&region) {
            // Only reads that have already started may finish.
            peer.merging.preparing = true;
            peer.lease.revoke();
        }
        Ok(())
    }

    /// Waits until all proposals are applied and every follower has the whole log. Returns the encoded PrepareMerge.
    async fn drain(
        &self,
        region: RegionId,
        epoch: &metapb::RegionEpoch,
        target: &metapb::Region,
    ) -> Result<bytes::Bytes, RegionError> {
        let started = executor::now();
        loop {
            {
                let peers = self.peers.borrow();
                let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
                if !peer.is_leader() || !peer.readable || peer.phase != Phase::Serving {
                    return Err(RegionError::NotLeader { region, leader: peer.leader_peer() });
                }
                // A drained proposal may have been a conf change or a split.
                if epoch_of(&peer.meta.region) != *epoch {
                    return Err(epoch_not_match(&peer.meta, vec![(*peer.meta.region).clone()]));
                }
                let last = peer.raft.last_index();
                let is_drained = peer.waiting.is_empty() && peer.meta.applied_index == last;
                if is_drained && self.followers_have(peer, last) {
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
            }
            if executor::now().since(started) > DRAIN_TIMEOUT {
                return Err(follower_lagging());
            }
            executor::sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs on each tick, and periodically schedules a check of a source's prepared merge.
    pub(crate) fn tick_merge(&self, region: RegionId, peer: &mut PeerState) {
        if peer.meta.merge.is_none() || peer.phase != Phase::Serving {
            return;
        }
        peer.merging.ticks += 1;
        if peer.merging.ticks >= CHECK_TICKS || peer.raft.is_sole_voter() {
            peer.merging.ticks = 0;
            self.push(Input::CheckMerge(region));
        }
    }

    /// Checks a prepared merge, and takes the next step if that falls to this node.
    pub(crate) fn check_merge(self: &Rc<Self>, region: RegionId, turn: &mut RaftLoop) {
        let mut peers = self.peers.borrow_mut();
        let Some(source) = peers.get(&region).filter(|peer| peer.phase == Phase::Serving) else { return };
        let Some(state) = source.meta.merge.clone().filter(|_| !source.merging.proposed) else { return };
        let expected = state.target.clone().unwrap_or_default();
        let target_id = RegionId(expected.id);
        let is_leader = source.is_leader() && source.readable;
        // Send this even if they are co-located: it keeps the balancer from separating them during the merge.
        self.outlet.colocate(region, target_id, epoch_of(&expected).version);
        let Some(target) = peers.get(&target_id) else {
            if is_leader {
                // Without a peer of the target, this node cannot decide on a rollback.
                self.count_undecided_check(region, peers, turn);
            }
            return;
        };
        if epoch_of(&target.meta.region) == epoch_of(&expected) {
            let can_propose = target.is_leader() && target.readable && target.phase == Phase::Serving;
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
                self.propose_merge_step(region, target_id, data);
            } else if is_leader && !target.is_leader() {
                // Lead the target from this node: on its leader's node the source may lag and get no more snapshots.
                let source = peers.get_mut(&region).expect("the source was found above");
                source.merging.checks += 1;
                if source.merging.checks.is_multiple_of(CHECKS_BEFORE_RECLAIM) {
                    peers.get_mut(&target_id).expect("the target was found above").reclaim_ticks = 1;
                }
            }
        } else if is_leader && must_roll_back(&target.meta, &state) {
            self.propose_rollback(region, peers.get_mut(&region).expect("the source was found above"), &state);
        } else if is_leader {
            self.count_undecided_check(region, peers, turn);
        }
    }

    /// Counts an undecided check, and periodically transfers the source's leadership so that another node can decide.
    fn count_undecided_check(
        self: &Rc<Self>,
        region: RegionId,
        mut peers: RefMut<'_, BTreeMap<RegionId, PeerState>>,
        turn: &mut RaftLoop,
    ) {
        let source = peers.get_mut(&region).expect("the caller found the source");
        source.merging.checks += 1;
        if source.merging.checks.is_multiple_of(CHECKS_BEFORE_TRANSFER)
            && let Some(transferee) = source.transferee()
        {
            drop(peers);
            self.step_transfer(region, transferee, turn);
        }
    }

    /// Rolls back the prepared merge of `region`, because `target` was merged away without it.
    pub fn rollback_merge(self: &Rc<Self>, region: RegionId, target: RegionId) {
        let mut peers = self.peers.borrow_mut();
        let Some(source) = peers.get_mut(&region).filter(|peer| peer.phase == Phase::Serving) else { return };
        let Some(state) = source.meta.merge.clone().filter(|_| !source.merging.proposed) else { return };
        let is_target = state.target.as_ref().is_some_and(|named| named.id == target.0);
        if is_target && source.is_leader() && source.readable {
            self.propose_rollback(region, source, &state);
        }
    }

    fn propose_rollback(self: &Rc<Self>, region: RegionId, source: &mut PeerState, state: &MergeState) {
        let request = raft_cmdpb::AdminRequest {
            cmd_type: AdminCmdType::RollbackMerge as i32,
            rollback_merge: Some(raft_cmdpb::RollbackMergeRequest { commit: state.commit }),
            ..Default::default()
        };
        source.merging.proposed = true;
        self.propose_merge_step(region, region, command::encode_admin(&header(source), request));
    }

    /// Proposes a merge step to region `to`, and allows the next check of source `region` once it has finished.
    fn propose_merge_step(self: &Rc<Self>, region: RegionId, to: RegionId, data: bytes::Bytes) {
        let receiver = self.propose(to, Proposal::Admin(data));
        let shard = self.clone();
        executor::spawn_local(Class::Raft, async move {
            if let Ok(Err(error)) = receiver.await {
                tracing::debug!(%region, %to, %error, "a merge proposal was refused");
            }
            shard.push(Input::MergeStepFinished(region));
        });
    }

    pub(crate) fn step_merge_proposal_done(&self, region: RegionId) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.merging.proposed = false;
        }
    }

    /// For each paused target whose source has caught up, stops the source and queues the merge for the next flush.
    pub(crate) fn advance_merges(&self, turn: &mut RaftLoop) {
        if turn.defers_events() {
            // The sources' entries may be deferred.
            return;
        }
        for target in std::mem::take(&mut turn.merging) {
            let waits = |peer: &PeerState| !peer.merging.parked.is_empty() && !peer.merging.committing;
            if !self.peers.borrow().get(&target).is_some_and(waits) {
                continue;
            }
            let Some(merge) = self.waiting_merge(target) else {
                // The target is migrating, and the migration may still be cancelled.
                turn.merging_later.insert(target);
                continue;
            };
            let source = RegionId(merge.source.as_ref().map_or(0, |source| source.id));
            if self.stop_source(source, target, merge.commit, turn) {
                if let Some(peer) = self.peers.borrow_mut().get_mut(&target) {
                    peer.merging.committing = true;
                }
                turn.after_flush.push(AfterFlush::Merge { target });
            } else {
                tracing::debug!(%target, %source, commit = merge.commit, "merge target is waiting for its source");
                turn.merging_later.insert(target);
            }
        }
    }

    /// Handles the destruction of `peer`, the local peer of the source that `target` waits for. Only a snapshot can
    /// take the target past the merge, so a follower requests one and a leader transfers its leadership.
    pub fn merge_source_destroyed(&self, target: RegionId, source: RegionId, peer: PeerId) {
        let Some(merge) = self.waiting_merge(target) else { return };
        let own = merge.source.iter().flat_map(|source| &source.peers).find(|peer| peer.store_id == self.store.0);
        let is_source = merge.source.as_ref().is_some_and(|region| region.id == source.0);
        let now = executor::now();
        let mut peers = self.peers.borrow_mut();
        let Some(state) = peers.get_mut(&target) else { return };
        if !is_source || own.is_none_or(|own| own.id > peer.0) || state.merging.next_snapshot_request > now {
            return;
        }
        state.merging.is_stranded = true;
        state.merging.next_snapshot_request = now + SNAPSHOT_REQUEST_INTERVAL;
        if !state.is_leader() {
            if let Some((leader, message)) = state.snapshot_request() {
                self.outlet.send_raft(leader, message);
            }
        } else if let Some(transferee) = state.transferee() {
            self.push(Input::TransferLeader { region: target, to: transferee });
        }
    }

    /// Returns the merge that `target` waits for, unless its flush is pending.
    fn waiting_merge(&self, target: RegionId) -> Option<raft_cmdpb::CommitMergeRequest> {
        let peers = self.peers.borrow();
        let peer = peers.get(&target).filter(|peer| peer.phase == Phase::Serving && !peer.merging.committing)?;
        committed_merge(&peer.meta, &peer.merging.parked.first()?.entry)
    }

    /// Stops the source if it is serving on this shard and has applied all entries before PrepareMerge at `commit`.
    /// Otherwise tells a lagging source that those entries are committed, because its group may be gone.
    fn stop_source(&self, source: RegionId, target: RegionId, commit: u64, turn: &mut RaftLoop) -> bool {
        let mut peers = self.peers.borrow_mut();
        let Some(peer) = peers.get_mut(&source) else {
            self.outlet.colocate(source, target, 0);
            return false;
        };
        if peer.phase != Phase::Serving || peer.merging.committing || !peer.merging.parked.is_empty() {
            return false;
        }
        if peer.meta.applied_index + 1 < commit {
            peer.raft.handle(RaftInput::KnownCommitted { index: commit - 1 });
            turn.dirty.insert(source);
            // Schedule a turn that applies the entries.
            self.push(Input::CheckMerge(source));
            return false;
        }
        peer.phase = Phase::Stopped;
        peer.refuse_writes(&RegionError::Merging(source));
        peer.fail_waiters(&RegionError::Undetermined);
        true
    }

    /// Logs the merge record and writes its effects, once the source and target are flushed.
    pub(crate) async fn merge_flushed(
        &self,
        target: RegionId,
        turn: &mut RaftLoop,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        let (entry, merge, mut meta) = {
            let peers = self.peers.borrow();
            let peer = peers.get(&target).expect("a target is not removed while it commits a merge");
            let entry = peer.merging.parked[0].entry.clone();
            let merge = committed_merge(&peer.meta, &entry).expect("the entry was validated before it was parked");
            (entry, merge, peer.meta.clone())
        };
        let source = RegionId(merge.source.as_ref().map_or(0, |source| source.id));
        let source_meta = self.peers.borrow().get(&source).map(|peer| peer.meta.clone());
        let source_meta = source_meta.expect("a stopped source exists until the merge is committed");
        let event = self.next_event();
        let record = MergeRecord {
            index: entry.index,
            term: entry.term,
            source: source.0,
            source_peer: source_meta.peer.id,
            region: merged_region(&meta, &merge),
            commit: merge.commit,
        };
        let before = meta.region.clone();
        let mut batch = self.engine.batch();
        apply_merge(&mut meta, Some(&source_meta), &record, &mut batch).map_err(ShardFailure::Log)?;
        put_event(&mut batch, event);
        let ends = vec![LogEffect::End { region: source, peer: source_meta.peer_id() }];
        log.append(lifecycle_record(event, LifecycleKind::CommitMerge, &meta, ends, &record)).map_err(log_failed)?;
        self.commit(log).await?;
        self.write_engine(batch).await?;
        let merged = Some(merged_away(source_meta.began_version, &before));
        let tombstone = Tombstone { peer: source_meta.peer_id(), merged };
        self.tombstones.borrow_mut().insert(source, tombstone.clone());
        self.finish_merge(target, source, meta, turn);
        self.outlet.peer_destroyed(self.id, source, tombstone);
        add(&self.metrics.merges_total, 1);
        Ok(())
    }

    /// Removes the source's peer, and resumes the target with the entries committed after the merge.
    fn finish_merge(&self, target: RegionId, source: RegionId, meta: PeerMeta, turn: &mut RaftLoop) {
        let mut peers = self.peers.borrow_mut();
        let mut repair_generation = 0;
        if let Some(mut removed) = peers.remove(&source) {
            repair_generation = removed.repair.rewritten;
            removed.fail_waiters(&RegionError::RegionNotFound(source));
        }
        let Some(peer) = peers.get_mut(&target) else { return };
        peer.meta = meta;
        peer.repair.rewritten = peer.repair.rewritten.min(repair_generation);
        self.maintenance.wake();
        // A running pre-copy lacks the source's range.
        peer.delta = None;
        peer.merging.committing = false;
        peer.raft.set_region((*peer.meta.region).clone());
        peer.raft.handle(RaftInput::Applied { index: peer.meta.applied_index });
        let mut parked = std::mem::take(&mut peer.merging.parked);
        let waiter = parked.remove(0).proposal.and_then(|id| peer.waiting.remove(&id));
        if let Some(waiter) = waiter {
            waiter.respond(Ok(Default::default()));
        }
        if !parked.is_empty() {
            turn.committed.push((target, parked));
        }
        turn.dirty.insert(target);
        self.finish_reads(target, peer, turn);
        let region = (*peer.meta.region).clone();
        let (index, is_leader) = (peer.meta.applied_index, peer.is_leader());
        tracing::info!(region = %target, %source, index, is_leader, "regions merged");
        self.outlet.range_changed(self.id, region, peer.meta.approximate_bytes);
        if peer.is_leader() {
            self.outlet.report(peer.report(self.id, self.reported_bytes(peer)));
        }
    }
}

/// Builds a tombstone's record of a merge. `target` is the region before the merge.
pub(crate) fn merged_away(initial_version: u64, target: &metapb::Region) -> Arc<Merged> {
    Arc::new(Merged { initial_version, target: target.clone() })
}

/// Returns the peer state to store in the `raft` CF.
pub(crate) fn local_state(meta: &PeerMeta) -> raft_serverpb::PeerState {
    match meta.merge {
        Some(_) => raft_serverpb::PeerState::Merging,
        None => raft_serverpb::PeerState::Normal,
    }
}
