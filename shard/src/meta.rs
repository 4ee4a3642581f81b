//! A peer's applied state: its region, applied index and size.

use std::sync::Arc;

use base::{PeerId, RegionId, StoreId};
use mvcc::Cf;
use prost::Message as _;
use proto::raft_serverpb::MergeState;
use proto::{metapb, raft_serverpb};

use super::chain::{ApplyExtra, Chain};
use super::directory::Tombstone;
use super::merge::local_state;
use super::records::{PeerExtra, apply_state, peer_extra_key};
use super::stats::RegionStats;
use engine::EncodedBatch;

/// The initial log index and term of a new region, as TiKV's `RAFT_INIT_LOG_INDEX`.
pub(crate) const INITIAL_INDEX: u64 = 5;

/// A peer's durable state outside the Raft log. It is stored in the engine's Raft CF.
#[derive(Clone, Debug)]
pub(crate) struct PeerMeta {
    /// The region, shared with running reads.
    pub(crate) region: Arc<metapb::Region>,
    /// The local peer.
    pub(crate) peer: metapb::Peer,
    /// Index of the last entry whose effects are in the engine.
    pub(crate) applied_index: u64,
    /// Term of that entry.
    pub(crate) applied_term: u64,
    /// Set once PrepareMerge is applied. The region then accepts no requests.
    pub(crate) merge: Option<MergeState>,
    /// The region's version when this replica was created. It has applied every entry since.
    pub(crate) began_version: u64,
    /// The hash of the effects of all applied entries.
    //RENAME chain apply_hash
    pub(crate) chain: Chain,
    /// Number of the last migration.
    //RENAME move_number migration_number
    pub(crate) move_number: u64,
    /// Estimated bytes of keys and values.
    pub(crate) approximate_bytes: u64,
    /// Estimated number of keys.
    pub(crate) approximate_keys: u64,
    pub(crate) stats: RegionStats,
}

impl PeerMeta {
    /// Returns the initial state of a new region's peer on `store`, or `None` if it has no peer there.
    //RENAME first initial
    pub(crate) fn first(region: metapb::Region, store: StoreId) -> Option<PeerMeta> {
        let peer = *region.peers.iter().find(|peer| peer.store_id == store.0)?;
        let began_version = raftstore::epoch::epoch_of(&region).version;
        Some(PeerMeta {
            chain: Chain::born(RegionId(region.id)),
            region: Arc::new(region),
            peer,
            applied_index: INITIAL_INDEX,
            applied_term: INITIAL_INDEX,
            merge: None,
            began_version,
            move_number: 0,
            approximate_bytes: 0,
            approximate_keys: 0,
            stats: RegionStats::default(),
        })
    }

    pub(crate) fn region_id(&self) -> RegionId {
        RegionId(self.region.id)
    }

    pub(crate) fn peer_id(&self) -> PeerId {
        PeerId(self.peer.id)
    }

    pub(crate) fn version(&self) -> u64 {
        self.region.region_epoch.as_ref().map_or(0, |epoch| epoch.version)
    }

    pub(crate) fn conf_ver(&self) -> u64 {
        self.region.region_epoch.as_ref().map_or(0, |epoch| epoch.conf_ver)
    }

    /// Adds the apply state to `batch`, which holds the effects of the entries up to it.
    pub(crate) fn put_applied(&self, batch: &mut EncodedBatch) {
        let mut state = apply_state(self.applied_index, self.applied_term).encode_to_vec();
        let extra = ApplyExtra { chain: self.chain.record(), stats: Some(self.stats_record()) };
        // The two messages are concatenated. Each decoder skips the other's fields as unknown.
        extra.encode(&mut state).expect("encoding into a Vec cannot fail");
        batch.put(Cf::Raft, &base::keys::apply_state(self.region_id()), &state);
    }

    /// Adds the region state, the apply state and [`PeerExtra`] to `batch`.
    pub(crate) fn put_all(&self, batch: &mut EncodedBatch) {
        let state = raftstore::state::encode_region_state(local_state(self), &self.region, self.merge.clone());
        batch.put(Cf::Raft, &base::keys::region_state(self.region_id()), &state);
        self.put_extra(batch);
        self.put_applied(batch);
    }

    fn put_extra(&self, batch: &mut EncodedBatch) {
        let extra = PeerExtra {
            move_number: self.move_number,
            approximate_bytes: self.approximate_bytes,
            approximate_keys: self.approximate_keys,
            began_version: self.began_version,
        };
        batch.put(Cf::Raft, &peer_extra_key(self.region_id()), &extra.encode_to_vec());
    }

    /// Deletes the region's data, and replaces the peer's records with a tombstone.
    //RENAME bury destroy
    pub(crate) fn bury(&self, batch: &mut EncodedBatch) {
        erase_range(batch, &self.region.start_key, &self.region.end_key);
        self.entomb(None, batch);
    }

    /// Replaces a merge source's records with a tombstone that keeps `began_version` and the pre-merge `target`.
    //RENAME retire mark_merged
    pub(crate) fn retire(&self, target: &metapb::Region, commit: u64, batch: &mut EncodedBatch) {
        let merge = MergeState { min_index: commit, target: Some(target.clone()), commit };
        self.entomb(Some(merge), batch);
        self.put_extra(batch);
    }

    /// Writes a tombstone for a peer whose region metadata is unknown.
    //RENAME entomb_unknown put_unknown_tombstone
    pub(crate) fn entomb_unknown(region: RegionId, peer: PeerId, store: StoreId, batch: &mut EncodedBatch) {
        PeerMeta::put_tombstone(region, &Tombstone::of(peer), store, batch);
    }

    /// Writes the records from which recovery loads `tombstone`.
    pub(crate) fn put_tombstone(region: RegionId, tombstone: &Tombstone, store: StoreId, batch: &mut EncodedBatch) {
        let peer = metapb::Peer { id: tombstone.peer.0, store_id: store.0, ..Default::default() };
        let region = metapb::Region { id: region.0, peers: vec![peer], ..Default::default() };
        let Some(meta) = PeerMeta::first(region, store) else { return };
        match &tombstone.merged {
            Some(merged) => PeerMeta { began_version: merged.began_version, ..meta }.retire(&merged.target, 0, batch),
            None => meta.entomb(None, batch),
        }
    }

    //RENAME entomb replace_with_tombstone
    fn entomb(&self, merge: Option<MergeState>, batch: &mut EncodedBatch) {
        self.erase_records(batch);
        let state = raft_serverpb::PeerState::Tombstone;
        let tombstone = raftstore::state::encode_region_state(state, &self.region, merge);
        batch.put(Cf::Raft, &base::keys::region_state(self.region_id()), &tombstone);
    }

    /// Deletes the region's data and all records of the peer.
    pub(crate) fn erase(&self, batch: &mut EncodedBatch) {
        erase_range(batch, &self.region.start_key, &self.region.end_key);
        self.erase_records(batch);
    }

    fn erase_records(&self, batch: &mut EncodedBatch) {
        let id = self.region_id();
        batch.delete(Cf::Raft, &base::keys::region_state(id));
        batch.delete(Cf::Raft, &base::keys::apply_state(id));
        batch.delete(Cf::Raft, &peer_extra_key(id));
    }
}

/// Deletes `[start, end)` from the data CFs. The keys have no `z` prefix, and an empty `end` is unbounded.
pub(crate) fn erase_range(batch: &mut EncodedBatch, start: &[u8], end: &[u8]) {
    let (start, end) = (base::keys::data_key(start), base::keys::data_end_key(end));
    for cf in Cf::DATA {
        batch.delete_range(cf, &start, &end);
    }
}
