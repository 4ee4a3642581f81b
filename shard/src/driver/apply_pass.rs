//! Applies committed entries to the engine, and responds to their proposals.
//!
//! One write batch holds the changes of many regions together with their applied indexes, so the engine always has a
//! prefix of each log. Responses, reads and the children of splits wait until the batch is written. A merge or an
//! import needs more than the batch: it parks its region's later entries, and the other regions go on.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use base::{Instant, RegionId};
use engine::EncodedBatch;
use mvcc::txn::TimeStamp;
use proto::metapb;
use proto::raft_serverpb::MergeState;
use raftlog::LifecycleKind;
use raftstore::eraftpb::ConfChangeV2;
use raftstore::{Committed, Input as RaftInput};

use crate::admin::merge_commit::MergeTargets;
use crate::admin::region_size::measure_if_due;
use crate::apply::{
    Outcome, PreparedWrite, apply_conf_change, apply_entry, apply_flashback, apply_merge_state, apply_split,
    apply_unchecked, committed_import, committed_merge, maybe_tampered, removes_self,
};
use crate::consistency::session::pin;
use crate::context::{ShardContext, ShardEvent};
use crate::driver::sst_gate::SstGate;
use crate::import::ingest::pause_at_import;
use crate::lifecycle::event::{claim_peer, fresh_peer};
use crate::lifecycle::record::{initial_hard_state, lifecycle_record, start_effect};
use crate::lifecycle::removal::{log_conf_change, start_removal};
use crate::peer::{PausedImport, PeerMeta, PeerState, Phase, Waiter, WriteResponse};
use crate::raft::{LogWriter, retry_campaign};
use crate::state::taps::TappedEntry;
use crate::state::{Background, MergeInput, PeerInput, RangeChange, Shard, WRITE_PAUSE_MAX, write_cost};
use crate::types::{CommittedEntries, InjectedBug, ReadyBatch, RegionError, ShardFailure, SplitRecord, add, put_event};

/// Room in a batch for the apply state of a peer.
const APPLY_STATE_BYTES: usize = 256;

/// What the new peers of a split take from their parent.
#[derive(Clone, Copy)]
struct Inherited {
    resolved_ts: Option<TimeStamp>,
    corruptions_repaired: u64,
    has_caught_up: bool,
    was_alone_at_loss: bool,
}

/// A peer that a split has created.
struct Child {
    meta: PeerMeta,
    is_parent_leader: bool,
    inherited: Inherited,
}

/// The entry at which a comparison pins a peer's data.
struct Barrier {
    region: RegionId,
    index: u64,
    session: u64,
}

/// One apply pass: a write batch, and the actions that follow its write.
pub(crate) struct ApplyPass<'a> {
    shard: &'a Rc<Shard>,
    log: &'a LogWriter,
    ready: &'a mut ReadyBatch,
    merges: &'a mut MergeTargets,
    /// The longest pause before a write that the engine has refused is retried.
    write_pause_max: Duration,
    batch: EncodedBatch,
    /// When the turn's log write became durable.
    persisted: Instant,
    started: Instant,
    /// Bytes of locks and write records applied.
    txn_bytes: u64,
    /// The regions whose apply state must be written with `batch`.
    touched: BTreeSet<RegionId>,
    responses: Vec<(Waiter, Result<WriteResponse, RegionError>)>,
    children: Vec<Child>,
    tapped: Vec<TappedEntry>,
    regions_to_report: Vec<RegionId>,
    barriers: Vec<Barrier>,
    /// A [`ShardEvent::Split`] for each applied split.
    splits: Vec<ShardEvent>,
}

impl<'a> ApplyPass<'a> {
    pub(crate) fn new(
        shard: &'a Rc<Shard>,
        log: &'a LogWriter,
        ready: &'a mut ReadyBatch,
        merges: &'a mut MergeTargets,
        is_ingesting: bool,
    ) -> ApplyPass<'a> {
        ApplyPass {
            shard,
            log,
            ready,
            merges,
            // An ingest lets writes through only briefly between two of its files, so retry often.
            write_pause_max: if is_ingesting { Duration::from_millis(1) } else { WRITE_PAUSE_MAX },
            batch: shard.ctx.engine.batch(),
            persisted: log.written_at(),
            started: executor::now(),
            txn_bytes: 0,
            touched: BTreeSet::new(),
            responses: Vec::new(),
            children: Vec::new(),
            tapped: Vec::new(),
            regions_to_report: Vec::new(),
            barriers: Vec::new(),
            splits: Vec::new(),
        }
    }

    /// Applies the entries that `gate` admits. Returns the bytes of locks and write records among them.
    pub(crate) async fn run(mut self, committed: CommittedEntries, gate: &mut SstGate) -> Result<u64, ShardFailure> {
        let entry_bytes = committed.iter().flat_map(|(_, entries)| entries).map(|next| next.entry.data.len());
        let bytes = entry_bytes.sum::<usize>() + committed.len() * APPLY_STATE_BYTES;
        self.batch = EncodedBatch::with_capacity(bytes.min(2 * self.shard.ctx.config.entry_cut_bytes));
        for (region, entries) in committed {
            if let Some(entries) = gate.admit_entries(region, entries) {
                self.apply(region, entries).await?;
            }
        }
        self.write_pass().await?;
        if bytes > 0 {
            self.shard.ctx.metrics.raft().applies.observe(executor::now().since(self.started), 1);
        }
        Ok(self.txn_bytes)
    }

    /// Applies entries of `region`, in batches of about `entry_cut_bytes`, each with its peers' apply states.
    async fn apply(&mut self, region: RegionId, entries: Vec<Committed>) -> Result<(), ShardFailure> {
        let mut entries = entries.into_iter().peekable();
        if entries.peek().is_none() {
            // The peer has resumed after an import, and its applied index has advanced.
            self.apply_some(region, &mut entries, None);
        }
        while let Some(next) = entries.peek() {
            let prepared = if self.is_large(next) { Box::pin(self.prepare(region, next)).await? } else { None };
            self.apply_some(region, &mut entries, prepared);
            if self.is_batch_complete() {
                self.write_pass().await?;
                executor::yield_now().await;
            }
        }
        Ok(())
    }

    fn is_large(&self, next: &Committed) -> bool {
        next.entry.data.len() > self.shard.ctx.config.entry_cut_bytes * 2
    }

    /// Writes the pending batch, and builds that of a large entry in the blocking pool.
    async fn prepare(&mut self, region: RegionId, next: &Committed) -> Result<Option<PreparedWrite>, ShardFailure> {
        if !raftstore::command::Command::is_write(&next.entry) {
            return Ok(None);
        }
        self.write_pass().await?;
        let Some(meta) = self.shard.peers.borrow().get(&region).map(|peer| peer.meta.clone()) else { return Ok(None) };
        let entry = next.entry.clone();
        Ok(executor::blocking(executor::Class::Raft, move || PreparedWrite::new(&meta, &entry)).await)
    }

    /// A comparison hashes the engine's contents, so its barrier must be the last of a batch.
    fn is_batch_complete(&self) -> bool {
        write_cost(&self.batch) >= self.shard.ctx.config.entry_cut_bytes || !self.barriers.is_empty()
    }

    /// Applies entries of one region until the batch is full, or the next entry is large. `prepared` is for the first.
    fn apply_some(
        &mut self,
        region: RegionId,
        entries: &mut std::iter::Peekable<std::vec::IntoIter<Committed>>,
        mut prepared: Option<PreparedWrite>,
    ) {
        let (ctx, mut peers) = (&self.shard.ctx, self.shard.peers.borrow_mut());
        // A stopped peer applies nothing more, because the flush that it waits for might miss those writes. A peer that
        // a committed entry has removed applies nothing more either.
        let Some(peer) =
            peers.get_mut(&region).filter(|peer| peer.phase != Phase::Stopped && !peer.removal.pending_remove)
        else {
            entries.by_ref().for_each(drop);
            return;
        };
        if !peer.merging.parked.is_empty() {
            peer.merging.parked.extend(entries);
            return;
        }
        if let Some(paused) = &mut peer.imports.paused {
            paused.later.extend(entries);
            return;
        }
        self.touched.insert(region);
        while !self.is_batch_complete() {
            let Some(Committed { entry, proposal }) = entries.next() else { return };
            if removes_self(&peer.meta, &entry) {
                start_removal(self.shard, region, peer);
                entries.by_ref().for_each(drop);
                return;
            }
            if committed_merge(&peer.meta, &entry).is_some() {
                (peer.merging.is_stranded, peer.merging.has_silent_leader) = (false, false);
                peer.merging.parked.push(Committed { entry, proposal });
                peer.merging.parked.extend(entries);
                self.merges.add(region);
                return;
            }
            if let Some(ingest) = committed_import(&peer.meta, &entry) {
                self.shard.peers.plans.void(RangeChange::Import, &peer.meta.region);
                // Their engine snapshots would see the ingested files.
                peer.consistency.sessions.clear();
                let (committed, pause) = (Committed { entry, proposal }, self.ready.next_request_id());
                return pause_at_import(
                    self.shard,
                    peer,
                    PausedImport::new(pause, ingest, committed, entries.collect()),
                );
            }
            add(&ctx.metrics.applied_total, 1);
            let entry = maybe_tampered(&ctx.config, peer, entry);
            let effect = match (ctx.config.is_injected(InjectedBug::EpochUnchecked), prepared.take()) {
                (true, _) => apply_unchecked(&mut peer.meta, &entry, &mut self.batch),
                (false, Some(prepared)) => prepared.apply(&mut peer.meta, &entry, &mut self.batch),
                (false, None) => apply_entry(&mut peer.meta, &entry, &mut self.batch),
            };
            peer.consistency.hash_checkpoints.record(&peer.meta);
            if let Some(ts) = effect.oldest_ts {
                self.shard.peers.plans.void(RangeChange::Versions(ts), &peer.meta.region);
            }
            self.tapped.extend(self.shard.taps.capture(&ctx.engine, region, &entry, &effect));
            self.txn_bytes += effect.txn_bytes;
            peer.activity.record_write(effect.keys, effect.bytes);
            let mut done = WriteResponse { index: entry.index, ..Default::default() };
            let mut result = Ok(());
            match effect.outcome {
                Outcome::Done => {}
                Outcome::Refused(error) => result = Err(error),
                Outcome::Hash { session } => {
                    self.barriers.extend(session.map(|session| Barrier { region, index: entry.index, session }));
                }
                Outcome::ConfChange { change, region: next } => self.apply_conf_change(peer, entry.index, change, next),
                Outcome::Merging { region: next, merge } => self.apply_merge_state(peer, next, merge),
                Outcome::Flashback(next) => self.apply_flashback(peer, next),
                Outcome::Split(regions) => {
                    done.regions = regions.clone();
                    self.apply_split(peer, entry.index, regions);
                }
            }
            if let Some(waiter) = proposal.and_then(|id| peer.proposals.waiting.remove(&id)) {
                self.responses.push((waiter, result.map(|()| done)));
            }
            if entries.peek().is_some_and(|next| self.is_large(next)) {
                return;
            }
        }
    }

    fn apply_conf_change(&mut self, peer: &mut PeerState, index: u64, change: ConfChangeV2, next: metapb::Region) {
        let (ctx, region) = (&self.shard.ctx, peer.meta.region_id());
        let before = peer.meta.region.clone();
        self.record_membership_change(&before);
        apply_conf_change(&mut peer.meta, next.clone(), &mut self.batch);
        self.shard.peers.reindex(&before, &peer.meta.region);
        peer.lease.revoke();
        if peer.is_leader() || !ctx.config.is_injected(InjectedBug::ConfChangeIgnored) {
            peer.raft.handle(RaftInput::ConfChanged { change, region: next });
        }
        // A demoting voter can win an election and then apply its own demotion. Raft would keep it leading.
        if peer.raft.is_leader() && peer.meta.peer.role() == metapb::PeerRole::Learner && !peer.is_force_leader() {
            peer.raft.handle(RaftInput::StepDown);
        }
        log_conf_change(self.shard, region, peer, &before, index, self.ready);
        self.regions_to_report.push(region);
    }

    /// Applies a PrepareMerge or, without a `merge`, a RollbackMerge.
    fn apply_merge_state(&mut self, peer: &mut PeerState, next: metapb::Region, merge: Option<MergeState>) {
        let (ctx, region) = (&self.shard.ctx, peer.meta.region_id());
        add(&ctx.metrics.merge_rollbacks_total, u64::from(merge.is_none()));
        let frozen = merge.is_some();
        (peer.merging.prepared_at, peer.merging.checks, peer.merging.ticks) = (None, 0, 0);
        self.record_membership_change(&next);
        apply_merge_state(&mut peer.meta, next, merge, &mut self.batch);
        peer.raft.set_region((*peer.meta.region).clone());
        peer.lease.revoke();
        self.regions_to_report.push(region);
        // The coordinator withholds the region's heartbeats from PD until its region map has the new
        // version.
        ctx.emit(ShardEvent::RangeChanged { region: (*peer.meta.region).clone(), bytes: peer.meta.approximate_bytes });
        if frozen {
            tracing::info!(%region, is_leader = peer.is_leader(), "merge prepared, region frozen");
            // Send the commit index to the followers without waiting for the next heartbeat.
            peer.raft.handle(RaftInput::Ping);
            self.shard.inbox.push(MergeInput::Check(region));
        }
    }

    fn apply_flashback(&mut self, peer: &mut PeerState, next: metapb::Region) {
        let region = peer.meta.region_id();
        tracing::info!(%region, start_ts = next.flashback_start_ts, active = next.is_in_flashback, "flashback");
        if !next.is_in_flashback {
            peer.proposals.last_flashback_ts =
                peer.proposals.last_flashback_ts.max(peer.meta.region.flashback_start_ts);
        }
        let before = peer.meta.region.clone();
        apply_flashback(&mut peer.meta, next, &mut self.batch);
        self.shard.peers.reindex(&before, &peer.meta.region);
        peer.raft.set_region((*peer.meta.region).clone());
        peer.pessimistic_locks.clear();
        self.regions_to_report.push(region);
    }

    fn record_membership_change(&self, region: &metapb::Region) {
        let ctx = &self.shard.ctx;
        if !ctx.config.is_injected(InjectedBug::HibernationIgnoresMissedRemoval) {
            ctx.resources.liveness.record_membership_change(region);
        }
    }

    /// Applies a split and queues its lifecycle record. `write_pass` starts the children.
    fn apply_split(&mut self, peer: &mut PeerState, index: u64, mut regions: Vec<metapb::Region>) {
        let event = self.shard.peers.next_event();
        let (resolved_ts, before) = (peer.resolved_ts(), peer.meta.region.clone());
        let claim = |child: &PeerMeta| claim_peer(self.shard, child);
        let children = apply_split(&mut peer.meta, regions.clone(), self.shard.ctx.store, &mut self.batch, claim);
        peer.record_split(&regions);
        let created: BTreeSet<u64> = children.iter().map(|child| child.region.id).collect();
        // PD accepts only the report of a whole split.
        let reports = peer.is_leader() && created.len() + 1 == regions.len();
        regions.retain(|region| region.id == before.id || created.contains(&region.id));
        let record = SplitRecord { index, regions: regions.clone() };
        self.shard.peers.reindex(&before, &peer.meta.region);
        assert_ne!(peer.meta.region.region_epoch, before.region_epoch, "a split must void requests of the old epoch");
        peer.inherit_resolved_ts(resolved_ts);
        let starts = children.iter().map(|child| start_effect(child, initial_hard_state())).collect();
        self.ready.add_record(lifecycle_record(event, LifecycleKind::Split, &peer.meta, starts, &record));
        peer.raft.set_region((*peer.meta.region).clone());
        peer.pessimistic_locks.retain_in_region(&peer.meta.region);
        // The children can elect leaders only after the followers have applied the split.
        peer.raft.handle(RaftInput::Ping);
        put_event(&mut self.batch, event);
        add(&self.shard.ctx.metrics.splits_total, 1);
        self.splits.push(ShardEvent::Split { is_leader: reports, regions, bytes: peer.meta.approximate_bytes });
        let inherited = Inherited {
            resolved_ts,
            corruptions_repaired: peer.repair.corruptions_repaired,
            has_caught_up: peer.role.has_caught_up.get(),
            was_alone_at_loss: peer.repair.was_alone_at_loss,
        };
        self.children.extend(children.into_iter().map(|meta| Child {
            meta,
            is_parent_leader: peer.is_leader(),
            inherited,
        }));
        self.shard.run_state.wake(Background::Maintenance);
    }

    /// Writes the pass's batch, responds to its proposals, and starts the children of its splits.
    ///
    /// The engine may flush after any write, so split records must be durable before the batch that creates the
    /// children. Recovery treats a peer that is in the engine but not in the log as log corruption.
    async fn write_pass(&mut self) -> Result<(), ShardFailure> {
        let bugs = [InjectedBug::SplitBeforeRecord, InjectedBug::EngineBeforeRecord];
        if !self.splits.is_empty() && !bugs.into_iter().any(|bug| self.shard.ctx.config.is_injected(bug)) {
            self.log.write(self.ready).await?;
        }
        let mut has_follower = false;
        for region in &self.touched {
            if let Some(peer) = self.shard.peers.borrow_mut().get_mut(region) {
                assert!(
                    peer.meta.applied_index <= peer.raft.committed(),
                    "region {region} applies an uncommitted entry"
                );
                has_follower |= !peer.is_leader();
                peer.migration.record_delta(&peer.meta.region, &self.batch);
                peer.meta.put_applied(&mut self.batch);
            }
        }
        let batch = std::mem::replace(&mut self.batch, self.shard.ctx.engine.batch());
        if batch.count() > 0 {
            let batch = if has_follower { condense(&self.shard.ctx, batch) } else { batch };
            self.shard.write_engine(batch, self.write_pause_max).await?;
        }
        self.tapped.drain(..).for_each(|entry| self.shard.taps.publish(entry));
        let now = executor::now();
        let mut peers = self.shard.peers.borrow_mut();
        for region in std::mem::take(&mut self.touched) {
            let Some(peer) = peers.get_mut(&region) else { continue };
            peer.raft.handle(RaftInput::Applied { index: peer.meta.applied_index });
            self.ready.mark_dirty(region);
            if peer.is_leader() && !peer.role.readable && peer.meta.applied_term == peer.role.term {
                peer.role.readable = true;
                tracing::debug!(%region, term = peer.role.term, "leader is ready");
                self.shard.ctx.emit(ShardEvent::LeaderReady(region));
                peer.report(&self.shard.ctx);
            }
            peer.finish_reads(&self.shard.ctx, self.ready);
            measure_if_due(self.shard, peer);
        }
        for Barrier { region, index, session } in self.barriers.drain(..) {
            let Some(peer) = peers.get_mut(&region) else { continue };
            pin(self.shard, peer, session, index);
        }
        for region in self.regions_to_report.drain(..) {
            if let Some(peer) = peers.get_mut(&region).filter(|peer| peer.is_leader()) {
                peer.report(&self.shard.ctx);
            }
        }
        drop(peers);
        for Child { meta, is_parent_leader: is_leader, inherited } in self.children.drain(..) {
            let region = meta.region_id();
            let mut child = fresh_peer(self.shard, meta, self.log);
            child.inherit_resolved_ts(inherited.resolved_ts);
            child.repair.corruptions_repaired = inherited.corruptions_repaired;
            child.role.has_caught_up.set(inherited.has_caught_up);
            child.repair.was_alone_at_loss = inherited.was_alone_at_loss;
            tracing::debug!(%region, is_leader, "peer created by a split");
            if is_leader && !child.raft.is_sole_voter() {
                retry_campaign(self.shard, &child);
            }
            self.shard.peers.insert_child(child);
            let next = if is_leader { PeerInput::ForceCampaign(region) } else { PeerInput::Activate(region) };
            self.shard.inbox.push_from_loop(next);
        }
        self.splits.drain(..).for_each(|split| self.shard.ctx.emit(split));
        for (waiter, result) in self.responses.drain(..) {
            let (proposed, persisted, committed) = (waiter.proposed, self.persisted, self.started);
            let logged = waiter.logged.unwrap_or(committed);
            let with_times = |done| WriteResponse { proposed, logged, persisted, committed, applied: now, ..done };
            waiter.respond(result.map(with_times));
        }
        Ok(())
    }
}

/// Removes the locks that a batch both takes and releases, as those of delayed entries often do.
fn condense(ctx: &ShardContext, batch: EncodedBatch) -> EncodedBatch {
    match () {
        () if batch.lock_count() < 2 || write_cost(&batch) > ctx.config.entry_cut_bytes => batch,
        () if ctx.config.is_injected(InjectedBug::FollowerKeepsStoredLock) => engine::condense(&batch, |_| true),
        () => ctx.engine.condense(&batch),
    }
}
