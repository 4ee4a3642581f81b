//! Lifecycle events: a peer is created, migrates in, is installed from a snapshot, migrates out, or is destroyed.
//!
//! Each event is durable as a log record before any of its effects reach the engine, so that recovery can redo it:
//!
//! ```text
//!  create, migrate in:    record ─▶ state
//!  migrate out, destroy:  stop peer ─▶ flush ─▶ record ─▶ erase data and state
//!  snapshot with SSTs:    stop peer ─▶ flush ─▶ record `applying` ─▶ erase range, flush, ingest SSTs, state
//!                           ─▶ flush ─▶ record `applied` ─▶ serve, delete files
//!  small snapshot:       [stop peer ─▶ flush ─▶] record `applying` with the data ─▶ erase range, data, state ─▶ serve
//! ```
//!
//! A record that removes a peer or resets its log discards the peer's entries. They may include splits whose new
//! regions still exist, so a flush must precede the record. Flushes and ingests run in the background, and one flush
//! serves all waiting events. Events take effect in order: during an ingest, other events, splits and merges wait.
//! Other entries are applied between two SSTs.
//!
//! A small snapshot is stored in its record and written in one batch with the event number. After a crash the engine
//! has all of it, or recovery redoes it from the record. A new peer needs no flush, because recovery first replays the
//! earlier events that freed its range. A replaced peer loses its entries and does need one.
//!
//! A destroyed peer leaves a tombstone. No peer of that region with the same or a lower id can be created here again.

use base::{Instant, PeerId, RegionId};
use bytes::Bytes;
use futures_channel::oneshot;
use mvcc::Cf;
use prost::Message as _;
use raftstore::LogPosition;

use super::ahead::Delta;
use super::chain::ApplyHash;
use super::directory::Tombstone;
use super::error::RegionError;
use super::flush::AfterFlush;
use super::lease::{no_vote_period, no_vote_ticks};
use super::meta::{INITIAL_INDEX, PeerMeta, erase_range};
use super::peer::{PeerState, Phase};
use super::planted::InjectedBug;
use super::records::{EndRecord, PeerRecord, SHARD_STATE_KEY, ShardState};
use super::recovery::decode_entries;
use super::shard::{Input, Shard, add};
use super::turn::{RaftLoop, ShardFailure, log_failed};
use engine::EncodedBatch;
use raftlog::{HardState, Lifecycle, LifecycleKind, LogEffect, LogEntry, Position, RaftLog, Record, Scope};

/// The state that a migrating peer takes to the target shard, besides its data.
pub(crate) struct Departure {
    pub(crate) record: Box<PeerRecord>,
    /// The unapplied log entries.
    pub(crate) tail: Vec<LogEntry>,
    /// The writes since the pre-copy, if there was one.
    pub(crate) delta: Delta,
    /// The time of the last contact with a leader.
    pub(crate) leader_seen_at: Instant,
}

impl Departure {
    /// Captures the state of a frozen peer, without the log tail.
    pub(crate) fn of(peer: &mut PeerState) -> Departure {
        let (peer_record, delta) = (Box::new(build_peer_record(peer)), peer.delta.take());
        Departure { record: peer_record, tail: Vec::new(), delta, leader_seen_at: peer.leader_seen_at }
    }
}

/// Receives the result of a lifecycle event.
pub(crate) type EventReply = oneshot::Sender<Result<(), RegionError>>;

impl Shard {
    /// Allocates the next event number.
    pub(crate) fn next_event(&self) -> u64 {
        self.last_event.set(self.last_event.get() + 1);
        self.last_event.get()
    }

    /// Persists the record of an event, then writes its effects.
    pub(crate) async fn commit_event(
        &self,
        record: Record,
        batch: EncodedBatch,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        if self.config.is_injected(InjectedBug::EngineBeforeRecord) {
            self.write_engine(batch).await?;
            log.append(record).map_err(log_failed)?;
            return self.commit(log).await;
        }
        log.append(record).map_err(log_failed)?;
        self.commit(log).await?;
        self.write_engine(batch).await
    }

    /// Returns whether `meta`'s peer may be created: the shard has no peer of its region, no local or incoming region
    /// overlaps it, and no peer with the same or a higher id was destroyed.
    pub(crate) fn may_create(&self, meta: &PeerMeta) -> bool {
        let destroyed = self.tombstones.borrow().get(&meta.region_id()).map(|tombstone| tombstone.peer);
        let region = &meta.region;
        destroyed.is_none_or(|destroyed| meta.peer_id() > destroyed)
            && !self.is_reserved_by_other(meta.region_id(), &region.start_key, &region.end_key)
            && !self.peers.borrow().values().any(|peer| {
                let other = &peer.meta.region;
                other.id == region.id
                    || base::keys::overlaps(&other.start_key, &other.end_key, &region.start_key, &region.end_key)
            })
    }

    /// Creates the initial peer of a region, with no data.
    pub(crate) async fn step_create(
        &self,
        region: proto::metapb::Region,
        log: &RaftLog,
    ) -> Result<Result<(), RegionError>, ShardFailure> {
        let Some(meta) = PeerMeta::initial(region.clone(), self.store).filter(|meta| self.may_create(meta)) else {
            return Ok(Err(RegionError::StaleCommand));
        };
        let id = meta.region_id();
        let event = self.next_event();
        let starts = vec![start_effect(&meta, initial_hard_state())];
        let record = PeerRecord {
            region: Some(region),
            peer_id: meta.peer.id,
            term: INITIAL_INDEX,
            applied_index: INITIAL_INDEX,
            applied_term: INITIAL_INDEX,
            ..Default::default()
        };
        let record = lifecycle_record(event, LifecycleKind::Created, &meta, starts, &record);
        let mut batch = self.engine.batch();
        erase_range(&mut batch, &meta.region.start_key, &meta.region.end_key);
        meta.put_all(&mut batch);
        put_event(&mut batch, event);
        self.commit_event(record, batch, log).await?;
        let peer = self.fresh_peer(meta, log);
        self.peers.borrow_mut().insert(id, peer);
        self.push(Input::Activate(id));
        Ok(Ok(()))
    }

    /// Installs a migrated peer whose data is durable in this engine. The peer stays inactive until it is activated.
    pub(crate) async fn install(
        &self,
        peer_record: PeerRecord,
        tail: Vec<LogEntry>,
        leader_seen_at: Instant,
        log: &RaftLog,
    ) -> Result<Result<(), RegionError>, ShardFailure> {
        let Some(meta) = meta_from_record(&peer_record, self.store).filter(|meta| self.may_create(meta)) else {
            return Ok(Err(RegionError::StaleCommand));
        };
        let region = meta.region_id();
        let event = self.next_event();
        let starts = vec![start_effect_with(&meta, hard_state_from_record(&peer_record), &tail)];
        let record = lifecycle_record(event, LifecycleKind::MigratedIn, &meta, starts, &peer_record);
        let mut batch = self.engine.batch();
        meta.put_all(&mut batch);
        put_event(&mut batch, event);
        if self.config.is_injected(InjectedBug::MoveWithoutHome) {
            self.write_engine(batch).await?;
        } else {
            self.commit_event(record, batch, log).await?;
        }
        let peer = self.inactive_peer(
            meta,
            logged_hard_state(log, region, hard_state_from_record(&peer_record)),
            tail,
            Some(leader_seen_at),
        )?;
        self.peers.borrow_mut().insert(region, peer);
        add(&self.metrics.moves_in_total, 1);
        Ok(Ok(()))
    }

    /// Builds an inactive peer with `tail` as its log. Without `leader_seen_at` it delays voting as after a restart.
    pub(crate) fn inactive_peer(
        &self,
        meta: PeerMeta,
        state: HardState,
        tail: Vec<LogEntry>,
        leader_seen_at: Option<Instant>,
    ) -> Result<PeerState, ShardFailure> {
        let mut init = raftstore::PeerInit::first((*meta.region).clone(), meta.peer);
        init.seed = self.seed;
        init.quiet_ticks = if leader_seen_at.is_some() { 0 } else { no_vote_ticks(&self.config) };
        init.hard_state.term = state.term;
        init.hard_state.vote = state.vote;
        init.hard_state.commit = meta.applied_index;
        init.applied = LogPosition { index: meta.applied_index, term: meta.applied_term };
        init.truncated = init.applied;
        init.entries = decode_entries(tail).collect();
        let raft = raftstore::Peer::new(init, &self.config.raft).map_err(|error| {
            ShardFailure::Log(format!("failed to restore the peer of region {}: {error}", meta.region.id))
        })?;
        let mut peer = PeerState::new(meta, raft, Phase::Inactive);
        if let Some(leader_seen_at) = leader_seen_at {
            (peer.leader_seen_at, peer.no_vote_until) = (leader_seen_at, leader_seen_at + no_vote_period(&self.config));
        }
        Ok(peer)
    }

    /// Removes a peer that has migrated to another shard. The migration task has already flushed this shard.
    pub(crate) async fn remove_migrated(
        &self,
        region: RegionId,
        log: &RaftLog,
    ) -> Result<Result<(), RegionError>, ShardFailure> {
        let Some(meta) = self.peers.borrow().get(&region).map(|peer| peer.meta.clone()) else {
            return Ok(Err(RegionError::RegionNotFound(region)));
        };
        let event = self.next_event();
        let mut batch = self.engine.batch();
        meta.erase(&mut batch);
        put_event(&mut batch, event);
        if let Some(mut peer) = self.peers.borrow_mut().remove(&region) {
            peer.fail_waiters(&RegionError::InTransition(region));
        }
        self.commit_event(removal_record(event, LifecycleKind::MigratedOut, &meta), batch, log).await?;
        Ok(Ok(()))
    }

    /// Stops a peer, and queues its destruction for after the next flush.
    pub(crate) async fn step_destroy(
        &self,
        region: RegionId,
        peer: PeerId,
        reply: EventReply,
        turn: &mut RaftLoop,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        let local = self.peers.borrow().get(&region).map(|local| local.meta.peer_id());
        let stopped = match local {
            None => Err(RegionError::RegionNotFound(region)),
            Some(actual) if actual != peer => Err(RegionError::MismatchPeerId { region, request: peer, actual }),
            Some(_) => self.stop_peer(region),
        };
        match stopped {
            Ok(()) if self.config.is_injected(InjectedBug::EndWithoutFlush) => {
                return self.destroy_flushed(region, reply, log).await;
            }
            Ok(()) => turn.after_flush.push(AfterFlush::Destroy { region, reply }),
            Err(error) => drop(reply.send(Err(error))),
        }
        Ok(())
    }

    /// Stops the peer of `region`, if any: it no longer accepts, applies or responds to anything. Fails with
    /// `ServerIsBusy` if the peer is migrating, committing a merge or already stopped.
    pub(crate) fn stop_peer(&self, region: RegionId) -> Result<(), RegionError> {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            if !matches!(peer.phase, Phase::Serving | Phase::Corrupt | Phase::Diverged) || peer.merging.committing {
                return Err(busy("the peer is being migrated, merged, replaced or destroyed"));
            }
            peer.phase = Phase::Stopped;
            peer.fail_waiters(&RegionError::Undetermined);
        }
        Ok(())
    }

    /// Destroys a stopped peer whose applied entries are flushed.
    pub(crate) async fn destroy_flushed(
        &self,
        region: RegionId,
        reply: EventReply,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        let meta = self.peers.borrow_mut().remove(&region).map(|peer| peer.meta);
        let meta = meta.expect("a stopped peer exists until it is destroyed");
        let event = self.next_event();
        let mut batch = self.engine.batch();
        meta.destroy(&mut batch);
        put_event(&mut batch, event);
        self.commit_event(removal_record(event, LifecycleKind::Destroyed, &meta), batch, log).await?;
        let tombstone = Tombstone::of(meta.peer_id());
        self.tombstones.borrow_mut().insert(region, tombstone.clone());
        self.outlet.peer_destroyed(self.id, region, tombstone);
        let _ = reply.send(Ok(()));
        Ok(())
    }
}

pub(crate) fn busy(reason: &str) -> RegionError {
    RegionError::ServerIsBusy { reason: reason.into(), backoff_ms: 100 }
}

/// Returns the range of `meta`'s region, without the `z` prefix.
pub(crate) fn range_of(meta: &PeerMeta) -> (Bytes, Bytes) {
    (meta.region.start_key.clone(), meta.region.end_key.clone())
}

/// Records `event` as the last lifecycle event whose effects are in the engine.
pub(crate) fn put_event(batch: &mut EncodedBatch, event: u64) {
    batch.put(Cf::Raft, SHARD_STATE_KEY, &ShardState { last_event: event }.encode_to_vec());
}

/// Builds a lifecycle record for `meta`'s peer.
pub(crate) fn lifecycle_record(
    event: u64,
    kind: LifecycleKind,
    meta: &PeerMeta,
    effects: Vec<LogEffect>,
    payload: &impl prost::Message,
) -> Record {
    let scope = Scope {
        conf_ver: meta.conf_ver(),
        version: meta.version(),
        start: meta.region.start_key.clone(),
        end: meta.region.end_key.clone(),
        applied: meta.applied_index,
        migration_number: meta.migration_number,
    };
    Record::Lifecycle(Lifecycle {
        event,
        kind,
        region: meta.region_id(),
        peer: meta.peer_id(),
        scope,
        effects,
        payload: payload.encode_to_vec().into(),
    })
}

/// Builds the record that removes a peer from this shard.
pub(crate) fn removal_record(event: u64, kind: LifecycleKind, meta: &PeerMeta) -> Record {
    let (start, end) = range_of(meta);
    let record = EndRecord { applied_index: meta.applied_index, start, end, migration_number: meta.migration_number };
    let ends = vec![LogEffect::End { region: meta.region_id(), peer: meta.peer_id() }];
    lifecycle_record(event, kind, meta, ends, &record)
}

/// Returns the effect that starts the log of `meta`'s peer after its applied index.
pub(crate) fn start_effect(meta: &PeerMeta, hard_state: HardState) -> LogEffect {
    start_effect_with(meta, hard_state, &[])
}

/// Like [`start_effect`], with `tail` as the first entries.
pub(crate) fn start_effect_with(meta: &PeerMeta, hard_state: HardState, tail: &[LogEntry]) -> LogEffect {
    LogEffect::Start {
        region: meta.region_id(),
        peer: meta.peer_id(),
        hard_state,
        truncated: Position { index: meta.applied_index, term: meta.applied_term },
        entries: tail.to_vec(),
    }
}

/// Returns the hard state of a new region's peers.
pub(crate) fn initial_hard_state() -> HardState {
    HardState { term: INITIAL_INDEX, vote: 0, commit: INITIAL_INDEX }
}

/// Returns the hard state of a peer whose log was just started with `state`. The log never reverts a term or vote,
/// including one cast while the peer was uninitialized.
pub(crate) fn logged_hard_state(log: &RaftLog, region: RegionId, state: HardState) -> HardState {
    log.peer(region).and_then(|peer| peer.hard_state).unwrap_or(state)
}

/// Builds the record that a migrating peer takes to the target shard.
pub(crate) fn build_peer_record(peer: &PeerState) -> PeerRecord {
    let state = peer.raft.hard_state();
    PeerRecord {
        region: Some((*peer.meta.region).clone()),
        peer_id: peer.meta.peer.id,
        migration_number: peer.meta.migration_number + 1,
        term: state.term,
        vote: state.vote,
        applied_index: peer.meta.applied_index,
        applied_term: peer.meta.applied_term,
        approximate_bytes: peer.meta.approximate_bytes,
        approximate_keys: peer.meta.approximate_keys,
        began_version: peer.meta.began_version,
        merge: peer.meta.merge.clone(),
        apply_hash: peer.meta.apply_hash.record(),
        gc_horizon: None,
    }
}

/// Decodes the peer's metadata from `peer_record`. Returns `None` if the region has no peer with that id on `store`.
pub(crate) fn meta_from_record(peer_record: &PeerRecord, store: base::StoreId) -> Option<PeerMeta> {
    let mut meta =
        PeerMeta::initial(peer_record.region.clone()?, store).filter(|meta| meta.peer.id == peer_record.peer_id)?;
    meta.applied_index = peer_record.applied_index;
    meta.applied_term = peer_record.applied_term;
    meta.migration_number = peer_record.migration_number;
    meta.approximate_bytes = peer_record.approximate_bytes;
    meta.approximate_keys = peer_record.approximate_keys;
    meta.merge.clone_from(&peer_record.merge);
    if peer_record.began_version > 0 {
        meta.began_version = peer_record.began_version;
    }
    meta.apply_hash = ApplyHash::from_record(peer_record.apply_hash, meta.region_id(), peer_record.applied_index);
    Some(meta)
}

/// Returns the hard state in `peer_record`.
pub(crate) fn hard_state_from_record(peer_record: &PeerRecord) -> HardState {
    HardState {
        term: peer_record.term.max(peer_record.applied_term),
        vote: peer_record.vote,
        commit: peer_record.applied_index,
    }
}

/// Returns the region id in `peer_record`; 0 if it has no region.
pub(crate) fn region_of(peer_record: &PeerRecord) -> RegionId {
    RegionId(peer_record.region.as_ref().map_or(0, |region| region.id))
}
