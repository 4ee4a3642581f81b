//! Rebuilds a region from its force leader: the data stays in place, and the peer restarts as the only voter.
//!
//! ```text
//!  stop peer ─▶ flush ─▶ record `migrated in` ─▶ state ─▶ elect itself
//! ```
//!
//! The record is that of a migration, which also creates a peer whose data is in the engine. It starts a new log, and
//! drops whatever the old one could not finish, such as a prepared merge.

use base::RegionId;
use base::keys::overlaps;
use engine::EncodedBatch;
use proto::metapb;
use raftlog::LifecycleKind;
use raftstore::unsafe_recovery::{JUMP, demote};

use crate::context::ShardEvent;
use crate::lifecycle::event::{inactive_peer, stop_peer};
use crate::lifecycle::record::{lifecycle_record, logged_hard_state, start_effect};
use crate::peer::{PeerMeta, PeerState, erase_range, meta_from_record};
use crate::raft::{AfterFlush, Flusher, LogWriter};
use crate::state::{EventReply, PeerInput, Rebuild, Shard, WRITE_PAUSE_MAX};
use crate::types::{PeerRecord, RegionError, ShardFailure, busy, hard_state_from_record, put_event};

/// Stops the force leader of `region`, and queues its rebuild for after the next flush.
pub(crate) fn step_rebuild(shard: &Shard, region: RegionId, how: Rebuild, reply: EventReply, flusher: &mut Flusher) {
    let records = shard.peers.find(region).and_then(|peer| peer_records(&peer, how));
    match records.and_then(|records| stop_peer(shard, region).map(|()| records)) {
        Ok(records) => flusher.after_flush(AfterFlush::Rebuild { region, records, reply }),
        Err(error) => drop(reply.send(Err(error))),
    }
}

/// Returns the peers that replace `peer`, in key order.
fn peer_records(peer: &PeerState, how: Rebuild) -> Result<Vec<PeerRecord>, RegionError> {
    if !peer.is_force_leader() || peer.is_force_pending() {
        return Err(busy("the peer is not a force leader that has applied its log"));
    }
    let meta = &peer.meta;
    let regions = match how {
        Rebuild::Demote(failed) => vec![demote(&meta.region, meta.peer.id, &failed)],
        Rebuild::Trim(regions) if is_valid_trim(meta, &regions) => regions,
        Rebuild::Trim(_) => return Err(RegionError::StaleCommand),
    };
    let (term, count) = (peer.raft.term().saturating_add(JUMP), regions.len() as u64);
    let record = |region: metapb::Region| {
        let is_same = region.id == meta.region.id;
        PeerRecord {
            peer_id: if is_same { meta.peer.id } else { region.peers.first().map_or(0, |peer| peer.id) },
            region: Some(region),
            migration_number: if is_same { meta.migration_number } else { 0 },
            term,
            applied_index: peer.raft.last_index().saturating_add(JUMP),
            applied_term: term,
            approximate_bytes: meta.approximate_bytes / count,
            approximate_keys: meta.approximate_keys / count,
            // A merge source that waits for this peer may still conclude from it that the merge was not applied.
            initial_version: if is_same { meta.initial_version } else { 0 },
            ..Default::default()
        }
    };
    Ok(regions.into_iter().map(record).collect())
}

/// Returns whether `regions` are ascending, disjoint parts of `meta`'s range, with distinct ids and one voter each on
/// this store. The first must be `meta`'s own peer at a later version.
fn is_valid_trim(meta: &PeerMeta, regions: &[metapb::Region]) -> bool {
    let old = &meta.region;
    let is_own_voter = |peer: &metapb::Peer| {
        peer.id != 0 && peer.store_id == meta.peer.store_id && peer.role() == metapb::PeerRole::Voter
    };
    let is_part = |region: &metapb::Region| {
        let has_keys = overlaps(&region.start_key, &region.end_key, &region.start_key, &region.end_key);
        region.start_key >= old.start_key
            && !base::keys::ends_before(&old.end_key, &region.end_key)
            && has_keys
            && raftstore::epoch::epoch_of(region).version > meta.version()
            && matches!(&region.peers[..], [peer] if is_own_voter(peer))
    };
    let is_before =
        |a: &metapb::Region, b: &metapb::Region| !a.end_key.is_empty() && a.end_key <= b.start_key && a.id < b.id;
    let is_own = |first: &metapb::Region| first.id == old.id && first.peers.iter().all(|peer| peer.id == meta.peer.id);
    regions.first().is_some_and(is_own) && regions.iter().all(is_part) && regions.is_sorted_by(is_before)
}

/// Replaces a stopped force leader, whose applied entries are flushed, with the peers of `records`.
pub(crate) async fn rebuild_flushed(
    shard: &Shard,
    region: RegionId,
    records: Vec<PeerRecord>,
    reply: EventReply,
    log: &LogWriter,
) -> Result<(), ShardFailure> {
    let (old, corruptions_repaired) = {
        let peer = shard.peers.find(region).expect("a stopped peer exists until it is replaced");
        (peer.meta.region.clone(), peer.repair.corruptions_repaired)
    };
    let to_meta = |record| meta_from_record(record, shard.ctx.store).expect("step_rebuild validated the records");
    let metas: Vec<PeerMeta> = records.iter().map(to_meta).collect();
    let mut batch = shard.ctx.engine.batch();
    erase_gaps(&old, &metas, &mut batch);
    for (meta, record) in metas.iter().zip(&records) {
        let (event, starts) = (shard.peers.next_event(), vec![start_effect(meta, hard_state_from_record(record))]);
        log.append(lifecycle_record(event, LifecycleKind::MigratedIn, meta, starts, record))?;
        meta.put_all(&mut batch);
        put_event(&mut batch, event);
    }
    log.commit().await?;
    shard.write_engine(batch, WRITE_PAUSE_MAX).await?;

    for (meta, record) in metas.into_iter().zip(&records) {
        let (id, region, bytes) = (meta.region_id(), (*meta.region).clone(), meta.approximate_bytes);
        tracing::warn!(region = %id, peers = region.peers.len(), "unsafe recovery rebuilt a region with one voter");
        let state = logged_hard_state(log, id, hard_state_from_record(record));
        let mut peer = inactive_peer(shard, meta, state, Vec::new(), None)?;
        peer.repair.corruptions_repaired = corruptions_repaired;
        shard.peers.insert(peer);
        shard.ctx.emit(ShardEvent::RangeChanged { region, bytes });
        shard.inbox.push(PeerInput::Activate(id));
    }
    let _ = reply.send(Ok(()));
    Ok(())
}

/// Erases the keys of `old` that none of the ascending `parts` covers. After a crash, the next start erases them.
fn erase_gaps(old: &metapb::Region, parts: &[PeerMeta], batch: &mut EncodedBatch) {
    let mut from = &old.start_key;
    for part in parts {
        if *from < part.region.start_key {
            erase_range(batch, from, &part.region.start_key);
        }
        from = &part.region.end_key;
    }
    if *from != old.end_key {
        erase_range(batch, from, &old.end_key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(id: u64, version: u64, start: &'static str, end: &'static str) -> metapb::Region {
        metapb::Region {
            id,
            start_key: start.into(),
            end_key: end.into(),
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version }),
            peers: vec![metapb::Peer { id: id + 100, store_id: 1, ..Default::default() }],
            ..Default::default()
        }
    }

    #[test]
    fn a_trim_must_stay_inside_the_region() {
        let meta = PeerMeta::initial(region(7, 5, "c", "x"), base::StoreId(1)).expect("a peer on this store");
        let cases = [
            (vec![region(7, 6, "c", "f")], true),
            (vec![region(7, 6, "d", "f"), region(8, 6, "m", "x")], true),
            (vec![], false),
            (vec![region(8, 6, "c", "f")], false),
            (vec![region(7, 5, "c", "f")], false),
            (vec![region(7, 6, "a", "f")], false),
            (vec![region(7, 6, "c", "")], false),
            (vec![region(7, 6, "f", "f")], false),
            (vec![region(7, 6, "c", "n"), region(8, 6, "m", "x")], false),
            (vec![region(7, 6, "c", "f"), region(7, 6, "m", "x")], false),
            (vec![metapb::Region { peers: Vec::new(), ..region(7, 6, "c", "f") }], false),
        ];
        for (regions, is_valid) in cases {
            assert_eq!(is_valid_trim(&meta, &regions), is_valid, "{regions:?}");
        }
    }
}
