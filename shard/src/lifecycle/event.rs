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
//! A destroyed peer leaves a tombstone, so that no peer of that region with the same or a lower id is created again.

use base::{Instant, PeerId, RegionId};
use mvcc::Cf;
use proto::metapb;
use raftlog::{HardState, LifecycleKind, LogEntry};
use raftstore::LogPosition;

use crate::context::ShardEvent;
use crate::lifecycle::record::{
    initial_hard_state, lifecycle_record, logged_hard_state, removal_record, start_effect, start_effect_with,
};
use crate::peer::{
    INITIAL_INDEX, PeerMeta, PeerState, Phase, erase_range, meta_from_record, no_vote_period, no_vote_ticks,
};
use crate::raft::{AfterFlush, Flusher, LogWriter};
use crate::state::{EventReply, LifecycleInput, PeerInput, Shard, WRITE_PAUSE_MAX};
use crate::types::range_deletes;
use crate::types::{
    InjectedBug, PeerRecord, RegionError, ShardFailure, Tombstone, Tombstones, add, busy, copy_key, decode_entries,
    hard_state_from_record, put_event,
};

/// Creates the local peer of the cluster's first region.
///
/// # Errors
/// [`RegionError::StaleCommand`] if the region has no peer on this store, or already exists on this shard.
pub async fn create_peer(shard: &Shard, region: metapb::Region) -> Result<(), RegionError> {
    shard.call(|reply| LifecycleInput::Create { region: Box::new(region), reply }).await?
}

/// Destroys a peer with its data, log and state. Once this returns, no restart restores the peer, and no peer of
/// the region with the same or a lower id can be created on this shard.
///
/// Costs one shared flush and one durable write. The peer stops accepting, applying and responding at once. Its
/// pending proposals fail with [`RegionError::Undetermined`].
///
/// # Errors
/// [`RegionError::RegionNotFound`]; [`RegionError::MismatchPeerId`]; [`RegionError::ServerIsBusy`] while the peer
/// migrates or is being destroyed. After [`RegionError::Closing`] the outcome is unknown.
pub async fn destroy_peer(shard: &Shard, region: RegionId, peer: PeerId) -> Result<(), RegionError> {
    shard.call(|reply| LifecycleInput::Destroy { region, peer, reply }).await?
}

/// Returns the highest peer of `region` destroyed on this shard, unless a newer peer has existed since.
pub fn tombstone_peer(shard: &Shard, region: RegionId) -> Option<PeerId> {
    shard.peers.tombstones().get(&region).map(|tombstone| tombstone.peer)
}

/// Returns whether `meta`'s peer may be created: the shard has no peer of its region, no local or incoming region
/// overlaps it, and no peer with the same or a higher id was destroyed.
pub(crate) fn may_create(shard: &Shard, meta: &PeerMeta) -> bool {
    let destroyed = shard.peers.tombstones().get(&meta.region_id()).map(|tombstone| tombstone.peer);
    let (id, region) = (meta.region_id(), &meta.region);
    destroyed.is_none_or(|destroyed| meta.peer_id() > destroyed)
        && !shard.incoming_ranges.is_reserved_by_other(id, &region.start_key, &region.end_key)
        && !shard.peers.borrow().contains_key(&id)
        && !shard.peers.overlaps(None, &region.start_key, &region.end_key)
}

/// Claims the creation of `meta`'s peer for this shard. Fails if a split or a snapshot came first, on any shard.
pub(crate) fn claim_peer(shard: &Shard, meta: &PeerMeta) -> bool {
    let is_first = shard.ctx.resources.peers.claim(meta.region_id(), meta.peer_id());
    if !is_first {
        tracing::info!(region = meta.region.id, peer = meta.peer.id, "not creating a peer that the node already knows");
    }
    is_first || shard.ctx.config.is_injected(InjectedBug::PeerCreatedTwice)
}

/// Creates the initial peer of a region, with no data.
pub(crate) async fn step_create(
    shard: &Shard,
    region: proto::metapb::Region,
    log: &LogWriter,
) -> Result<Result<(), RegionError>, ShardFailure> {
    let Some(meta) = PeerMeta::initial(region.clone(), shard.ctx.store).filter(|meta| may_create(shard, meta)) else {
        return Ok(Err(RegionError::StaleCommand));
    };
    let id = meta.region_id();
    let event = shard.peers.next_event();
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
    let mut batch = shard.ctx.engine.batch();
    erase_range(&mut batch, &meta.region.start_key, &meta.region.end_key);
    meta.put_all(&mut batch);
    put_event(&mut batch, event);
    log.commit_event(record, batch).await?;
    let peer = fresh_peer(shard, meta, log);
    shard.peers.insert(peer);
    shard.inbox.push(PeerInput::Activate(id));
    Ok(Ok(()))
}

/// Installs a migrated peer whose data is durable in this engine. The peer stays inactive until it is activated.
pub(crate) async fn install_migrated(
    shard: &Shard,
    peer_record: PeerRecord,
    tail: Vec<LogEntry>,
    leader_seen_at: Instant,
    log: &LogWriter,
) -> Result<Result<(), RegionError>, ShardFailure> {
    let Some(meta) = meta_from_record(&peer_record, shard.ctx.store).filter(|meta| may_create(shard, meta)) else {
        return Ok(Err(RegionError::StaleCommand));
    };
    let region = meta.region_id();
    let event = shard.peers.next_event();
    let starts = vec![start_effect_with(&meta, hard_state_from_record(&peer_record), &tail)];
    let record = lifecycle_record(event, LifecycleKind::MigratedIn, &meta, starts, &peer_record);
    let mut batch = shard.ctx.engine.batch();
    meta.put_all(&mut batch);
    range_deletes::put(&mut batch, &peer_record.range_deletes);
    batch.delete(Cf::Raft, &copy_key(region));
    put_event(&mut batch, event);
    if shard.ctx.config.is_injected(InjectedBug::MigrateWithoutRecord) {
        shard.write_engine(batch, WRITE_PAUSE_MAX).await?;
    } else {
        log.commit_event(record, batch).await?;
    }
    let peer = inactive_peer(
        shard,
        meta,
        logged_hard_state(log, region, hard_state_from_record(&peer_record)),
        tail,
        Some(leader_seen_at),
    )?;
    shard.peers.insert(peer);
    add(&shard.ctx.metrics.moves_in_total, 1);
    Ok(Ok(()))
}

/// Builds an inactive peer with `tail` as its log. Without `leader_seen_at` it delays voting as after a restart.
pub(crate) fn inactive_peer(
    shard: &Shard,
    meta: PeerMeta,
    state: HardState,
    tail: Vec<LogEntry>,
    leader_seen_at: Option<Instant>,
) -> Result<PeerState, ShardFailure> {
    let mut init = raftstore::PeerInit::for_new_region((*meta.region).clone(), meta.peer);
    init.seed = shard.ctx.seed;
    init.no_vote_ticks = if leader_seen_at.is_some() { 0 } else { no_vote_ticks(&shard.ctx.config) };
    init.hard_state.term = state.term;
    init.hard_state.vote = state.vote;
    init.hard_state.commit = meta.applied_index;
    init.applied = LogPosition { index: meta.applied_index, term: meta.applied_term };
    init.truncated = init.applied;
    init.entries = decode_entries(tail).collect();
    let raft = raftstore::Peer::new(init, &shard.ctx.config.raft).map_err(|error| {
        ShardFailure::Log(format!("failed to restore the peer of region {}: {error}", meta.region.id))
    })?;
    let mut peer = PeerState::new(meta, raft, Phase::Inactive);
    if let Some(leader_seen_at) = leader_seen_at {
        (peer.role.leader_seen_at, peer.role.no_vote_until) =
            (leader_seen_at, leader_seen_at + no_vote_period(&shard.ctx.config));
    }
    Ok(peer)
}

/// Removes a peer that has migrated to another shard. The migration task has already flushed this shard.
pub(crate) async fn remove_migrated(
    shard: &Shard,
    region: RegionId,
    log: &LogWriter,
) -> Result<Result<(), RegionError>, ShardFailure> {
    let Some(meta) = shard.peers.borrow().get(&region).map(|peer| peer.meta.clone()) else {
        return Ok(Err(RegionError::RegionNotFound(region)));
    };
    let event = shard.peers.next_event();
    let mut batch = shard.ctx.engine.batch();
    meta.erase(&mut batch);
    put_event(&mut batch, event);
    if let Some(mut peer) = shard.peers.remove(region) {
        peer.fail_waiters(&RegionError::NeedsReroute(region));
    }
    log.commit_event(removal_record(event, LifecycleKind::MigratedOut, &meta), batch).await?;
    Ok(Ok(()))
}

/// Stops a peer, and queues its destruction for after the next flush.
pub(crate) async fn step_destroy(
    shard: &Shard,
    region: RegionId,
    peer: PeerId,
    reply: EventReply,
    flusher: &mut Flusher,
    log: &LogWriter,
) -> Result<(), ShardFailure> {
    let local = shard.peers.borrow().get(&region).map(|local| local.meta.peer_id());
    let stopped = match local {
        None => Err(RegionError::RegionNotFound(region)),
        Some(actual) if actual != peer => Err(RegionError::MismatchPeerId { region, request: peer, actual }),
        Some(_) => stop_peer(shard, region),
    };
    match stopped {
        Ok(()) if shard.ctx.config.is_injected(InjectedBug::DestroyWithoutFlush) => {
            return destroy_flushed(shard, region, reply, log).await;
        }
        Ok(()) => flusher.after_flush(AfterFlush::Destroy { region, reply }),
        Err(error) => drop(reply.send(Err(error))),
    }
    Ok(())
}

/// Stops the peer of `region`, if any: it no longer accepts, applies or responds to anything. Fails with
/// `ServerIsBusy` if the peer is migrating, committing a merge or already stopped.
pub(crate) fn stop_peer(shard: &Shard, region: RegionId) -> Result<(), RegionError> {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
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
    shard: &Shard,
    region: RegionId,
    reply: EventReply,
    log: &LogWriter,
) -> Result<(), ShardFailure> {
    let meta = shard.peers.remove(region).map(|peer| peer.meta);
    let meta = meta.expect("a stopped peer exists until it is destroyed");
    let event = shard.peers.next_event();
    let mut batch = shard.ctx.engine.batch();
    meta.destroy(&mut batch);
    put_event(&mut batch, event);
    log.commit_event(removal_record(event, LifecycleKind::Destroyed, &meta), batch).await?;
    let tombstone = Tombstone::of(meta.peer_id());
    shard.peers.add_tombstone(region, tombstone.clone());
    shard.ctx.emit(ShardEvent::PeerDestroyed { region, tombstone });
    let _ = reply.send(Ok(()));
    Ok(())
}

/// Writes another shard's tombstones to the engine, unless this shard knows a later peer. The caller must flush.
pub(crate) async fn adopt_tombstones(shard: &Shard, tombstones: Tombstones) -> Result<(), ShardFailure> {
    let mut batch = shard.ctx.engine.batch();
    for (region, tombstone) in tombstones {
        let rank = |tombstone: &Tombstone| (tombstone.peer, tombstone.merged.is_some());
        let is_latest = shard.peers.tombstones().get(&region).is_none_or(|own| rank(own) <= rank(&tombstone));
        if is_latest && !shard.peers.borrow().contains_key(&region) {
            PeerMeta::put_tombstone(region, &tombstone, shard.ctx.store, &mut batch);
            shard.peers.add_tombstone(region, tombstone);
        }
    }
    shard.write_engine(batch, WRITE_PAUSE_MAX).await
}

/// Creates a new region's peer, with any term and vote that were logged while it was uninitialized.
pub(crate) fn fresh_peer(shard: &Shard, meta: PeerMeta, log: &LogWriter) -> PeerState {
    let state = logged_hard_state(log, meta.region_id(), initial_hard_state());
    let mut init = raftstore::PeerInit::for_new_region((*meta.region).clone(), meta.peer);
    init.seed = shard.ctx.seed;
    (init.hard_state.term, init.hard_state.vote) = (state.term, state.vote);
    let raft = raftstore::Peer::new(init, &shard.ctx.config.raft).expect("the initial state of a peer is valid");
    PeerState::new(meta, raft, Phase::Serving)
}
