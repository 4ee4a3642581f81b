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
use super::lifecycle::{lifecycle, put_event};
use super::meta::PeerMeta;
use super::peer::{HEARD_LATELY, PeerState, Phase};
use super::planted::PlantedFault;
use super::proposal::Body;
use super::records::MergeRecord;
use super::shard::{Input, Shard, add, header};
use super::turn::{ShardFailure, Turn, log_failed};
use engine::EncodedBatch;
use raftlog::{LifecycleKind, LogEffect, RaftLog};

/// How long the source's leader keeps serving and waits for its followers before it abandons the merge.
//RENAME CATCH_UP_LIMIT CATCH_UP_TIMEOUT
const CATCH_UP_LIMIT: Duration = Duration::from_secs(2);
/// Entries that a follower may lag and still count as caught up.
//RENAME NEAR CATCH_UP_LAG_MAX
const NEAR: u64 = 64;
/// How long the leader refuses requests until all followers have the whole log. client-rust retries for about 1.5 s.
//RENAME DRAIN_LIMIT DRAIN_TIMEOUT
const DRAIN_LIMIT: Duration = Duration::from_millis(300);
//RENAME DRAIN_PAUSE POLL_INTERVAL
const DRAIN_PAUSE: Duration = Duration::from_millis(5);
/// Ticks between two checks of a prepared merge.
//RENAME LOOK_TICKS CHECK_TICKS
const LOOK_TICKS: u32 = 5;
/// Minimum interval between two snapshot requests.
//RENAME SNAPSHOT_PAUSE SNAPSHOT_REQUEST_INTERVAL
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);
/// Checks after which a source leader that cannot decide on a rollback transfers its leadership.
//RENAME LOOKS_BEFORE_TRANSFER CHECKS_BEFORE_TRANSFER
const LOOKS_BEFORE_TRANSFER: u32 = 20;
/// Checks after which a source leader requests the target's leadership. The source's keys are unavailable meanwhile.
//RENAME LOOKS_BEFORE_RECLAIM CHECKS_BEFORE_RECLAIM
const LOOKS_BEFORE_RECLAIM: u32 = 3;

/// A peer's in-memory merge state.
#[derive(Default)]
//RENAME Merging MergeProgress
pub(crate) struct Merging {
    /// This leader is about to propose PrepareMerge and refuses requests.
    pub(crate) preparing: bool,
    /// This node has a CommitMerge or RollbackMerge for this source in flight.
    proposed: bool,
    /// Ticks since the last check, and checks that made no progress.
    ticks: u32,
    //RENAME looks checks
    looks: u32,
    /// While this target waits for its source: the CommitMerge entry and the committed entries after it.
    pub(crate) parked: Vec<Committed>,
    /// This target's source was destroyed on this node. Only a snapshot can advance it, and its group may be gone.
    pub(crate) is_stranded: bool,
    /// The earliest time for the next snapshot request.
    //RENAME asked_again next_snapshot_request
    asked_again: Instant,
    /// The flush that precedes the merge record is pending.
    //RENAME absorbing committing
    pub(crate) absorbing: bool,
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
            |(id, matched): &(PeerId, u64)| *matched >= index && self.contacts.heard_within(id.0, now, HEARD_LATELY);
        self.raft.followers().iter().all(keeps_up)
    }
}

//RENAME behind follower_lagging
fn behind() -> RegionError {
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
    (is_valid && merged(meta, &merge).is_some()).then_some(merge)
}

/// Returns the region that results from merging into `meta`'s region.
//RENAME merged merged_region
fn merged(meta: &PeerMeta, merge: &raft_cmdpb::CommitMergeRequest) -> Option<metapb::Region> {
    raftstore::merge::commit(merge.source.as_ref()?, &meta.region).ok()
}

/// Stores the result of PrepareMerge or RollbackMerge in `meta` and `batch`.
//RENAME apply_state_of_merge apply_merge_state
pub(crate) fn apply_state_of_merge(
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
        source.retire(&target.region, record.commit, batch);
    }
    target.region = std::sync::Arc::new(record.region.clone().unwrap_or_default());
    target.chain.link_merge(record.index, &target.region);
    target.applied_index = record.index;
    target.applied_term = record.term;
    target.put_all(batch);
    Ok(())
}

/// Returns whether the target's local peer proves that no CommitMerge for `state` was or will be applied.
//RENAME is_void must_roll_back
fn is_void(target: &PeerMeta, state: &MergeState) -> bool {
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
        self.catch_up(region, epoch, &target).await?;
        self.store_locks(region).await?;
        self.begin_to_prepare(region, epoch, &target)?;
        let outcome = match self.drain(region, epoch, &target).await {
            Ok(data) => match self.propose(region, Body::Admin(data)).await {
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
        peer.followers_have(index) || self.config.is_planted(PlantedFault::MergeWithoutCatchUp)
    }

    /// Waits until no follower lags far behind.
    //RENAME catch_up wait_for_followers
    async fn catch_up(
        &self,
        region: RegionId,
        epoch: &metapb::RegionEpoch,
        target: &metapb::Region,
    ) -> Result<(), RegionError> {
        let started = executor::now();
        loop {
            {
                let peers = self.peers.borrow();
                let peer = self.check_to_prepare(&peers, region, epoch, target)?;
                if self.followers_have(peer, peer.raft.last_index().saturating_sub(NEAR)) {
                    return Ok(());
                }
            }
            if executor::now().since(started) > CATCH_UP_LIMIT {
                return Err(behind());
            }
            executor::sleep(DRAIN_PAUSE).await;
        }
    }

    /// Returns the source's peer if it can be merged into `target`.
    //RENAME check_to_prepare check_merge_source
    fn check_to_prepare<'a>(
        &self,
        peers: &'a BTreeMap<RegionId, PeerState>,
        region: RegionId,
        epoch: &metapb::RegionEpoch,
        target: &metapb::Region,
    ) -> Result<&'a PeerState, RegionError> {
        let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
        if !peer.serves() || peer.phase != Phase::Serving {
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

    //RENAME begin_to_prepare start_preparing_merge
    fn begin_to_prepare(
        &self,
        region: RegionId,
        epoch: &metapb::RegionEpoch,
        target: &metapb::Region,
    ) -> Result<(), RegionError> {
        let mut peers = self.peers.borrow_mut();
        self.check_to_prepare(&peers, region, epoch, target)?;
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
                if !peer.leads() || !peer.readable || peer.phase != Phase::Serving {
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
            if executor::now().since(started) > DRAIN_LIMIT {
                return Err(behind());
            }
            executor::sleep(DRAIN_PAUSE).await;
        }
    }

    /// Runs on each tick, and periodically schedules a check of a source's prepared merge.
    pub(crate) fn tick_merge(&self, region: RegionId, peer: &mut PeerState) {
        if peer.meta.merge.is_none() || peer.phase != Phase::Serving {
            return;
        }
        peer.merging.ticks += 1;
        if peer.merging.ticks >= LOOK_TICKS || peer.raft.is_sole_voter() {
            peer.merging.ticks = 0;
            self.push(Input::LookAtMerge(region));
        }
    }

    /// Checks a prepared merge, and takes the next step if that falls to this node.
    //RENAME look_at_merge check_merge
    pub(crate) fn look_at_merge(self: &Rc<Self>, region: RegionId, turn: &mut Turn) {
        let mut peers = self.peers.borrow_mut();
        let Some(source) = peers.get(&region).filter(|peer| peer.phase == Phase::Serving) else { return };
        let Some(state) = source.meta.merge.clone().filter(|_| !source.merging.proposed) else { return };
        let expected = state.target.clone().unwrap_or_default();
        let target_id = RegionId(expected.id);
        let is_leader = source.leads() && source.readable;
        // Send this even if they are co-located: it keeps the balancer from separating them during the merge.
        self.outlet.bring_together(region, target_id, epoch_of(&expected).version);
        let Some(target) = peers.get(&target_id) else {
            if is_leader {
                // Without a peer of the target, this node cannot decide on a rollback.
                self.let_another_look(region, peers, turn);
            }
            return;
        };
        if epoch_of(&target.meta.region) == epoch_of(&expected) {
            let can_propose = target.leads() && target.readable && target.phase == Phase::Serving;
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
                self.propose_and_look_again(region, target_id, data);
            } else if is_leader && !target.leads() {
                // Lead the target from this node: on its leader's node the source may lag and get no more snapshots.
                let source = peers.get_mut(&region).expect("the source was found above");
                source.merging.looks += 1;
                if source.merging.looks.is_multiple_of(LOOKS_BEFORE_RECLAIM) {
                    peers.get_mut(&target_id).expect("the target was found above").reclaims_in = 1;
                }
            }
        } else if is_leader && is_void(&target.meta, &state) {
            self.take_back(region, peers.get_mut(&region).expect("the source was found above"), &state);
        } else if is_leader {
            self.let_another_look(region, peers, turn);
        }
    }

    /// Counts an undecided check, and periodically transfers the source's leadership so that another node can decide.
    //RENAME let_another_look count_undecided_check
    fn let_another_look(
        self: &Rc<Self>,
        region: RegionId,
        mut peers: RefMut<'_, BTreeMap<RegionId, PeerState>>,
        turn: &mut Turn,
    ) {
        let source = peers.get_mut(&region).expect("the caller found the source");
        source.merging.looks += 1;
        if source.merging.looks.is_multiple_of(LOOKS_BEFORE_TRANSFER)
            && let Some(transferee) = source.heir()
        {
            drop(peers);
            self.step_transfer(region, transferee, turn);
        }
    }

    /// Rolls back the prepared merge of `region`, because `target` was merged away without it.
    //RENAME void_merge rollback_merge
    pub fn void_merge(self: &Rc<Self>, region: RegionId, target: RegionId) {
        let mut peers = self.peers.borrow_mut();
        let Some(source) = peers.get_mut(&region).filter(|peer| peer.phase == Phase::Serving) else { return };
        let Some(state) = source.meta.merge.clone().filter(|_| !source.merging.proposed) else { return };
        let is_target = state.target.as_ref().is_some_and(|named| named.id == target.0);
        if is_target && source.leads() && source.readable {
            self.take_back(region, source, &state);
        }
    }

    //RENAME take_back propose_rollback
    fn take_back(self: &Rc<Self>, region: RegionId, source: &mut PeerState, state: &MergeState) {
        let request = raft_cmdpb::AdminRequest {
            cmd_type: AdminCmdType::RollbackMerge as i32,
            rollback_merge: Some(raft_cmdpb::RollbackMergeRequest { commit: state.commit }),
            ..Default::default()
        };
        source.merging.proposed = true;
        self.propose_and_look_again(region, region, command::encode_admin(&header(source), request));
    }

    /// Proposes a merge step to region `to`, and allows the next check of source `region` once it has finished.
    //RENAME propose_and_look_again propose_merge_step
    fn propose_and_look_again(self: &Rc<Self>, region: RegionId, to: RegionId, data: bytes::Bytes) {
        let receiver = self.propose(to, Body::Admin(data));
        let shard = self.clone();
        executor::spawn_local(Class::Raft, async move {
            if let Ok(Err(error)) = receiver.await {
                tracing::debug!(%region, %to, %error, "a merge proposal was refused");
            }
            shard.push(Input::MergeTried(region));
        });
    }

    //RENAME merge_tried step_merge_proposal_done
    pub(crate) fn merge_tried(&self, region: RegionId) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.merging.proposed = false;
        }
    }

    /// For each paused target whose source has caught up, stops the source and queues the merge for the next flush.
    //RENAME absorb advance_merges
    pub(crate) fn absorb(&self, turn: &mut Turn) {
        if turn.holds_events() {
            // The sources' entries may be deferred.
            return;
        }
        for target in std::mem::take(&mut turn.merging) {
            let waits = |peer: &PeerState| !peer.merging.parked.is_empty() && !peer.merging.absorbing;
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
                    peer.merging.absorbing = true;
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
    //RENAME source_ended merge_source_destroyed
    pub fn source_ended(&self, target: RegionId, source: RegionId, peer: PeerId) {
        let Some(merge) = self.waiting_merge(target) else { return };
        let own = merge.source.iter().flat_map(|source| &source.peers).find(|peer| peer.store_id == self.store.0);
        let is_source = merge.source.as_ref().is_some_and(|region| region.id == source.0);
        let now = executor::now();
        let mut peers = self.peers.borrow_mut();
        let Some(state) = peers.get_mut(&target) else { return };
        if !is_source || own.is_none_or(|own| own.id > peer.0) || state.merging.asked_again > now {
            return;
        }
        state.merging.is_stranded = true;
        state.merging.asked_again = now + SNAPSHOT_PAUSE;
        if !state.leads() {
            if let Some((leader, message)) = state.snapshot_request() {
                self.outlet.send_raft(leader, message);
            }
        } else if let Some(transferee) = state.heir() {
            self.push(Input::Transfer { region: target, to: transferee });
        }
    }

    /// Returns the merge that `target` waits for, unless its flush is pending.
    fn waiting_merge(&self, target: RegionId) -> Option<raft_cmdpb::CommitMergeRequest> {
        let peers = self.peers.borrow();
        let peer = peers.get(&target).filter(|peer| peer.phase == Phase::Serving && !peer.merging.absorbing)?;
        committed_merge(&peer.meta, &peer.merging.parked.first()?.entry)
    }

    /// Stops the source if it is serving on this shard and has applied all entries before PrepareMerge at `commit`.
    /// Otherwise tells a lagging source that those entries are committed, because its group may be gone.
    fn stop_source(&self, source: RegionId, target: RegionId, commit: u64, turn: &mut Turn) -> bool {
        let mut peers = self.peers.borrow_mut();
        let Some(peer) = peers.get_mut(&source) else {
            self.outlet.bring_together(source, target, 0);
            return false;
        };
        if peer.phase != Phase::Serving || peer.merging.absorbing || !peer.merging.parked.is_empty() {
            return false;
        }
        if peer.meta.applied_index + 1 < commit {
            peer.raft.handle(RaftInput::KnownCommitted { index: commit - 1 });
            turn.dirty.insert(source);
            // Schedule a turn that applies the entries.
            self.push(Input::LookAtMerge(source));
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
        turn: &mut Turn,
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
            region: merged(&meta, &merge),
            commit: merge.commit,
        };
        let before = meta.region.clone();
        let mut batch = self.engine.batch();
        apply_merge(&mut meta, Some(&source_meta), &record, &mut batch).map_err(ShardFailure::Log)?;
        put_event(&mut batch, event);
        let ends = vec![LogEffect::End { region: source, peer: source_meta.peer_id() }];
        log.append(lifecycle(event, LifecycleKind::CommitMerge, &meta, ends, &record)).map_err(log_failed)?;
        self.commit(log).await?;
        self.write_engine(batch).await?;
        let merged = Some(merged_away(source_meta.began_version, &before));
        let tombstone = Tombstone { peer: source_meta.peer_id(), merged };
        self.tombstones.borrow_mut().insert(source, tombstone.clone());
        self.finish_merge(target, source, meta, turn);
        self.outlet.ended(self.id, source, tombstone);
        add(&self.metrics.merges_total, 1);
        Ok(())
    }

    /// Removes the source's peer, and resumes the target with the entries committed after the merge.
    fn finish_merge(&self, target: RegionId, source: RegionId, meta: PeerMeta, turn: &mut Turn) {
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
        peer.noted = None;
        peer.merging.absorbing = false;
        peer.raft.set_region((*peer.meta.region).clone());
        peer.raft.handle(RaftInput::Applied { index: peer.meta.applied_index });
        let mut parked = std::mem::take(&mut peer.merging.parked);
        let waiter = parked.remove(0).proposal.and_then(|id| peer.waiting.remove(&id));
        if let Some(waiter) = waiter {
            waiter.answer(Ok(Default::default()));
        }
        if !parked.is_empty() {
            turn.committed.push((target, parked));
        }
        turn.dirty.insert(target);
        self.finish_reads(target, peer, turn);
        let region = (*peer.meta.region).clone();
        let (index, is_leader) = (peer.meta.applied_index, peer.leads());
        tracing::info!(region = %target, %source, index, is_leader, "regions merged");
        self.outlet.reranged(self.id, region, peer.meta.approximate_bytes);
        if peer.leads() {
            self.outlet.report(peer.report(self.id, self.reported_bytes(peer)));
        }
    }
}

/// Builds a tombstone's record of a merge. `target` is the region before the merge.
pub(crate) fn merged_away(initial_version: u64, target: &metapb::Region) -> Arc<Merged> {
    Arc::new(Merged { began_version: initial_version, target: target.clone() })
}

/// Returns the peer state to store in the `raft` CF.
pub(crate) fn local_state(meta: &PeerMeta) -> raft_serverpb::PeerState {
    match meta.merge {
        Some(_) => raft_serverpb::PeerState::Merging,
        None => raft_serverpb::PeerState::Normal,
    }
}
