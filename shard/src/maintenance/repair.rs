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

use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use engine::{EncodedBatch, EngineError, SstFile};
use executor::Class;
use mvcc::Cf;

use crate::maintenance::gaps::TakenRanges;
use crate::peer::{PeerMeta, PeerState, Phase, next_backoff};
use crate::state::{CorruptFile, EngineInput, PeerInput, Shard};
use crate::types::{ShardFailure, add, engine_failed, put_event};

/// Maximum peers per shard that wait for a snapshot. Each lags behind its leader meanwhile.
const REQUESTS_MAX: usize = 2;

/// Time between two requests for a snapshot.
const REQUEST_PAUSE: Duration = Duration::from_millis(300);

/// A peer waits this long for a snapshot, plus its size at `SLOWEST_SNAPSHOT` bytes per second.
const WAIT_MIN: Duration = Duration::from_secs(5);

const SLOWEST_SNAPSHOT: u64 = 4 << 20;

/// Starts a repair at once after a read of `region` hit corruption. Returns false if there is no other voter.
pub fn start_repair(shard: &Rc<Shard>, region: RegionId) -> bool {
    list_corrupt_files(shard);
    shard.peers.borrow().get(&region).is_some_and(|peer| !peer.raft.is_sole_voter())
}

/// Advances all repairs. Returns whether there are any.
pub(crate) fn tick_repairs(shard: &Rc<Shard>) -> bool {
    list_corrupt_files(shard);
    if !shard.repairs.has_corrupt_files() {
        return false;
    }
    let mut peers = shard.peers.borrow_mut();
    let mut waiting = peers.values().filter(|peer| peer.repair.waits_until.is_some()).count();
    for (region, peer) in peers.iter_mut().filter(|(_, peer)| peer.phase == Phase::Serving) {
        if peer.is_leader() || !shard.repairs.needs_snapshot(peer) {
            peer.repair.waits_until = None;
            stop_leading_corrupt(shard, *region, peer);
        } else if peer.repair.waits_until.is_some() {
            request_snapshot(shard, peer);
        } else if waiting < REQUESTS_MAX && request_snapshot(shard, peer) {
            waiting += 1;
        }
    }
    true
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
        if !shard.repairs.has_corrupt_files() {
            shard.peers.borrow_mut().values_mut().for_each(|peer| peer.repair.waits_until = None);
        }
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

/// Transfers the leadership of a region with a corrupt SST in its range: reads may hit it even after a snapshot.
fn stop_leading_corrupt(shard: &Shard, region: RegionId, peer: &mut PeerState) {
    let now = executor::now();
    if !peer.is_leader() || now < peer.repair.next_leader_transfer || shard.repairs.newest_in(peer).is_none() {
        return;
    }
    if let Some(to) = peer.raft.best_transferee_among(|_| true) {
        peer.repair.next_leader_transfer = now + next_backoff(&mut peer.repair.leader_transfers);
        shard.inbox.push(PeerInput::TransferLeader { region, to });
    }
}

/// Requests a snapshot from the leader if a request is due. Returns whether it sent one.
fn request_snapshot(shard: &Shard, peer: &mut PeerState) -> bool {
    let now = executor::now();
    if peer.repair.waits_until.is_some_and(|until| now >= until) {
        peer.repair.stop_waiting();
    }
    let is_due = now >= peer.repair.next_snapshot_request && !peer.is_merging() && !peer.removal.pending_remove;
    let Some((leader, request)) = peer.snapshot_request().filter(|_| is_due) else { return false };
    // The leader's shard may divide its rate limit among four snapshots. A rate of 0 is unlimited.
    let rate = Some(shard.ctx.resources.snapshot_io.rate() / 4).filter(|rate| *rate > 0).unwrap_or(u64::MAX);
    let limit = WAIT_MIN + Duration::from_secs(peer.meta.approximate_bytes / rate.min(SLOWEST_SNAPSHOT));
    peer.repair.waits_until.get_or_insert(now + limit);
    peer.repair.next_snapshot_request = now + REQUEST_PAUSE;
    shard.ctx.transport.send_raft(leader, request);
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
        let result = executor::blocking(Class::Background, move || engine.drop_sst_files(&dropped)).await;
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

/// Rewrites the whole Raft CF from the shard's in-memory state.
fn rewrite_raft_cf(shard: &Shard, batch: &mut EncodedBatch) {
    // This range holds the apply states, the region states, `ShardState` and `PeerExtra`.
    batch.delete_range(Cf::Raft, &[0x01, 0x02], &[0x01, 0x06]);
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
