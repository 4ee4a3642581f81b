//! A shard's Raft loop. Each iteration, a turn, steps the inputs, writes the log once, applies and responds.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use base::{Instant, PeerId, RegionId, StoreId};
use executor::{Class, Task};
use futures_channel::oneshot;
use futures_util::FutureExt as _;
use mvcc::txn::TimeStamp;
use proto::raft_serverpb::RaftMessage;
use raftstore::eraftpb::Entry;
use raftstore::{Committed, Effect, Input as RaftInput, RejectReason};

use super::apply::{Outcome, apply_entry, apply_split, apply_unchecked, is_split_or_merge};
use super::error::RegionError;
use super::flashback::apply_flashback;
use super::flush::{AfterFlush, LOG_MAINTENANCE_INTERVAL, purge_log};
use super::ingest::Ingesting;
use super::lifecycle::{
    Departure, initial_hard_state, lifecycle_record, logged_hard_state, put_event, region_of, start_effect,
};
use super::membership::{apply_conf_change, removes_self};
use super::merge::{apply_merge_state, committed_merge};
use super::meta::PeerMeta;
use super::peer::{PeerState, Phase, Waiter, WriteResponse};
use super::planted::InjectedBug;
use super::proposal::{Proposal, Replies};
use super::records::SplitRecord;
use super::replication::Fetch;
use super::shard::{Input, Shard, add};
use engine::{EncodedBatch, WriteError, WriteMode};
use raftlog::{HardState, LifecycleKind, LogEntry, LogError, RaftLog, Record};

/// Maximum inputs per turn. Bounds the latency of the first one.
const INPUTS_PER_TURN: usize = 4096;

/// Maximum bytes of unapplied entries that a peer carries through a migration or keeps after a snapshot. A peer with
/// more applies them first. With framing they fit into one [log record](raftlog::RECORD_BYTES_MAX).
pub(crate) const TAIL_BYTES_MAX: usize = 8 << 20;

/// A fatal error of a shard.
#[derive(Debug, thiserror::Error)]
pub enum ShardFailure {
    /// The Raft log could not be written.
    #[error("raft log: {0}")]
    Log(String),
    /// The engine could not be written or flushed.
    #[error("engine: {0}")]
    Engine(String),
}

/// A frozen peer that migrates once all its proposals are applied.
struct Freezing {
    region: RegionId,
    reply: oneshot::Sender<Result<Departure, RegionError>>,
}

/// The state that the Raft loop keeps between turns. No other task accesses it.
#[derive(Default)]
pub(crate) struct RaftLoop {
    pub(crate) dirty: BTreeSet<RegionId>,
    persisted: Vec<(RegionId, u64)>,
    pub(crate) committed: Vec<(RegionId, Vec<Committed>)>,
    freezing: Vec<Freezing>,
    barriers: Vec<oneshot::Sender<()>>,
    /// Actions that wait for the next flush, and for the running one. A flush covers only writes before its start.
    pub(crate) after_flush: Vec<AfterFlush>,
    pub(super) after_running_flush: Vec<AfterFlush>,
    /// Actions whose flush has finished, but that wait for the running ingestion.
    pub(super) flushed: VecDeque<AfterFlush>,
    /// The running ingestion. It blocks lifecycle events only.
    pub(super) ingesting: Option<Box<Ingesting>>,
    /// The corrupt SSTs being dropped. This blocks lifecycle events and all applying.
    pub(super) dropping: Option<Vec<u64>>,
    /// Committed entries blocked by `ingesting` or `dropping`.
    pub(super) deferred: Vec<(RegionId, Vec<Committed>)>,
    /// Lifecycle events blocked by `ingesting` or `dropping`.
    pub(super) deferred_events: Vec<Input>,
    close_waiters: Vec<oneshot::Sender<()>>,
    pub(super) flushing: bool,
    /// Total size of the SSTs after the last flush; 0 before the first.
    pub(super) file_bytes: u64,
    /// Bytes of locks and write records applied since the last flush started.
    pub(super) txn_bytes: u64,
    /// The last id allocated to a proposal or read.
    pub(crate) next_proposal: u64,
    pub(super) oldest_unflushed: Option<Instant>,
    /// When to retry a flush that failed for lack of disk space.
    pub(super) next_flush: Option<Instant>,
    pub(super) short_of_space_until: Instant,
    /// Records for the next log write.
    pub(crate) records: Vec<Record>,
    /// Regions with a conf change whose commit is not logged yet, each with its removed peers.
    pub(crate) conf_changed: Vec<(RegionId, Vec<proto::metapb::Peer>)>,
    /// Messages that may be sent only after the next log write.
    pub(crate) after_log: Vec<(StoreId, RaftMessage)>,
    /// Merge targets that check for their source in this turn, and at the next tick.
    pub(crate) merging: BTreeSet<RegionId>,
    pub(crate) merging_later: BTreeSet<RegionId>,
    /// Replies for the votes in the next log write.
    pub(crate) votes: Vec<oneshot::Sender<bool>>,
    /// Log reads for lagging followers.
    pub(crate) fetches: Vec<Fetch>,
    /// Followers that need a snapshot.
    pub(crate) snapshots: Vec<(RegionId, PeerId)>,
    log_written: Instant,
    /// When log maintenance last ran, and its task.
    pub(super) log_maintained: Instant,
    pub(super) log_maintenance: Option<Task<()>>,
}

impl RaftLoop {
    /// Returns whether lifecycle events must wait for an SST operation, in order to take effect in sequence.
    pub(super) fn defers_events(&self) -> bool {
        self.ingesting.is_some() || self.dropping.is_some()
    }

    fn defers(&self, region: RegionId, entries: &[Committed]) -> bool {
        let has_event = || {
            self.deferred.iter().any(|(other, _)| *other == region)
                || entries.iter().any(|committed| is_split_or_merge(&committed.entry))
        };
        self.dropping.is_some() || (self.ingesting.is_some() && has_event())
    }

    /// Returns the actions that wait for a flush.
    pub(crate) fn waiting_for_flush(&self) -> impl Iterator<Item = &AfterFlush> {
        self.after_running_flush.iter().chain(&self.after_flush)
    }
}

impl Shard {
    /// Runs the Raft loop on the recovered `log` until the shard is closed or fails.
    pub(crate) async fn run(self: Rc<Self>, log: RaftLog) {
        let log = Rc::new(log);
        let mut turn = RaftLoop {
            // Entries that recovery replayed are only in the memtables.
            oldest_unflushed: (log.unflushed_bytes() > 0).then(executor::now),
            next_proposal: self.first_request_id(),
            ..RaftLoop::default()
        };
        let result = if self.is_log_corrupt { self.reject_all().await } else { self.run_turns(&mut turn, &log).await };
        match result {
            Ok(()) => {}
            Err(failure) => {
                self.closing.set(true);
                tracing::error!(shard = self.id.0, %failure, "shard failed, stopping");
                self.resign_leaders(executor::now());
                self.outlet.failed(self.id, failure.to_string());
            }
        }
        self.finished.set(true);
        // Unblock tasks that wait for an ingestion.
        self.is_ingesting.set(false);
        self.notify_watchers();
        self.wake_gc_worker();
        self.maintenance.wake();
        self.flow.wake();
        self.scrub_wake.notify();
        self.release_snapshot();
        for peer in self.peers.borrow_mut().values_mut() {
            peer.fail_waiters(&RegionError::Undetermined);
        }
        for input in self.inbox.take() {
            if let Input::Propose { replies, .. } = input {
                replies.respond(Err(RegionError::Closing));
            }
        }
        for waiter in turn.close_waiters.drain(..) {
            let _ = waiter.send(());
        }
    }

    async fn run_turns(self: &Rc<Self>, turn: &mut RaftLoop, log: &Rc<RaftLog>) -> Result<(), ShardFailure> {
        loop {
            self.wait(log).await?;
            let inputs: Vec<Input> = {
                let mut inbox = self.inbox.borrow_mut();
                // Deferred events return to the inbox when the SST operation ends. Later inputs must not overtake them.
                let files =
                    inbox.iter().take(INPUTS_PER_TURN).position(|input| matches!(input, Input::SstOpFinished(_)));
                let count = files.map_or(inbox.len().min(INPUTS_PER_TURN), |at| at + 1);
                inbox.drain(..count).collect()
            };
            if !inputs.is_empty() {
                add(&self.metrics.turns_total, 1);
            }
            for input in inputs {
                self.step(input, turn, log).await?;
            }
            self.drain_effects(turn, log).await?;
            self.advance_merges(turn);
            self.fetch(turn, log);
            self.start_snapshots(turn);
            self.finish_freezes(turn, log);
            self.maintain(turn, log).await?;
            self.notify_watchers();
            if self.closing.get() && !turn.close_waiters.is_empty() && self.inbox.borrow().is_empty() {
                if let Some(maintenance) = turn.log_maintenance.take() {
                    maintenance.await;
                }
                return self.finish(turn, log).await;
            }
        }
    }

    /// Runs instead of the Raft loop if the log is corrupt, and rejects every request.
    async fn reject_all(&self) -> Result<(), ShardFailure> {
        loop {
            while let Some(input) = { self.inbox.borrow_mut().pop_front() } {
                // The caller may have dropped its receiver.
                let _ = match input {
                    Input::Propose { region, replies, .. } => {
                        replies.respond(Err(RegionError::LogCorrupt(region)));
                        true
                    }
                    Input::Freeze { region, reply } => reply.send(Err(RegionError::LogCorrupt(region))).is_ok(),
                    Input::Create { region, reply } => {
                        reply.send(Err(RegionError::LogCorrupt(RegionId(region.id)))).is_ok()
                    }
                    Input::Install { record, reply, .. } => {
                        reply.send(Err(RegionError::LogCorrupt(region_of(&record)))).is_ok()
                    }
                    Input::Ingest { record, reply } => {
                        let region = record.peer.as_ref().map_or(RegionId(0), region_of);
                        reply.send(Err(RegionError::LogCorrupt(region))).is_ok()
                    }
                    Input::MigrateOut { region, reply } | Input::Destroy { region, reply, .. } => {
                        reply.send(Err(RegionError::LogCorrupt(region))).is_ok()
                    }
                    Input::Close { reply } => {
                        let _ = reply.send(());
                        return Ok(());
                    }
                    Input::Flush { reply } | Input::Barrier { reply } => reply.send(()).is_ok(),
                    Input::Read { region, reply } => reply.send(Err(RegionError::LogCorrupt(region))).is_ok(),
                    Input::RecordVote { reply, .. } => reply.send(false).is_ok(),
                    Input::Tick
                    | Input::ForceCampaign(_)
                    | Input::Raft(_)
                    | Input::Fetched { .. }
                    | Input::SnapshotSent { .. }
                    | Input::TransferLeader { .. }
                    | Input::Unreachable { .. }
                    | Input::RemovePeer { .. }
                    | Input::Activate(_)
                    | Input::Unfreeze(_)
                    | Input::ReclaimLeadership(_)
                    | Input::Precopy { .. }
                    | Input::CheckMerge(_)
                    | Input::MergeStepFinished(_)
                    | Input::Measured { .. }
                    | Input::SaveStats(_)
                    | Input::LogFailed(_)
                    | Input::Flushed(_)
                    | Input::SstOpFinished(_) => true,
                };
            }
            self.wake.notified().await;
        }
    }

    /// Waits for inputs, and seals the log if none arrive in time.
    async fn wait(&self, log: &RaftLog) -> Result<(), ShardFailure> {
        loop {
            if !self.inbox.borrow().is_empty() {
                return Ok(());
            }
            let Some(due) = log.next_seal() else {
                self.wake.notified().await;
                continue;
            };
            futures_util::select_biased! {
                () = self.wake.notified().fuse() => {}
                () = executor::sleep_until(due).fuse() => match self.monitor_log_io(log.seal()).await {
                    Err(LogError::DiskFull(_)) => executor::sleep(LOG_MAINTENANCE_INTERVAL).await,
                    sealed => drop(sealed.map_err(log_failed)?),
                },
            }
        }
    }

    pub(crate) async fn step(
        self: &Rc<Self>,
        input: Input,
        turn: &mut RaftLoop,
        log: &Rc<RaftLog>,
    ) -> Result<(), ShardFailure> {
        if turn.defers_events() && input.is_event() {
            turn.deferred_events.push(input);
            return Ok(());
        }
        match input {
            Input::Propose { region, body, replies } => self.step_propose(region, body, replies, turn),
            Input::Barrier { reply } => turn.barriers.push(reply),
            Input::Tick => {
                self.tick_pending.set(false);
                self.release_snapshot();
                self.step_tick(turn);
                self.tick_repairs(turn);
            }
            Input::Activate(region) => self.step_campaign(region, false, turn),
            Input::ForceCampaign(region) => self.step_campaign(region, true, turn),
            Input::Raft(message) => self.step_raft(&message, turn),
            Input::RecordVote { vote, reply } => self.step_vote(&vote, reply, turn, log)?,
            Input::Fetched { region, low, entries } => self.step_fetched(region, low, entries, turn),
            Input::SnapshotSent { region, to } => self.step_snapshot_sent(region, to),
            Input::Read { region, reply } => self.step_read(region, reply, turn),
            Input::TransferLeader { region, to } => self.step_transfer(region, to, turn),
            Input::Unreachable { region, peer } => {
                if let Some(local) = self.peers.borrow_mut().get_mut(&region) {
                    local.raft.handle(RaftInput::Unreachable { peer });
                }
            }
            Input::RemovePeer { region, peer } => {
                self.step_destroy(region, peer, oneshot::channel().0, turn, log).await?;
            }
            Input::Freeze { region, reply } => self.step_freeze(region, reply, turn),
            Input::Unfreeze(region) => {
                if let Some(peer) = self.peers.borrow_mut().get_mut(&region)
                    && matches!(peer.phase, Phase::Serving | Phase::Frozen)
                {
                    peer.phase = Phase::Serving;
                    self.release_permit(peer);
                }
            }
            Input::Precopy { region, reply } => self.step_precopy(region, reply),
            Input::CheckMerge(region) => self.check_merge(region, turn),
            Input::MergeStepFinished(region) => self.step_merge_proposal_done(region),
            Input::ReclaimLeadership(region) => self.step_reclaim(region),
            Input::Create { region, reply } => {
                let result = self.step_create(*region, log).await?;
                let _ = reply.send(result);
            }
            Input::Install { record, tail, leader_seen_at, reply } => {
                let result = self.install(*record, tail, leader_seen_at, log).await?;
                let _ = reply.send(result);
            }
            Input::MigrateOut { region, reply } => {
                let result = self.remove_migrated(region, log).await?;
                let _ = reply.send(result);
            }
            Input::Measured { before, result, reply } => self.step_measured(&before, result, reply),
            Input::SaveStats(region) => self.save_stats(region),
            Input::Flushed(result) => self.step_flushed(result, turn, log).await?,
            Input::SstOpFinished(result) => self.step_files_done(result, turn, log).await?,
            Input::Destroy { region, peer, reply } => self.step_destroy(region, peer, reply, turn, log).await?,
            Input::Ingest { record, reply } => self.step_ingest(record, reply, turn, log).await?,
            Input::LogFailed(why) => return Err(ShardFailure::Log(why)),
            Input::Flush { reply } => turn.after_flush.push(AfterFlush::Reply(reply)),
            Input::Close { reply } => turn.close_waiters.push(reply),
        }
        Ok(())
    }

    fn step_propose(&self, region: RegionId, body: Proposal, replies: Replies, turn: &mut RaftLoop) {
        self.inbox_bytes.set(self.inbox_bytes.get().saturating_sub(body.len()));
        let mut peers = self.peers.borrow_mut();
        let rejection = match peers.get_mut(&region) {
            None => Some(RegionError::RegionNotFound(region)),
            Some(peer) if peer.phase != Phase::Serving => Some(RegionError::InTransition(region)),
            Some(peer) => {
                let now = executor::now();
                turn.next_proposal += 1;
                let is_admin = matches!(body, Proposal::Admin(_));
                let (id, index) = (turn.next_proposal, peer.raft.last_index() + 1);
                peer.raft.handle(match body {
                    Proposal::Write { data, .. } => {
                        RaftInput::Propose { id, data: data.into(), context: Default::default() }
                    }
                    Proposal::Admin(data) => RaftInput::Propose { id, data, context: Default::default() },
                    Proposal::ConfChange(change) => {
                        RaftInput::ProposeConfChange { id, change, context: Default::default() }
                    }
                });
                let term = (peer.raft.last_index() == index).then(|| peer.raft.hard_state().term);
                peer.waiting.insert(id, Waiter { proposed: now, index, term, is_admin, replies });
                turn.dirty.insert(region);
                add(&self.metrics.proposals_total, 1);
                return;
            }
        };
        if let Some(error) = rejection {
            replies.respond(Err(error));
        }
    }

    fn step_tick(&self, turn: &mut RaftLoop) {
        turn.merging.append(&mut turn.merging_later);
        for (region, peer) in self.peers.borrow_mut().iter_mut() {
            self.tick_merge(*region, peer);
            self.check_leader_missing(peer);
            if peer.phase == Phase::Serving && peer.meta.region.peers.len() > 1 {
                peer.raft.handle(RaftInput::Tick);
                turn.dirty.insert(*region);
                if peer.reclaim_ticks > 0 {
                    self.tick_reclaim(peer);
                }
                if peer.pending_remove {
                    self.tick_removal(peer);
                }
                self.resend_read_index(*region, peer, turn);
                self.tick_undecided(peer);
                peer.start_apply_hash();
                // Report a peer that has caught up at once, even if others are still pending: PD waits for it.
                if peer.reported_pending > 0 && peer.is_leader() && peer.pending_peers().len() < peer.reported_pending {
                    self.report(peer);
                }
            }
        }
    }

    /// Returns the minimum election timeout.
    pub fn election_timeout(&self) -> std::time::Duration {
        self.config.tick * self.config.raft.election_ticks
    }

    fn step_campaign(&self, region: RegionId, force: bool, turn: &mut RaftLoop) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region)
            && matches!(peer.phase, Phase::Serving | Phase::Inactive)
        {
            peer.phase = Phase::Serving;
            self.release_permit(peer);
            if peer.meta.stats.measured_bytes.is_none() {
                self.maintenance.wake();
            }
            // The peer may be a merge source that its target is waiting for.
            turn.merging.append(&mut turn.merging_later);
            if peer.meta.merge.is_some() {
                self.push(Input::CheckMerge(region));
            }
            if force || peer.raft.is_sole_voter() {
                peer.raft.handle(RaftInput::Campaign);
            }
            turn.dirty.insert(region);
        }
    }

    fn step_freeze(
        &self,
        region: RegionId,
        reply: oneshot::Sender<Result<Departure, RegionError>>,
        turn: &mut RaftLoop,
    ) {
        let mut peers = self.peers.borrow_mut();
        let error = match peers.get_mut(&region) {
            None => RegionError::RegionNotFound(region),
            // A leader with other voters must transfer its leadership first, because a frozen peer drops messages.
            Some(peer)
                if peer.phase != Phase::Serving
                    || peer.is_leader() != peer.raft.is_sole_voter()
                    || (!peer.is_leader() && peer.has_undecided_writes())
                    || peer.merging.committing =>
            {
                RegionError::NotLeader { region, leader: None }
            }
            Some(peer) => {
                if self.config.is_injected(InjectedBug::MoveUnfrozen) {
                    let _ = reply.send(Ok(Departure::of(peer)));
                    return;
                }
                peer.phase = Phase::Frozen;
                turn.freezing.push(Freezing { region, reply });
                return;
            }
        };
        let _ = reply.send(Err(error));
    }

    /// Executes the peers' Raft effects until none are left, alternating log writes and apply passes.
    async fn drain_effects(self: &Rc<Self>, turn: &mut RaftLoop, log: &RaftLog) -> Result<(), ShardFailure> {
        loop {
            self.collect_effects(turn);
            for barrier in turn.barriers.drain(..) {
                // The caller may have left after a rejection.
                let _ = barrier.send(());
            }
            if self.config.is_injected(InjectedBug::AnswerBeforeLog) {
                self.notify_persisted(turn);
                let unlogged = std::mem::take(&mut turn.records);
                self.collect_effects(turn);
                self.apply(turn, log).await?;
                turn.records.splice(..0, unlogged);
            }
            self.write_log(turn, log).await?;
            self.send_persisted_messages(turn);
            self.conf_changes_logged(turn);
            self.notify_persisted(turn);
            if turn.dirty.is_empty() && turn.committed.is_empty() {
                return Ok(());
            }
            self.collect_effects(turn);
            self.apply(turn, log).await?;
        }
    }

    /// Notifies the peers whose records have been persisted.
    fn notify_persisted(&self, turn: &mut RaftLoop) {
        for (region, number) in std::mem::take(&mut turn.persisted) {
            if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
                if self.config.is_injected(InjectedBug::AnswerBeforeCommit) {
                    std::mem::take(&mut peer.waiting)
                        .into_values()
                        .for_each(|waiter| waiter.respond(Ok(WriteResponse::default())));
                }
                peer.raft.handle(RaftInput::Persisted { number });
                turn.dirty.insert(region);
            }
        }
    }

    /// Makes the turn's records durable.
    async fn write_log(&self, turn: &mut RaftLoop, log: &RaftLog) -> Result<(), ShardFailure> {
        for record in turn.records.drain(..) {
            log.append(record).map_err(log_failed)?;
        }
        if log.pending_bytes() > 0 {
            self.commit(log).await?;
            turn.log_written = executor::now();
            turn.oldest_unflushed.get_or_insert(turn.log_written);
        }
        Ok(())
    }

    fn collect_effects(&self, turn: &mut RaftLoop) {
        let mut peers = self.peers.borrow_mut();
        for region in std::mem::take(&mut turn.dirty) {
            let Some(peer) = peers.get_mut(&region) else { continue };
            while let Some(effect) = peer.raft.poll_effect() {
                self.execute_effect(region, peer, effect, turn);
            }
        }
    }

    fn execute_effect(&self, region: RegionId, peer: &mut PeerState, effect: Effect, turn: &mut RaftLoop) {
        match effect {
            Effect::Persist { number, hard_state, entries } => {
                let (region_peer, records) = (peer.meta.peer_id(), &mut turn.records);
                if let Some(state) = hard_state.filter(|_| !self.config.is_injected(InjectedBug::HardStateLost)) {
                    let state = HardState { term: state.term, vote: state.vote, commit: state.commit };
                    records.push(Record::HardState { region, peer: region_peer, state });
                }
                if let Some(first) = entries.first() {
                    let first_index = first.index;
                    let entries = entries.iter().map(log_entry).collect();
                    records.push(Record::Entries { region, peer: region_peer, first_index, entries });
                }
                turn.persisted.push((region, number));
            }
            Effect::Apply(entries) => turn.committed.push((region, entries)),
            Effect::Rejected { id, reason } => {
                let error = rejection(peer, reason);
                if !self.read_rejected(peer, id, &error)
                    && let Some(waiter) = peer.waiting.remove(&id)
                {
                    waiter.respond(Err(error));
                }
            }
            Effect::Role(role) => {
                let leader = role.leader.map(|leader| leader.0);
                let changed = peer.term != role.term || peer.leader != leader;
                let (was_leader, is_leader) = (peer.is_leader(), leader == Some(peer.meta.peer.id));
                if was_leader != is_leader {
                    peer.deposed_at = was_leader.then(executor::now);
                    if was_leader {
                        tracing::debug!(%region, term = role.term, next = leader, "lost leadership");
                    }
                }
                peer.term = role.term;
                peer.leader = leader;
                peer.is_isolated &= leader.is_none();
                peer.readable &= !changed;
                if changed && peer.is_leader() {
                    self.outlet.became_leader(region, peer.meta.peer_id(), role.term);
                }
                if changed {
                    peer.pessimistic_locks.clear();
                    peer.lease.reset(&peer.not_leader());
                    peer.contacts.reset();
                    peer.clear_hash_reports();
                    peer.snapshots.clear();
                    self.send_permit_release(peer);
                }
                peer.readable |= self.config.is_injected(InjectedBug::ReadTooEarly);
            }
            Effect::Send { messages, after_persist } => {
                self.send_messages(peer, &messages, after_persist.is_some(), turn)
            }
            Effect::FetchEntries { low, high, max_bytes } => {
                turn.fetches.push(Fetch { region, low, high, max_bytes });
            }
            Effect::SnapshotWanted { to } => turn.snapshots.push((region, to)),
            Effect::ReadReady { id, index } => self.read_ready(region, peer, id, index, turn),
        }
    }

    /// Applies the committed entries in batches of about `entry_cut_bytes`, each with its peers' apply states. While a
    /// peer's apply is deferred, [`raftstore::RaftConfig::applying_bytes_max`] bounds its backlog.
    pub(super) async fn apply(self: &Rc<Self>, turn: &mut RaftLoop, log: &RaftLog) -> Result<(), ShardFailure> {
        let mut pass = ApplyPass::new(self.engine.batch(), turn.log_written);
        for (region, entries) in std::mem::take(&mut turn.committed) {
            if turn.defers(region, &entries) {
                turn.deferred.push((region, entries));
                continue;
            }
            let mut entries = entries.into_iter().peekable();
            while entries.peek().is_some() {
                self.apply_some(region, &mut entries, &mut pass, turn);
                if pass.batch.data_bytes() >= self.config.entry_cut_bytes || !pass.hashes.is_empty() {
                    self.write_pass(&mut pass, turn, log).await?;
                }
            }
        }
        self.write_pass(&mut pass, turn, log).await
    }

    /// Applies entries of one region until the batch is full or no entry is left.
    fn apply_some(
        &self,
        region: RegionId,
        entries: &mut std::iter::Peekable<std::vec::IntoIter<Committed>>,
        pass: &mut ApplyPass,
        turn: &mut RaftLoop,
    ) {
        let mut peers = self.peers.borrow_mut();
        // A stopped peer applies nothing more, because the flush that it waits for would not cover it.
        let Some(peer) = peers.get_mut(&region).filter(|peer| peer.phase != Phase::Stopped && !peer.pending_remove)
        else {
            entries.by_ref().for_each(drop);
            return;
        };
        if !peer.merging.parked.is_empty() {
            peer.merging.parked.extend(entries);
            return;
        }
        pass.touched.insert(region);
        // A consistency check hashes the engine's contents, so its entry must be the last of a batch.
        while pass.batch.data_bytes() < self.config.entry_cut_bytes && pass.hashes.is_empty() {
            let Some(Committed { entry, proposal }) = entries.next() else { return };
            if removes_self(&peer.meta, &entry) {
                self.start_removal(region, peer);
                entries.by_ref().for_each(drop);
                return;
            }
            if committed_merge(&peer.meta, &entry).is_some() {
                peer.merging.is_stranded = false;
                peer.merging.parked.push(Committed { entry, proposal });
                peer.merging.parked.extend(entries);
                turn.merging.insert(region);
                return;
            }
            add(&self.metrics.applied_total, 1);
            let entry = self.maybe_tampered(peer, entry);
            let effect = match self.config.is_injected(InjectedBug::EpochUnchecked) {
                true => apply_unchecked(&mut peer.meta, &entry, &mut pass.batch),
                false => apply_entry(&mut peer.meta, &entry, &mut pass.batch),
            };
            peer.hash_checkpoints.record(&peer.meta);
            turn.txn_bytes += effect.txn_bytes;
            peer.unmeasured.0 += effect.bytes;
            peer.unmeasured.1 += effect.keys;
            peer.traffic.bytes_written += effect.bytes;
            peer.traffic.keys_written += effect.keys;
            peer.load.count_operation();
            peer.load.count_data(effect.keys, effect.bytes);
            let mut done = WriteResponse { index: entry.index, ..Default::default() };
            let mut result = Ok(());
            match effect.outcome {
                Outcome::Done => {}
                Outcome::Refused(error) => result = Err(error),
                Outcome::Hash { safe_point, expiry } => pass.hashes.push((region, entry.index, safe_point, expiry)),
                Outcome::ConfChange { change, region: next } => {
                    let before = peer.meta.region.clone();
                    apply_conf_change(&mut peer.meta, next.clone(), &mut pass.batch);
                    peer.lease.revoke();
                    if peer.is_leader() || !self.config.is_injected(InjectedBug::MembersForgotten) {
                        peer.raft.handle(RaftInput::ConfChanged { change, region: next });
                    }
                    self.log_conf_change(region, peer, &before, entry.index, turn);
                    pass.regions_to_report.push(region);
                }
                Outcome::Merging { region: next, merge } => {
                    add(&self.metrics.merge_rollbacks_total, u64::from(merge.is_none()));
                    let frozen = merge.is_some();
                    apply_merge_state(&mut peer.meta, next, merge, &mut pass.batch);
                    peer.raft.set_region((*peer.meta.region).clone());
                    peer.lease.revoke();
                    pass.regions_to_report.push(region);
                    // The node withholds the region's heartbeats until it knows the new version.
                    self.outlet.range_changed(self.id, (*peer.meta.region).clone(), peer.meta.approximate_bytes);
                    if frozen {
                        tracing::info!(%region, is_leader = peer.is_leader(), "merge prepared, region frozen");
                        // Send the commit index to the followers without waiting for the next heartbeat.
                        peer.raft.handle(RaftInput::Ping);
                        self.push(Input::CheckMerge(region));
                    }
                }
                Outcome::Flashback(next) => {
                    tracing::info!(%region, start_ts = next.flashback_start_ts, active = next.is_in_flashback, "flashback");
                    if !next.is_in_flashback {
                        peer.last_flashback_ts = peer.last_flashback_ts.max(peer.meta.region.flashback_start_ts);
                    }
                    apply_flashback(&mut peer.meta, next, &mut pass.batch);
                    peer.raft.set_region((*peer.meta.region).clone());
                    peer.pessimistic_locks.clear();
                    pass.regions_to_report.push(region);
                }
                Outcome::Split(regions) => {
                    done.regions = regions.clone();
                    self.apply_split(peer, entry.index, regions, pass, turn);
                }
            }
            if let Some(waiter) = proposal.and_then(|id| peer.waiting.remove(&id)) {
                pass.responses.push((waiter, result.map(|()| done)));
            }
        }
    }

    fn apply_split(
        &self,
        peer: &mut PeerState,
        index: u64,
        regions: Vec<proto::metapb::Region>,
        pass: &mut ApplyPass,
        turn: &mut RaftLoop,
    ) {
        let event = self.next_event();
        let record = SplitRecord { index, regions: regions.clone() };
        let resolved_ts = peer.resolved_ts();
        let children = apply_split(&mut peer.meta, regions.clone(), self.store, &mut pass.batch);
        peer.inherit_resolved_ts(resolved_ts);
        let starts = children.iter().map(|child| start_effect(child, initial_hard_state())).collect();
        turn.records.push(lifecycle_record(event, LifecycleKind::Split, &peer.meta, starts, &record));
        peer.raft.set_region((*peer.meta.region).clone());
        peer.record_split(&regions);
        peer.pessimistic_locks.retain_in_region(&peer.meta.region);
        // The children can elect leaders only after the followers have applied the split.
        peer.raft.handle(RaftInput::Ping);
        put_event(&mut pass.batch, event);
        add(&self.metrics.splits_total, 1);
        pass.splits.push((peer.is_leader(), regions, peer.meta.approximate_bytes));
        let (is_leader, rewritten) = (peer.is_leader(), peer.repair.rewritten);
        pass.children.extend(children.into_iter().map(|child| (child, is_leader, resolved_ts, rewritten)));
        self.maintenance.wake();
    }

    /// Writes the pass's batch, responds to its proposals, and starts the children of its splits.
    ///
    /// The engine may flush after any write, so split records must be durable before the batch that creates the
    /// children. Recovery treats a peer that is in the engine but not in the log as log corruption.
    async fn write_pass(
        self: &Rc<Self>,
        pass: &mut ApplyPass,
        turn: &mut RaftLoop,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        let bugs = [InjectedBug::SplitBeforeRecord, InjectedBug::EngineBeforeRecord];
        if !pass.splits.is_empty() && !bugs.into_iter().any(|bug| self.config.is_injected(bug)) {
            self.write_log(turn, log).await?;
        }
        for region in &pass.touched {
            if let Some(peer) = self.peers.borrow_mut().get_mut(region) {
                peer.record_delta(&pass.batch);
                peer.meta.put_applied(&mut pass.batch);
            }
        }
        let batch = std::mem::replace(&mut pass.batch, self.engine.batch());
        if batch.count() > 0 {
            self.write_engine(batch).await?;
        }
        let now = executor::now();
        let mut peers = self.peers.borrow_mut();
        for region in std::mem::take(&mut pass.touched) {
            let Some(peer) = peers.get_mut(&region) else { continue };
            peer.raft.handle(RaftInput::Applied { index: peer.meta.applied_index });
            turn.dirty.insert(region);
            if peer.is_leader() && !peer.readable && peer.meta.applied_term == peer.term {
                peer.readable = true;
                tracing::debug!(%region, term = peer.term, "leader is ready");
                self.outlet.leader_ready(region);
                self.report(peer);
            }
            self.finish_reads(region, peer, turn);
            self.measure_if_due(peer);
        }
        for (region, index, safe_point, expiry) in pass.hashes.drain(..) {
            if let Some(peer) = peers.get_mut(&region) {
                self.start_hash(peer, index, safe_point, expiry);
            }
        }
        for region in pass.regions_to_report.drain(..) {
            if let Some(peer) = peers.get_mut(&region).filter(|peer| peer.is_leader()) {
                self.report(peer);
            }
        }
        for (child, is_leader, resolved_ts, rewritten) in pass.children.drain(..) {
            let region = child.region_id();
            let mut child = self.fresh_peer(child, log);
            child.inherit_resolved_ts(resolved_ts);
            child.repair.rewritten = rewritten;
            tracing::debug!(%region, is_leader, "peer created by a split");
            if is_leader && !child.raft.is_sole_voter() {
                self.retry_campaign(&child);
            }
            peers.insert(region, child);
            let next = if is_leader { Input::ForceCampaign(region) } else { Input::Activate(region) };
            self.inbox.borrow_mut().push_back(next);
        }
        drop(peers);
        for (is_leader, regions, bytes) in pass.splits.drain(..) {
            self.outlet.split(self.id, is_leader, regions, bytes);
        }
        for (waiter, result) in pass.responses.drain(..) {
            let (proposed, persisted) = (waiter.proposed, pass.persisted);
            waiter.respond(result.map(|done| WriteResponse { proposed, persisted, applied: now, ..done }));
        }
        Ok(())
    }

    /// Writes `batch` without blocking inside the engine. Backs off and retries while the engine refuses it.
    pub(crate) async fn write_engine(&self, mut batch: EncodedBatch) -> Result<(), ShardFailure> {
        let is_large = batch.data_bytes() > self.config.entry_cut_bytes * 2;
        let mut pause = std::time::Duration::from_micros(200);
        loop {
            let written = if is_large {
                // A large entry would block the core, so it is written on the blocking pool.
                let engine = self.engine.clone();
                executor::blocking(Class::Foreground, move || engine.write(batch, WriteMode::Blocking)).await
            } else {
                self.write_now(batch)
            };
            match written {
                Ok(()) => return Ok(()),
                Err(WriteError::Incomplete(refused)) => {
                    batch = refused;
                    add(&self.metrics.engine_refusals_total, 1);
                    executor::sleep(pause).await;
                    // An ingest pauses briefly between its files.
                    let longest = if self.is_ingesting.get() { 1 } else { 20 };
                    pause = (pause * 2).min(std::time::Duration::from_millis(longest));
                }
                Err(error) => return Err(ShardFailure::Engine(error.to_string())),
            }
        }
    }

    /// Creates a new region's peer, with any term and vote that were logged while it was uninitialized.
    pub(crate) fn fresh_peer(&self, meta: PeerMeta, log: &RaftLog) -> PeerState {
        let state = logged_hard_state(log, meta.region_id(), initial_hard_state());
        let mut init = raftstore::PeerInit::first((*meta.region).clone(), meta.peer);
        init.seed = self.seed;
        (init.hard_state.term, init.hard_state.vote) = (state.term, state.vote);
        let raft = raftstore::Peer::new(init, &self.config.raft).expect("the initial state of a peer is valid");
        PeerState::new(meta, raft, Phase::Serving)
    }

    /// Makes the appended records durable. On a full disk the loop stalls until the log or anything else frees space.
    pub(crate) async fn commit(&self, log: &RaftLog) -> Result<(), ShardFailure> {
        let committed = self.monitor_log_io(async {
            loop {
                match log.commit().await {
                    Err(LogError::DiskFull(_)) if !self.closing.get() => purge_log(log).await?,
                    committed => return committed,
                }
                executor::sleep(LOG_MAINTENANCE_INTERVAL).await;
            }
        });
        committed.await.map_err(log_failed)?;
        add(&self.metrics.log_commits_total, 1);
        Ok(())
    }

    /// Releases frozen peers to their migrations. A sole voter first applies its log; others take its tail along.
    fn finish_freezes(&self, turn: &mut RaftLoop, log: &Rc<RaftLog>) {
        if turn.defers_events() {
            return;
        }
        let mut peers = self.peers.borrow_mut();
        let mut waiting = Vec::new();
        for freezing in turn.freezing.drain(..) {
            match peers.get_mut(&freezing.region) {
                Some(peer) if peer.phase == Phase::Frozen => {
                    let (applied, last) = (peer.meta.applied_index, peer.raft.last_index());
                    let is_drained = last == applied || !peer.merging.parked.is_empty();
                    if !peer.merging.parked.is_empty() {
                        peer.refuse_writes(&RegionError::InTransition(freezing.region));
                    }
                    if !peer.raft.is_sole_voter() || !peer.merging.parked.is_empty() {
                        // Another leader decides its proposals. A parked merge migrates with the entries behind it.
                        peer.abandon_waiters();
                    }
                    if (is_drained || !peer.raft.is_sole_voter()) && peer.waiting.is_empty() {
                        let drops_tail = self.config.is_injected(InjectedBug::MoveWithoutTail);
                        send_frozen_state(
                            log.clone(),
                            freezing,
                            Departure::of(peer),
                            if drops_tail { 0 } else { last - applied },
                        );
                    } else {
                        waiting.push(freezing);
                    }
                }
                _ => {
                    let _ = freezing.reply.send(Err(RegionError::StaleCommand));
                }
            }
        }
        turn.freezing = waiting;
    }
}

/// One apply pass: a write batch, and the actions that follow its write.
struct ApplyPass {
    batch: EncodedBatch,
    persisted: Instant,
    touched: BTreeSet<RegionId>,
    responses: Vec<(Waiter, Result<WriteResponse, RegionError>)>,
    /// Each child, with whether its parent is the leader, the parent's resolved ts, and its repair generation.
    children: Vec<(PeerMeta, bool, Option<TimeStamp>, u64)>,
    regions_to_report: Vec<RegionId>,
    /// Consistency checks to start: region, entry index, safe point and expiry.
    hashes: Vec<(RegionId, u64, u64, u64)>,
    /// Applied splits: whether the parent is the leader, the resulting regions, and the approximate bytes.
    splits: Vec<(bool, Vec<proto::metapb::Region>, u64)>,
}

impl ApplyPass {
    fn new(batch: EncodedBatch, persisted: Instant) -> ApplyPass {
        ApplyPass {
            batch,
            persisted,
            touched: BTreeSet::new(),
            responses: Vec::new(),
            children: Vec::new(),
            regions_to_report: Vec::new(),
            hashes: Vec::new(),
            splits: Vec::new(),
        }
    }
}

pub(crate) fn log_failed(error: raftlog::LogError) -> ShardFailure {
    ShardFailure::Log(error.to_string())
}

/// Reads the `count` unapplied entries of a frozen peer, and sends them with its state to the migration task.
fn send_frozen_state(log: Rc<RaftLog>, freezing: Freezing, departure: Departure, count: u64) {
    let Freezing { region, reply } = freezing;
    if count == 0 {
        // The migration may have been cancelled.
        drop(reply.send(Ok(departure)));
        return;
    }
    executor::spawn_local(Class::Raft, async move {
        let low = departure.record.applied_index + 1;
        let tail = log.entries(region, low, low + count, TAIL_BYTES_MAX).await.unwrap_or_default();
        let is_complete = tail.len() as u64 == count;
        let departure = if is_complete { Ok(Departure { tail, ..departure }) } else { Err(RegionError::StaleCommand) };
        drop(reply.send(departure));
    });
}

fn rejection(peer: &PeerState, reason: RejectReason) -> RegionError {
    let region = peer.meta.region_id();
    match reason {
        RejectReason::NotLeader { .. } => peer.not_leader(),
        RejectReason::Stale => RegionError::StaleCommand,
        RejectReason::Busy => RegionError::ServerIsBusy { reason: "raftstore is busy".into(), backoff_ms: 100 },
        RejectReason::Unknown => RegionError::Undetermined,
        // These states are usually brief. Holding the request is faster than the client's backoff.
        RejectReason::Transferring | RejectReason::NotReady => RegionError::InTransition(region),
        RejectReason::ConfChangeRefused => RegionError::NotLeader { region, leader: None },
    }
}

fn log_entry(entry: &Entry) -> LogEntry {
    LogEntry { term: entry.term, data: prost::Message::encode_to_vec(entry).into() }
}
