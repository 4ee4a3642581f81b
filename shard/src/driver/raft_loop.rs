//! A shard's Raft loop. Each iteration, a turn, steps the inputs, writes the log once, applies and responds.
//!
//! ```text
//!  inbox ─▶ step all ─▶ one log write ─▶ persisted ─▶ apply to the engine ─▶ responses
//!    ▲                     (awaits)                      (awaits if refused)     │
//!    └──────── new inputs queue up meanwhile; the next turn takes them all ◀─────┘
//! ```
//!
//! Committed data writes are applied during the log write of the next proposals, so the disk need not wait for them.

mod write;

use std::rc::Rc;
use std::time::Duration;

use base::{Instant, hash};
use engine::EngineError;
use futures_channel::oneshot;
use futures_util::FutureExt as _;
use raftlog::RaftLog;
use raftstore::Input as RaftInput;

use crate::admin::merge::{check_merge, step_merge_proposal_done, tick_merge};
use crate::admin::merge_abort::step_fence;
use crate::admin::merge_commit::{MergeTargets, merge_flushed};
use crate::admin::region_size::{save_stats, step_forget_sizes, step_measure, step_measured};
use crate::consistency::verdicts::tick_verdicts;
use crate::context::ShardEvent;
use crate::driver::apply_pass::ApplyPass;
use crate::driver::overtake::Overtaker;
use crate::driver::regulator::Regulator;
use crate::driver::sst_gate::{SstGate, SstOp};
use crate::import::ingest::{finish_import, import_flushed, resume_imported, step_verified};
use crate::lifecycle::event::{
    adopt_tombstones, destroy_flushed, install_migrated, remove_migrated, step_create, step_destroy,
};
use crate::lifecycle::removal::conf_changes_logged;
use crate::lifecycle::stale_peer::check_leader_missing;
use crate::lifecycle::uninitialized::step_vote;
use crate::locks::persist::persist_sole_voter_locks;
use crate::maintenance::repair::{drop_dead_files, files_dropped, tick_repairs};
use crate::migration::freeze::{FrozenPeers, unfreeze};
use crate::migration::precopy::step_precopy;
use crate::raft::{
    AfterFlush, Flusher, LogWriter, activate_peer, collect_effects, ends_delay, final_flush, notify_persisted,
    resign_leaders, send_persisted_messages, start_fetches, step_down_source, step_fetched, step_propose, step_raft,
    step_reclaim, step_transfer, step_wake, tick_awake, tick_peer,
};
use crate::read::read_index::step_read;
use crate::shared::DiskUsage;
use crate::snapshot::install::{finish_ingest, ingest_done, ingest_flushed, step_ingest};
use crate::snapshot::send::{SnapshotSender, step_snapshot_sent};
use crate::state::{EngineInput, Input, LifecycleInput, MergeInput, MigrationInput, PeerInput, Shard, StatsInput};
use crate::types::{CommittedEntries, InjectedBug, ReadyBatch, RegionError, ShardFailure, add, engine_failed};
use crate::unsafe_recovery::force::tick_force;
use crate::unsafe_recovery::rebuild::{rebuild_flushed, step_rebuild};

/// How often a turn takes further writes from the inbox. Bounds the delay of the work between turns.
const REFILLS_PER_TURN: usize = 16;

/// A shard's Raft loop. It owns the state that no other task accesses, and decides the order of all work on it.
pub(crate) struct RaftLoop {
    shard: Rc<Shard>,
    log: LogWriter,
    ready: ReadyBatch,
    regulator: Regulator,
    overtaker: Overtaker,
    flusher: Flusher,
    gate: SstGate,
    snapshots: SnapshotSender,
    frozen: FrozenPeers,
    merges: MergeTargets,
    barriers: Vec<oneshot::Sender<()>>,
    close_waiters: Vec<oneshot::Sender<()>>,
}

impl RaftLoop {
    /// Runs the Raft loop on the recovered `log` until the shard is closed or fails.
    pub(crate) async fn run(shard: Rc<Shard>, log: RaftLog, ahead_of: Option<u64>) {
        let (log, ready) = (LogWriter::new(shard.clone(), log), ReadyBatch::new(first_request_id(&shard)));
        let (flusher, gate, snapshots, frozen, merges, barriers, close_waiters) = Default::default();
        let mut raft_loop = RaftLoop {
            shard: shard.clone(),
            log,
            ready,
            regulator: Regulator::new(shard.ctx.config.rounds),
            overtaker: Overtaker::new(ahead_of),
            flusher,
            gate,
            snapshots,
            frozen,
            merges,
            barriers,
            close_waiters,
        };
        if shard.run_state.is_log_corrupt() {
            raft_loop.close_waiters.push(reject_until_closed(&shard).await);
        } else if let Err(failure) = raft_loop.run_turns().await {
            shard.run_state.start_closing();
            tracing::error!(shard = shard.ctx.id.0, %failure, "shard failed, stopping");
            resign_leaders(&shard, executor::now());
            shard.ctx.emit(ShardEvent::Failed(failure.to_string()));
        }
        shard.run_state.finish();
        shard.notify_watchers();
        shard.run_state.wake_all();
        shard.read_cache.release_snapshot();
        shard.peers.borrow_mut().values_mut().for_each(|peer| peer.fail_waiters(&RegionError::Undetermined));
        shard.inbox.close();
        for waiter in raft_loop.close_waiters.drain(..) {
            let _ = waiter.send(());
        }
    }

    async fn run_turns(&mut self) -> Result<(), ShardFailure> {
        let shard = &self.shard.clone();
        loop {
            let inputs = self.wait().await?;
            add(&shard.ctx.metrics.turns_total, 1);
            shard.bulk_lane.start_turn();
            for input in inputs {
                self.step(input).await?;
            }
            let stepped = executor::now();
            self.drain_effects().await?;
            shard.ctx.metrics.raft().readies.observe(executor::now().since(stepped));
            self.overtaker.end_turn(shard).await?;
            shard.bulk_lane.end_turn(shard.inbox.bytes() > 0);
            // The gate is closed while SSTs are ingested or dropped. It may then defer the entries that merges and
            // migrations wait for.
            if !self.gate.is_closed() {
                self.merges.advance(shard, &mut self.ready, &mut self.flusher);
            }
            start_fetches(shard, &mut self.ready, &self.log);
            self.snapshots.start(shard, &mut self.ready);
            if !self.gate.is_closed() {
                self.frozen.release(shard, &self.log);
            }
            self.maintain().await?;
            shard.notify_watchers();
            if shard.run_state.is_closing() && !self.close_waiters.is_empty() && shard.inbox.is_empty() {
                self.log.stop_maintenance().await;
                // The next start redoes an unfinished ingest.
                let last_event = self.gate.ingesting().map_or(shard.peers.last_event(), |ingest| ingest.event() - 1);
                final_flush(shard, last_event, &self.log).await?;
                return self.log.close().await;
            }
        }
    }

    /// Waits for inputs. If none arrive in time, seals the log, so that recovery can tell corruption from a torn tail.
    async fn wait(&mut self) -> Result<Vec<Input>, ShardFailure> {
        loop {
            self.log.yield_before_copy(self.shard.inbox.turn_bytes()).await;
            let (held_until, inbox) = (self.writes_held_until(), &self.shard.inbox);
            let inputs = if held_until.is_some() { inbox.take_turn_without_writes() } else { inbox.take_turn() };
            if !inputs.is_empty() {
                return Ok(inputs);
            }
            let Some(due) = held_until.or_else(|| self.log.raft_log().next_seal()) else {
                inbox.notified().await;
                continue;
            };
            futures_util::select_biased! {
                () = inbox.notified().fuse() => continue,
                () = executor::sleep_until(due).fuse() => {}
            }
            if held_until.is_none() && self.seal_log().await? {
                return Ok(Vec::new());
            }
        }
    }

    /// Returns until when the queued writes wait for the last round. Those that fill an entry do not wait.
    fn writes_held_until(&mut self) -> Option<Instant> {
        let Shard { ctx, inbox, peers, .. } = &*self.shard;
        if !(1..ctx.config.shared_entry_bytes()).contains(&inbox.bytes()) {
            return None;
        }
        self.regulator.held_until(executor::now(), |region, index| {
            peers.borrow().get(&region).is_some_and(|peer| peer.is_leader() && peer.raft.committed() < index)
        })
    }

    async fn step(&mut self, input: Input) -> Result<(), ShardFailure> {
        if ends_delay(&input, &self.ready) {
            self.ready.release_delayed();
            Box::pin(self.apply(Vec::new())).await?;
        }
        let (shard, ready) = (&self.shard, &mut self.ready);
        match input {
            Input::Propose { region, body, replies } => {
                let writes = replies.count();
                step_propose(shard, region, body, replies, ready);
                if let Some(peer) = shard.peers.borrow().get(&region) {
                    self.regulator.on_proposed(region, peer.raft.last_index(), writes, executor::now());
                }
            }
            Input::Barrier { reply } => self.barriers.push(reply),
            Input::Read { region, reply } => step_read(shard, region, reply, ready),
            Input::Raft(message) => step_raft(shard, &message, ready),
            Input::Tick => self.step_tick(),
            Input::ApplyDelayed => {}
            Input::RecordVote { vote, reply } => {
                let is_ingesting = self.gate.ingesting().is_some_and(|ingest| ingest.region() == vote.region);
                step_vote(shard, &vote, is_ingesting, reply, ready, &self.log)?;
            }
            Input::LogFailed(why) => return Err(ShardFailure::Log(why)),
            Input::Flush { reply } => self.flusher.after_flush(AfterFlush::Reply(reply)),
            Input::Close { reply } => self.close_waiters.push(reply),
            Input::Peer(input) => self.step_peer(input),
            Input::Lifecycle(event) => {
                if let Some(event) = self.gate.admit_event(event) {
                    self.step_lifecycle(event).await?;
                }
            }
            Input::Migration(MigrationInput::Precopy { region, reply }) => step_precopy(shard, region, reply),
            Input::Migration(MigrationInput::Freeze { region, reply }) => self.frozen.freeze(shard, region, reply),
            Input::Migration(MigrationInput::Unfreeze(region)) => unfreeze(shard, region),
            Input::Migration(MigrationInput::ReclaimLeadership(region)) => step_reclaim(shard, region),
            Input::Merge(MergeInput::Check(region)) => check_merge(shard, region, ready),
            Input::Merge(MergeInput::Fence { target, epoch }) => step_fence(shard, target, epoch),
            Input::Merge(MergeInput::StepFinished(region)) => step_merge_proposal_done(shard, region),
            Input::ImportVerified { import, files } => step_verified(shard, import, files, &mut self.flusher).await?,
            Input::Stats(StatsInput::Measure { region, reply }) => step_measure(shard, region, reply),
            Input::Stats(StatsInput::Measured { plan, before, result, reply }) => {
                step_measured(shard, plan, &before, result, reply)
            }
            Input::Stats(StatsInput::Forget { range, reply }) => step_forget_sizes(shard, &range.0, &range.1, reply),
            Input::Stats(StatsInput::Save(region)) => save_stats(shard, region),
            Input::Engine(EngineInput::Flushed(result)) => {
                if self.flusher.finish(shard, result)? {
                    self.log.on_flushed();
                    self.run_flushed().await?;
                }
            }
            Input::Engine(EngineInput::SstOpFinished(result)) => self.finish_sst_op(result).await?,
        }
        Ok(())
    }

    fn step_peer(&mut self, input: PeerInput) {
        let (shard, ready) = (&self.shard, &mut self.ready);
        match input {
            PeerInput::Activate(region) | PeerInput::ForceCampaign(region) => {
                if activate_peer(shard, region, matches!(input, PeerInput::ForceCampaign(_)), ready) {
                    // The peer may be a merge source that its target is waiting for.
                    self.merges.recheck();
                }
            }
            PeerInput::Wake(region) => step_wake(shard, region, ready),
            PeerInput::Fetched { region, low, entries } => step_fetched(shard, region, low, entries, ready),
            PeerInput::SnapshotSent { region, to } => step_snapshot_sent(shard, region, to),
            PeerInput::TransferLeader { region, to } => step_transfer(shard, region, to, ready),
            PeerInput::StepDown(region) => step_down_source(shard, region, ready),
            PeerInput::Unreachable { region, peer } => {
                if let Some(local) = shard.peers.borrow_mut().get_mut(&region) {
                    local.raft.handle(RaftInput::Unreachable { peer });
                    if let Some(remote) = local.meta.region.peers.iter().find(|remote| remote.id == peer.0) {
                        *shard.ctx.metrics.raft().unreachable.borrow_mut().entry(remote.store_id).or_default() += 1;
                    }
                }
            }
        }
    }

    async fn step_lifecycle(&mut self, event: LifecycleInput) -> Result<(), ShardFailure> {
        let (shard, flusher, log) = (&self.shard, &mut self.flusher, &self.log);
        match event {
            LifecycleInput::Create { region, reply } => drop(reply.send(step_create(shard, *region, log).await?)),
            LifecycleInput::Install { record, tail, leader_seen_at, reply } => {
                drop(reply.send(install_migrated(shard, *record, tail, leader_seen_at, log).await?));
            }
            LifecycleInput::MigrateOut { region, reply } => {
                drop(reply.send(remove_migrated(shard, region, log).await?))
            }
            LifecycleInput::Destroy { region, peer, reply } => {
                step_destroy(shard, region, peer, reply, flusher, log).await?
            }
            LifecycleInput::Ingest { record, reply } => step_ingest(shard, record, reply, flusher, log).await?,
            LifecycleInput::AdoptTombstones { tombstones, reply } => {
                adopt_tombstones(shard, tombstones).await?;
                let _ = reply.send(Ok(()));
            }
            LifecycleInput::Rebuild { region, how, reply } => step_rebuild(shard, region, how, reply, flusher),
        }
        Ok(())
    }

    fn step_tick(&mut self) {
        let (shard, started) = (&self.shard, executor::now());
        shard.inbox.start_tick();
        shard.read_cache.release_snapshot();
        self.merges.recheck();
        tick_awake(shard, |region, peer| {
            tick_merge(shard, region, peer);
            tick_force(&shard.ctx, peer, &mut self.ready);
            tick_verdicts(shard, peer);
            check_leader_missing(shard, peer);
            tick_peer(&shard.ctx, peer, &mut self.ready);
        });
        shard.ctx.metrics.raft().ticks.observe(executor::now().since(started));
        if tick_repairs(shard)
            && !self.is_engine_busy()
            && !self.overtaker.is_marked()
            && let Some(numbers) = drop_dead_files(shard)
        {
            self.gate.close(SstOp::Drop(numbers));
        }
    }

    /// Executes the peers' Raft effects until none are left, alternating log writes and apply passes.
    async fn drain_effects(&mut self) -> Result<(), ShardFailure> {
        let shard = &self.shard.clone();
        let mut refills = 0;
        loop {
            collect_effects(shard, &mut self.ready);
            if refills < REFILLS_PER_TURN && self.may_refill() {
                refills += 1;
                for write in shard.inbox.take_writes() {
                    self.step(write).await?;
                }
                collect_effects(shard, &mut self.ready);
            }
            self.release_barriers();
            if shard.ctx.config.is_injected(InjectedBug::AckBeforeLog) {
                self.apply_unlogged().await?;
            }
            let unlogged = self.write_log().await?;
            send_persisted_messages(shard, &mut self.ready);
            conf_changes_logged(shard, &mut self.ready);
            notify_persisted(shard, &mut self.ready, &self.log);
            if let Some(unlogged) = unlogged {
                self.ready.restore(unlogged);
                self.apply_committed().await?;
                self.step_routine().await?;
            } else if self.ready.is_drained() {
                return Ok(());
            }
            collect_effects(shard, &mut self.ready);
            if self.ready.has_committed() && !self.ready.has_committed_only_writes() {
                self.apply(Vec::new()).await?;
            }
        }
    }

    /// Returns whether to propose the queued writes before the committed entries are applied. A large backlog waits for
    /// the next turn, so that flushes start in time.
    fn may_refill(&mut self) -> bool {
        let is_small = (1..=self.shard.ctx.config.entry_cut_bytes).contains(&self.shard.inbox.bytes());
        is_small && self.ready.has_committed_only_writes() && self.writes_held_until().is_none()
    }

    /// The injected bug that applies entries and responds before the log write.
    async fn apply_unlogged(&mut self) -> Result<(), ShardFailure> {
        notify_persisted(&self.shard, &mut self.ready, &self.log);
        let records = self.ready.drain_records().collect();
        collect_effects(&self.shard, &mut self.ready);
        self.apply(Vec::new()).await?;
        self.ready.restore_records(records);
        Ok(())
    }

    /// Applies the `deferred` entries and then the newly committed ones. While a peer's entries are deferred,
    /// [`raftstore::RaftConfig::applying_bytes_max`] bounds its backlog.
    async fn apply(&mut self, mut deferred: CommittedEntries) -> Result<(), ShardFailure> {
        deferred.append(&mut self.ready.take_committed());
        self.flusher.record_writers(&self.shard, &deferred);
        let pass = ApplyPass::new(&self.shard, &self.log, &mut self.ready, &mut self.merges, self.gate.is_ingesting());
        self.flusher.count_txn_bytes(pass.run(deferred, &mut self.gate).await?);
        Ok(())
    }

    fn is_engine_busy(&self) -> bool {
        self.flusher.is_running() || self.gate.is_closed()
    }

    /// Runs between turns: starts a flush if one is due, and lets the log recycle its unused segments.
    async fn maintain(&mut self) -> Result<(), ShardFailure> {
        let (shard, log) = (&self.shard.clone(), self.log.raft_log().clone());
        let ctx = &shard.ctx;
        ctx.metrics.log_bytes.set(log.size_bytes());
        ctx.metrics.log_unflushed_bytes.set(log.unflushed_bytes());
        ctx.metrics.inbox_bytes.set(shard.inbox.bytes() as u64);
        if !self.gate.is_closed() {
            self.flusher.start_if_due(shard, &self.log);
        }
        self.log.maintain().await;
        // At the replay cap, block the loop until the running flush or SST operation finishes. This is the last resort
        // after flow control. An exhausted disk may never allow a flush, so writes are refused instead in that case.
        while self.is_engine_busy()
            && log.unflushed_bytes() >= ctx.config.replay_cap_bytes
            && ctx.disk() < DiskUsage::Exhausted
        {
            let _urgency = ctx.resources.disk_budget.hurry_flushes();
            let completion = loop {
                match shard.inbox.take_engine_completion() {
                    Some(completion) => break completion,
                    None => executor::sleep(Duration::from_millis(1)).await,
                }
            };
            self.step(completion).await?;
            if !self.gate.is_closed() {
                self.flusher.start_if_awaited(shard, &self.log);
            }
        }
        Ok(())
    }

    /// Runs the actions whose flush has finished, until one of them starts an ingest.
    async fn run_flushed(&mut self) -> Result<(), ShardFailure> {
        let (shard, log) = (&self.shard, &self.log);
        while !self.gate.is_closed()
            && let Some(action) = self.flusher.pop_flushed()
        {
            match action {
                AfterFlush::Reply(reply) => drop(reply.send(())),
                AfterFlush::Destroy { region, reply } => destroy_flushed(shard, region, reply, log).await?,
                AfterFlush::Ingest { record, reply, keeps_log } => {
                    if let Some(ingesting) = ingest_flushed(shard, record, reply, keeps_log, log).await? {
                        self.gate.close(SstOp::Ingest(ingesting));
                    }
                }
                AfterFlush::Ingested { record, reply } => ingest_done(shard, record, reply, log).await?,
                AfterFlush::Import { import, files } => {
                    if import_flushed(shard, import, files) {
                        self.gate.close(SstOp::Import(import));
                    }
                }
                AfterFlush::Imported { import, result } => resume_imported(shard, import, result, &mut self.ready),
                AfterFlush::Merge { target } => merge_flushed(shard, target, &mut self.ready, log).await?,
                AfterFlush::Rebuild { region, records, reply } => {
                    rebuild_flushed(shard, region, records, reply, log).await?
                }
            }
        }
        Ok(())
    }

    /// Handles the end of an ingest or of a removal of corrupt SSTs, and resumes the work that was deferred.
    async fn finish_sst_op(&mut self, result: Result<(), EngineError>) -> Result<(), ShardFailure> {
        let (operation, entries, events) = self.gate.open();
        match operation {
            SstOp::Drop(numbers) => files_dropped(&self.shard, &numbers, result)?,
            SstOp::Import(import) => finish_import(&self.shard, import, result, &mut self.flusher).await?,
            SstOp::Ingest(ingesting) => {
                result.map_err(engine_failed)?;
                finish_ingest(&self.shard, *ingesting, &mut self.flusher, &self.log).await?;
            }
        }
        // Apply the deferred entries first: the deferred events may replace their peers.
        self.apply(entries).await?;
        self.shard.inbox.requeue(events);
        self.run_flushed().await
    }
}

/// Runs instead of the turns if the log is corrupt. Rejects every request, and returns the reply of `Close`.
async fn reject_until_closed(shard: &Shard) -> oneshot::Sender<()> {
    let corrupt = RegionError::LogCorrupt;
    loop {
        while let Some(input) = shard.inbox.pop() {
            match input {
                Input::Close { reply } => return reply,
                Input::Propose { region, replies, .. } => replies.respond(Err(corrupt(region))),
                Input::Read { region, reply } => drop(reply.send(Err(corrupt(region)))),
                Input::Migration(MigrationInput::Freeze { region, reply }) => drop(reply.send(Err(corrupt(region)))),
                Input::Lifecycle(event) => event.reject(corrupt),
                Input::Flush { reply } | Input::Barrier { reply } => drop(reply.send(())),
                Input::RecordVote { reply, .. } => drop(reply.send(false)),
                _ => {}
            }
        }
        shard.inbox.notified().await;
    }
}

/// Returns the first id for the proposals and reads of this run of the shard. The start time in nanoseconds is
/// hashed to 62 bits, so each id used by an earlier run or another shard collides with a probability of 2^-60.
fn first_request_id(shard: &Shard) -> u64 {
    let started = [executor::unix_time().0, executor::now().0, u64::from(shard.ctx.id.0), shard.peers.last_event()];
    started.into_iter().fold(shard.ctx.seed, hash::fold) >> 2
}

/// Closes the shard: rejects new writes, applies pending proposals, flushes the engine and seals the log.
pub async fn close(shard: &Shard) {
    persist_sole_voter_locks(shard).await;
    shard.run_state.start_closing();
    let (reply, receiver) = oneshot::channel();
    shard.inbox.push(Input::Close { reply });
    // If the Raft loop has already exited, there is nothing to close.
    let _ = receiver.await;
}
