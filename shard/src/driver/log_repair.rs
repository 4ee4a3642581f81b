//! Offline repair of a corrupt Raft log, called accepting the corruption: keeps the readable records, discards the
//! rest, and reopens the peers.
//!
//! A peer whose log has lost durable records stays closed (`Phase::Corrupt`): voting or serving could violate Raft's
//! guarantees. If it has other replicas, a snapshot replaces it (`peer::lost_log`). The conf change that added them may be
//! among the lost records, so PD is consulted ([`RepairContext::shared`]). A region with a single replica is rebuilt from
//! the readable records:
//!
//! - Its entries up to the first lost one are applied, committed or not.
//! - A split whose entry is lost is redone from its lifecycle record. The missing writes before it stay lost.
//! - A peer that only the log knows, because its creation record is lost, is removed. It may have voted and
//!   acknowledged entries, so it gets a tombstone unless another shard holds it.
//! - A peer whose range a newer peer has taken is erased, although its own removal record is lost.
//!
//! The engine is flushed before the log records the acceptance, so the procedure can be interrupted and run again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base::{PeerId, RegionId, ShardId, StoreId};
use bytes::Bytes;
use engine::Engine;
use futures_util::future::LocalBoxFuture;
use prost::Message as _;
use raftlog::{HardState, Lifecycle, LifecycleKind, LogConfig, LogEffect, Position, RaftLog, Record, Scope};

use crate::apply::apply_split;
use crate::driver::replay::{Loaded, OpenError, RecoveringPeer, Replay, load_shard, open_failed};
use crate::peer::{ApplyHash, PeerMeta};
use crate::types::{RemovalRecord, SplitRecord, put_event};

/// The corruption found in a shard, and the peers that were reopened.
#[derive(Clone, Debug, Default)]
pub struct CorruptionReport {
    /// Human-readable evidence of missing records. Empty if the log is intact, or if its corruption was accepted
    /// earlier and peers only wait to be replaced.
    pub evidence: Vec<String>,
    /// The peers that are closed, or were until the corruption was accepted.
    pub regions: Vec<CorruptRegion>,
    /// All peers that the engine or the log knows.
    pub peers: PeerSet,
}

/// The facts about other shards and stores that accepting corruption requires.
#[derive(Clone, Debug, Default)]
pub struct RepairContext {
    /// The peers that need no tombstone, such as those that [`inspect_corruption`] found on the node's other shards.
    pub elsewhere: PeerSet,
    /// Key ranges with replicas on other stores. Local peers in them stay closed, as they may predate those replicas.
    pub shared: Vec<(Bytes, Bytes)>,
}

/// Peers with their regions.
pub type PeerSet = BTreeSet<(RegionId, PeerId)>;

impl CorruptionReport {
    /// Returns whether the shard has no corruption.
    pub fn is_intact(&self) -> bool {
        self.evidence.is_empty() && self.regions.is_empty()
    }
}

/// A peer whose log lost records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CorruptRegion {
    /// The region.
    pub region: RegionId,
    /// The local peer.
    pub peer: PeerId,
    /// The last index known to be committed.
    pub committed: u64,
    /// The applied index after the acceptance, or the engine's before it.
    pub applied: u64,
    /// The peer serves again from the next start.
    pub is_accepted: bool,
}

/// Checks a shard of a stopped node for log corruption. With `accept`, also accepts it, so that single-replica regions
/// serve again from the next start. The other parameters are those of `open`.
///
/// # Errors
/// See [`OpenError`]. Partial progress is kept, and the call can be repeated.
pub fn inspect_corruption<'a>(
    id: ShardId,
    store: StoreId,
    engine: &'a Engine,
    log_dir: &'a Path,
    snap_dir: &'a Path,
    log_config: LogConfig,
    accept: Option<&'a RepairContext>,
) -> LocalBoxFuture<'a, Result<CorruptionReport, OpenError>> {
    Box::pin(async move {
        let found = load_shard(id, store, engine, log_dir, snap_dir, log_config, None).await?;
        let Loaded { log, mut replay, lifecycle, last_logged, corruption, .. } = found;
        let corrupt: BTreeMap<RegionId, PeerId> = replay.corrupt_peers();
        let loaded = replay.peers.iter().map(|(region, peer)| (*region, peer.meta.peer_id()));
        // An uninitialized peer that has voted has only a hard state, and does not count.
        let logged = replay.logged.iter().filter(|(_, peer)| peer.truncated.index > 0);
        let logged = logged.map(|(region, peer)| (*region, peer.peer));
        let mut report = CorruptionReport { peers: loaded.chain(logged).collect(), ..CorruptionReport::default() };
        for (&region, &peer) in &corrupt {
            let applied = replay.peers.get(&region).map_or(0, |peer| peer.meta.applied_index);
            let logged = replay.logged.get(&region).and_then(|peer| peer.hard_state).map_or(0, |state| state.commit);
            let committed = replay.peers.get(&region).map_or(logged, |peer| peer.hard_state.commit.max(logged));
            report.regions.push(CorruptRegion { region, peer, committed, applied, is_accepted: false });
        }
        if let Some(corruption) = &corruption {
            report.evidence.clone_from(&corruption.evidence);
        }
        let Some(RepairContext { elsewhere, shared }) = accept.filter(|_| corruption.is_some() || !corrupt.is_empty())
        else {
            return Ok(report);
        };
        replay.discards_unreadable = true;
        replay.shared.clone_from(shared);
        replay.is_corrupt = true;
        replay.run(lifecycle).await?;
        let last_event = replay.last_event.max(last_logged);
        put_event(&mut replay.batch, last_event);
        for (&region, &peer) in corrupt.iter().filter(|(region, _)| !replay.peers.contains_key(region)) {
            if !elsewhere.contains(&(region, peer)) {
                PeerMeta::put_unknown_tombstone(region, peer, store, &mut replay.batch);
            }
        }
        replay.write().await?;
        replay.flush().await?;
        let failed = |error| open_failed(id, &error);
        if let Some(corruption) = &corruption {
            log.accept_corruption(corruption).await.map_err(failed)?;
        }
        log_acceptance(&log, &replay, &corrupt, last_event).map_err(failed)?;
        log.commit().await.map_err(failed)?;
        for region in &mut report.regions {
            if let Some(peer) = replay.peers.get(&region.region).filter(|peer| can_reopen(peer, &replay, &corrupt)) {
                region.applied = peer.meta.applied_index;
                region.is_accepted = true;
            }
        }
        Ok(report)
    })
}

/// Returns whether `peer` may serve again: it is the only replica, and the log does not belong to a newer peer.
fn can_reopen(peer: &RecoveringPeer, replay: &Replay<'_>, corrupt: &BTreeMap<RegionId, PeerId>) -> bool {
    let is_latest = corrupt.get(&peer.meta.region_id()).is_none_or(|logged| *logged <= peer.meta.peer_id());
    peer.is_only_replica(&replay.shared) && is_latest
}

/// Logs the new state of each reopened peer, and the removal of each peer that only the log knows.
fn log_acceptance(
    log: &RaftLog,
    replay: &Replay<'_>,
    corrupt: &BTreeMap<RegionId, PeerId>,
    last_event: u64,
) -> Result<(), raftlog::LogError> {
    for peer in replay.peers.values().filter(|peer| can_reopen(peer, replay, corrupt)) {
        let (region, id) = (peer.meta.region_id(), peer.meta.peer_id());
        // Children of a split may be new to the log.
        if !corrupt.contains_key(&region) && log.peer(region).is_some() {
            continue;
        }
        let at = Position { index: peer.meta.applied_index, term: peer.meta.applied_term };
        // A term and a vote may have been lost. With one voter, no other peer can have used the next term.
        let state = HardState { term: peer.hard_state.term.max(at.term) + 1, vote: 0, commit: at.index };
        log.append(Record::HardState { region, peer: id, state })?;
        log.append(Record::Truncated { region, peer: id, at })?;
        log.append(Record::CorruptionMark { region, peer: id, is_corrupt: false })?;
    }
    let orphans = corrupt.iter().filter(|(region, _)| !replay.peers.contains_key(region));
    for (event, (&region, &peer)) in (last_event + 1..).zip(orphans) {
        log.append(Record::Lifecycle(Lifecycle {
            event,
            region,
            peer,
            scope: Scope::default(),
            kind: LifecycleKind::MigratedOut,
            effects: vec![LogEffect::End { region, peer }],
            payload: RemovalRecord::default().encode_to_vec().into(),
        }))?;
    }
    Ok(())
}

impl RecoveringPeer {
    /// Returns whether the region has one peer, and overlaps no range in `shared`.
    fn is_only_replica(&self, shared: &[(Bytes, Bytes)]) -> bool {
        let region = &self.meta.region;
        let overlaps =
            |(start, end): &(Bytes, Bytes)| base::keys::overlaps(&region.start_key, &region.end_key, start, end);
        region.peers.len() == 1 && !shared.iter().any(overlaps)
    }
}

impl Replay<'_> {
    /// Returns the peers whose log has lost records.
    fn corrupt_peers(&self) -> BTreeMap<RegionId, PeerId> {
        let loaded = self.peers.iter().filter(|(_, peer)| peer.is_corrupt);
        let loaded = loaded.map(|(&region, peer)| (region, peer.meta.peer_id()));
        let logged = self.logged.iter().filter(|(_, peer)| peer.is_corrupt);
        loaded.chain(logged.map(|(&region, peer)| (region, peer.peer))).collect()
    }

    /// Applies all remaining entries of single-replica regions. Splits need no lifecycle record, as a flush follows.
    pub(super) async fn apply_remaining(&mut self) -> Result<(), OpenError> {
        let shared = self.shared.clone();
        let has_entries = |peer: &RecoveringPeer| peer.is_only_replica(&shared) && !peer.entries.is_empty();
        while let Some(region) = self.peers.iter().find(|(_, peer)| has_entries(peer)).map(|(&region, _)| region) {
            self.replay_through(region, u64::MAX, None).await?;
        }
        Ok(())
    }

    /// Redoes a split whose entry is lost. The region's missing entries before it stay lost.
    pub(super) fn force_split(&mut self, region: RegionId, record: SplitRecord, event: u64) {
        let Some(peer) = self.peers.get_mut(&region).filter(|peer| peer.meta.applied_index < record.index) else {
            return;
        };
        peer.entries.clear();
        peer.meta.applied_index = record.index;
        peer.meta.applied_term = peer.meta.applied_term.max(peer.hard_state.term);
        peer.meta.apply_hash = ApplyHash::UNKNOWN;
        let children = apply_split(&mut peer.meta, record.regions, self.store, &mut self.batch, |_| true);
        self.add_children(children, event);
    }

    /// Erases the other peers that overlap `[start, end)`. A new peer in that range proves that they were removed.
    pub(super) fn erase_overlapping(&mut self, region: RegionId, start: &[u8], end: &[u8]) {
        let overlaps = |peer: &RecoveringPeer| {
            let other = &peer.meta.region;
            (end.is_empty() || other.start_key[..] < *end) && (other.end_key.is_empty() || *start < other.end_key[..])
        };
        let removed = self.peers.extract_if(.., |id, peer| *id != region && overlaps(peer));
        removed.for_each(|(_, peer)| peer.meta.erase(&mut self.batch));
    }
}
