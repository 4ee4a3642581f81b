//! A peer's applied state: its region, applied index and size.

use std::sync::Arc;

use base::{PeerId, RegionId, StoreId};
use bytes::Bytes;
use engine::EncodedBatch;
use mvcc::Cf;
use prost::Message as _;
use proto::raft_serverpb::MergeState;
use proto::{metapb, raft_serverpb};

use crate::peer::apply_hash::{ApplyExtra, ApplyHash};
use crate::peer::state::PeerState;
use crate::peer::stats::RegionStats;
use crate::types::{PeerExtra, PeerRecord, Tombstone, apply_state, peer_extra_key};

const USUAL_APPLY_STATE_BYTES: usize = 128;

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
    pub(crate) merge: Option<Box<MergeState>>,
    /// The region's version when this replica was created. It has applied every entry since.
    pub(crate) initial_version: u64,
    /// The hash of the effects of all applied entries.
    pub(crate) apply_hash: ApplyHash,
    /// Number of the last migration.
    pub(crate) migration_number: u64,
    /// Estimated bytes of keys and values.
    pub(crate) approximate_bytes: u64,
    /// Estimated number of keys.
    pub(crate) approximate_keys: u64,
    pub(crate) stats: RegionStats,
}

impl PeerMeta {
    /// Returns the initial state of a new region's peer on `store`, or `None` if it has no peer there.
    pub(crate) fn initial(region: metapb::Region, store: StoreId) -> Option<PeerMeta> {
        let peer = *region.peers.iter().find(|peer| peer.store_id == store.0)?;
        let initial_version = raftstore::epoch::epoch_of(&region).version;
        Some(PeerMeta {
            apply_hash: ApplyHash::initial(RegionId(region.id)),
            region: with_own_keys(region),
            peer,
            applied_index: INITIAL_INDEX,
            applied_term: INITIAL_INDEX,
            merge: None,
            initial_version,
            migration_number: 0,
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
        let mut state = Vec::with_capacity(USUAL_APPLY_STATE_BYTES);
        apply_state(self.applied_index, self.applied_term).encode_raw(&mut state);
        let extra = ApplyExtra { apply_hash: self.apply_hash.record(), stats: Some(self.stats_record()) };
        // The two messages are concatenated. Each decoder skips the other's fields as unknown.
        extra.encode_raw(&mut state);
        batch.put(Cf::Raft, &base::keys::apply_state(self.region_id()), &state);
    }

    /// Adds the region state, the apply state and [`PeerExtra`] to `batch`.
    pub(crate) fn put_all(&self, batch: &mut EncodedBatch) {
        let state =
            raftstore::state::encode_region_state(local_state(self), &self.region, self.merge.as_deref().cloned());
        batch.put(Cf::Raft, &base::keys::region_state(self.region_id()), &state);
        self.put_extra(batch);
        self.put_applied(batch);
    }

    fn put_extra(&self, batch: &mut EncodedBatch) {
        let extra = PeerExtra {
            migration_number: self.migration_number,
            approximate_bytes: self.approximate_bytes,
            approximate_keys: self.approximate_keys,
            initial_version: self.initial_version,
        };
        batch.put(Cf::Raft, &peer_extra_key(self.region_id()), &extra.encode_to_vec());
    }

    /// Deletes the region's data, and replaces the peer's records with a tombstone.
    pub(crate) fn destroy(&self, batch: &mut EncodedBatch) {
        erase_range(batch, &self.region.start_key, &self.region.end_key);
        self.replace_with_tombstone(None, batch);
    }

    /// Replaces a merge source's records with a tombstone that keeps `initial_version` and the pre-merge `target`.
    pub(crate) fn mark_merged(&self, target: &metapb::Region, commit: u64, batch: &mut EncodedBatch) {
        let merge = MergeState { min_index: commit, target: Some(target.clone()), commit };
        self.replace_with_tombstone(Some(merge), batch);
        self.put_extra(batch);
    }

    /// Writes a tombstone for a peer whose region metadata is unknown.
    pub(crate) fn put_unknown_tombstone(region: RegionId, peer: PeerId, store: StoreId, batch: &mut EncodedBatch) {
        PeerMeta::put_tombstone(region, &Tombstone::of(peer), store, batch);
    }

    /// Writes the records from which recovery loads `tombstone`.
    pub(crate) fn put_tombstone(region: RegionId, tombstone: &Tombstone, store: StoreId, batch: &mut EncodedBatch) {
        let peer = metapb::Peer { id: tombstone.peer.0, store_id: store.0, ..Default::default() };
        let region = metapb::Region { id: region.0, peers: vec![peer], ..Default::default() };
        let Some(meta) = PeerMeta::initial(region, store) else { return };
        match &tombstone.merged {
            Some(merged) => {
                PeerMeta { initial_version: merged.initial_version, ..meta }.mark_merged(&merged.target, 0, batch)
            }
            None => meta.replace_with_tombstone(None, batch),
        }
    }

    fn replace_with_tombstone(&self, merge: Option<MergeState>, batch: &mut EncodedBatch) {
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

/// Copies the keys of `region`. As slices of a message or a log block, they would keep that whole buffer allocated.
pub(crate) fn with_own_keys(region: metapb::Region) -> Arc<metapb::Region> {
    let (start_key, end_key) = (Bytes::copy_from_slice(&region.start_key), Bytes::copy_from_slice(&region.end_key));
    Arc::new(metapb::Region { start_key, end_key, ..region })
}

/// Returns the peer state to store in the `raft` CF.
fn local_state(meta: &PeerMeta) -> raft_serverpb::PeerState {
    match meta.merge {
        Some(_) => raft_serverpb::PeerState::Merging,
        None => raft_serverpb::PeerState::Normal,
    }
}

/// Returns the range of `meta`'s region, without the `z` prefix.
pub(crate) fn range_of(meta: &PeerMeta) -> (Bytes, Bytes) {
    (meta.region.start_key.clone(), meta.region.end_key.clone())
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
    meta.merge = peer_record.merge.clone().map(Box::new);
    if peer_record.initial_version > 0 {
        meta.initial_version = peer_record.initial_version;
    }
    meta.apply_hash = ApplyHash::from_record(peer_record.apply_hash, meta.region_id(), peer_record.applied_index);
    Some(meta)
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
        initial_version: peer.meta.initial_version,
        merge: peer.meta.merge.as_deref().cloned(),
        apply_hash: peer.meta.apply_hash.record(),
        gc_horizon: None,
        gc_horizon_parts: Vec::new(),
        range_deletes: Vec::new(),
        copy_stamp: 0,
    }
}
