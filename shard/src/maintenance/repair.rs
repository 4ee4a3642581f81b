//! Repairs corrupt SSTs from the other replicas.
//!
//! ```text
//!  read, compaction or scrub ─▶ corrupt SST ─▶ its regions transfer their leadership
//!    ─▶ each requests a Raft snapshot, which rewrites its range ─▶ the SST holds only dead data ─▶ it is dropped
//! ```
//!
//! Applying does not read, so a peer with corrupt data keeps voting, appending and applying. Nothing is removed before
//! its replacement is durable, so a repair keeps no state on disk: after a restart the corruption is found again. A
//! region without another replica keeps the SST, and only reads of the corrupt block fail.
//!
//! `peer::health` chooses the next leader and the *donor*, the intact peer that sends the snapshot.

use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use engine::{EncodedBatch, EngineError, SstFile};
use executor::Class;
use mvcc::Cf;

use crate::maintenance::gaps::TakenRanges;
use crate::peer::{Health, PeerMeta, PeerState, Phase, backoff};
use crate::snapshot::progress::REQUEST_TIMEOUT;
use crate::state::{CorruptFile, EngineInput, PeerInput, Shard};
use crate::types::range_deletes;
use crate::types::{InjectedBug, RegionError, ShardFailure, add, engine_failed, put_event};

/// Maximum peers per shard that wait for a snapshot. Each lags behind its leader meanwhile.
const REQUESTS_MAX: usize = 2;

/// Time between two requests for a snapshot.
const REQUEST_PAUSE: Duration = Duration::from_millis(300);

/// How long a peer avoids the leadership after a read has hit corruption, even if the SST is not identified.
const SUSPECT_PERIOD: Duration = Duration::from_secs(10);

/// Starts a repair at once after a read of `region` hit corruption. Returns the error that makes a client retry at the
/// leader, or `None` if the region has no other replica.
pub fn start_repair(shard: &Rc<Shard>, region: RegionId) -> Option<RegionError> {
    list_corrupt_files(shard);
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) = peers.get_mut(&region) else { return Some(RegionError::RegionNotFound(region)) };
    if peer.meta.region.peers.len() == 1 {
        return None;
    }
    if !peer.repair.is_under_repair() {
        peer.repair.suspect_until = executor::now() + SUSPECT_PERIOD;
        shard.repairs.assess(peer, shard.flow.is_backlogged());
    }
    stop_leading(shard, peer);
    Some(RegionError::NotLeader { region, leader: peer.leader_peer().filter(|_| !peer.is_leader()) })
}

/// Advances all repairs. Returns whether there are any.
pub(crate) fn tick_repairs(shard: &Rc<Shard>) -> bool {
    list_corrupt_files(shard);
    if !shard.repairs.start_assessment() {
        return false;
    }
    let mut peers = shard.peers.borrow_mut();
    let mut waiting = peers.values().filter(|peer| peer.repair.waits_until.is_some()).count();
    for peer in peers.values_mut() {
        shard.repairs.assess(peer, shard.flow.is_backlogged());
        if !peer.repair.is_under_repair() {
            continue;
        }
        if !may_wait_for_snapshot(peer) {
            peer.repair.cancel_wait();
            // Queued peers wake at a bounded rate, which also paces their transfers.
            if peer.hibernation.is_awake() {
                stop_leading(shard, peer);
            }
        } else if peer.repair.waits_until.is_some() {
            request_snapshot(shard, peer);
        } else if waiting < REQUESTS_MAX && request_snapshot(shard, peer) {
            waiting += 1;
        }
    }
    true
}

/// A leader waits for a snapshot only if it is the sole voter. Otherwise a follower is repaired first, and takes over.
/// A merge source waits for the end of its merge.
fn may_wait_for_snapshot(peer: &PeerState) -> bool {
    peer.repair.data_health == Health::Corrupt
        && peer.phase == Phase::Serving
        && (!peer.is_leader() || peer.raft.is_sole_voter())
        && !peer.is_merging()
        && !peer.removal.pending_remove
        && !peer.is_force_leader()
        && !peer.replicas(executor::now()).must_yield_to_other_repairs()
}

/// Looks up the reported SSTs, and forgets those that no longer exist.
fn list_corrupt_files(shard: &Rc<Shard>) {
    let Some(reported) = shard.repairs.start_listing() else { return };
    let (shard, engine) = (shard.clone(), shard.ctx.engine.clone());
    executor::spawn_local(Class::Background, async move {
        let listed = executor::blocking(Class::Background, move || engine.sst_files()).await;
        shard.repairs.finish_listing(&reported, listed.as_deref().ok());
        let Ok(live) = listed else { return };
        live.into_iter().filter(|file| reported.contains(&file.number)).for_each(|file| record_corrupt(&shard, file));
        shard.tick();
    });
}

fn record_corrupt(shard: &Shard, file: SstFile) {
    let peers = shard.peers.borrow();
    let affected = peers.values().filter(|peer| file.overlaps(&peer.meta.region.start_key, &peer.meta.region.end_key));
    let (regions, unreplicated) = (affected.clone().count(), affected.filter(|peer| peer.raft.is_sole_voter()).count());
    tracing::error!(
        shard = shard.ctx.id.0,
        file = file.number,
        cf = file.cf.name(),
        regions,
        unreplicated,
        "an SST is corrupt; its regions are repaired from their other replicas, and reads of the corrupt block fail meanwhile"
    );
    add(&shard.ctx.metrics.corruptions_total, 1);
    shard.repairs.add(file);
}

/// Transfers the leadership of a peer under repair to a healthier one.
fn stop_leading(shard: &Shard, peer: &mut PeerState) {
    let now = executor::now();
    if !peer.is_leader() || peer.meta.merge.is_some() || now < peer.repair.next_leader_transfer {
        return;
    }
    if peer.meta.region.peers.iter().any(|other| peer.repair.health_of(other.id) == Health::Corrupt) {
        base::rare::reached("corrupt leader with a corrupt follower");
    }
    if let Some(to) = peer.replicas(executor::now()).healthiest_transferee(&shard.ctx) {
        let is_prompt = !shard.ctx.config.is_injected(InjectedBug::CorruptPeerLeads);
        peer.repair.leader_transfers += 1;
        peer.repair.next_leader_transfer = now + backoff(peer.repair.leader_transfers, is_prompt);
        shard.inbox.push(PeerInput::TransferLeader { region: peer.meta.region_id(), to });
    }
}

/// Requests a snapshot if a request is due. Returns whether it sent one.
fn request_snapshot(shard: &Shard, peer: &mut PeerState) -> bool {
    let now = executor::now();
    if peer.repair.waits_until.is_some_and(|until| now >= until) {
        peer.repair.stop_waiting();
    }
    let mut candidates = peer.replicas(executor::now()).donors(&shard.ctx);
    let has_donor = !candidates.is_empty();
    if !has_donor && peer.is_leader() {
        // Without an intact learner, a pause of the writes would most likely be in vain.
        peer.repair.cancel_wait();
    } else if !has_donor && peer.role.leader.is_some() {
        // The corrupt block of another peer may lie outside this region.
        candidates.extend(peer.meta.region.peers.iter().map(|other| other.id).filter(|id| *id != peer.meta.peer.id));
        candidates.retain(|id| peer.replicas(executor::now()).allows_snapshot(&shard.ctx, *id, peer.meta.peer.id));
    }
    if candidates.is_empty() || !peer.repair.is_request_due(has_donor) {
        return false;
    }
    let donor = candidates[peer.repair.failed_requests as usize % candidates.len()];
    let Some((store, request)) = peer.snapshot_request_to(donor) else { return false };
    peer.repair.has_donor = has_donor;
    peer.repair.waits_until.get_or_insert(now + REQUEST_TIMEOUT);
    peer.repair.next_snapshot_request = now + REQUEST_PAUSE;
    shard.ctx.transport.send_raft(store, request);
    true
}

/// Starts dropping the corrupt SSTs that hold no live data, and returns their numbers. The engine must be idle,
/// and the Raft loop must apply nothing until they are dropped.
pub(crate) fn drop_dead_files(shard: &Rc<Shard>) -> Option<Vec<u64>> {
    if !shard.repairs.may_drop() || shard.run_state.is_closing() {
        return None;
    }
    let (mut numbers, mut batch) = (Vec::new(), shard.ctx.engine.batch());
    for CorruptFile { file, .. } in shard.repairs.files().values().filter(|corrupt| has_no_live_data(shard, corrupt)) {
        numbers.push(file.number);
        if file.cf == Cf::Raft {
            rewrite_raft_cf(shard, &mut batch);
            range_deletes::forget_file(&mut batch, &file.last);
        }
        // The file's tombstones may hide the data of removed peers. Delete that data again, or dropping the file would
        // bring it back.
        for (start, end) in
            TakenRanges::of(shard).gaps().iter().filter(|(start, end)| file.first < *end && *start <= file.last)
        {
            batch.delete_range(file.cf, start, end);
        }
    }
    // The next tick tries a refused write again.
    if numbers.is_empty() || (!batch.is_empty() && shard.read_cache.write_through(&shard.ctx, batch).is_err()) {
        return None;
    }
    let (shard, engine, dropped) = (shard.clone(), shard.ctx.engine.clone(), numbers.clone());

    executor::spawn_local(Class::Background, async move {
        let result = executor::blocking_wait(move || engine.drop_sst_files(&dropped)).await;
        shard.inbox.push(EngineInput::SstOpFinished(result));
    });
    Some(numbers)
}

/// Returns whether no local or incoming peer has live data in the corrupt SST.
fn has_no_live_data(shard: &Shard, CorruptFile { file, ordinal }: &CorruptFile) -> bool {
    let is_live = |peer: &PeerState| {
        peer.repair.corruptions_repaired < *ordinal
            && file.overlaps(&peer.meta.region.start_key, &peer.meta.region.end_key)
    };
    !shard.peers.borrow().values().any(is_live)
        && !shard.incoming_ranges.borrow().values().any(|(start, end)| file.overlaps(start, end))
}

/// Rewrites the Raft CF, except for the range deletes, from the shard's in-memory state.
fn rewrite_raft_cf(shard: &Shard, batch: &mut EncodedBatch) {
    // This range holds the apply states, the region states, `ShardState`, `PeerExtra` and `AHEAD_OF_LOG_KEY`.
    batch.delete_range(Cf::Raft, &[0x01, 0x02], &[0x01, 0x07]);
    let peers = shard.peers.borrow();
    for (region, tombstone) in shard.peers.tombstones().iter().filter(|(region, _)| !peers.contains_key(region)) {
        PeerMeta::put_tombstone(*region, tombstone, shard.ctx.store, batch);
    }
    peers.values().for_each(|peer| peer.meta.put_all(batch));
    put_event(batch, shard.peers.last_event());
}

/// Handles the result of dropping the SSTs `numbers`.
pub(crate) fn files_dropped(
    shard: &Shard,
    numbers: &[u64],
    result: Result<(), EngineError>,
) -> Result<(), ShardFailure> {
    if let Err(EngineError::NoSpace(why)) = &result {
        tracing::warn!(shard = shard.ctx.id.0, %why, "failed to drop corrupt SSTs: no disk space for a flush");
        shard.repairs.postpone_drop();
        return Ok(());
    }
    result.map_err(engine_failed)?;
    shard.read_cache.release_snapshot();
    shard.repairs.remove(numbers);
    add(&shard.ctx.metrics.repairs_total, numbers.len() as u64);
    tracing::info!(shard = shard.ctx.id.0, files = ?numbers, "repaired corrupt SSTs");
    Ok(())
}
