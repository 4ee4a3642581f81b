//! Payloads of lifecycle records, and the Raft CF records that TiKV does not have. See docs/reference/formats.md.

use base::RegionId;
use bytes::Bytes;
use engine::{EncodedBatch, HorizonRecord};
use mvcc::Cf;
use prost::Message as _;
use proto::{metapb, raft_serverpb};
use raftlog::{HardState, LogEntry};
use raftstore::eraftpb::Entry;

/// The state from which a shard creates a peer whose data is in its engine. Payload of `MigratedIn` and `Created`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PeerRecord {
    /// The region at the applied index.
    #[prost(message, optional, tag = "1")]
    pub region: Option<metapb::Region>,
    /// The local peer's id.
    #[prost(uint64, tag = "2")]
    pub peer_id: u64,
    /// The migration number. Of two copies, the one with the higher number wins.
    #[prost(uint64, tag = "3")]
    pub migration_number: u64,
    /// The Raft term.
    #[prost(uint64, tag = "4")]
    pub term: u64,
    /// The vote in that term.
    #[prost(uint64, tag = "5")]
    pub vote: u64,
    /// Index of the last applied entry. Later entries are in the record's log effect.
    #[prost(uint64, tag = "6")]
    pub applied_index: u64,
    /// Term of that entry.
    #[prost(uint64, tag = "7")]
    pub applied_term: u64,
    /// Estimated size in bytes.
    #[prost(uint64, tag = "8")]
    pub approximate_bytes: u64,
    /// Estimated number of keys.
    #[prost(uint64, tag = "9")]
    pub approximate_keys: u64,
    /// The region's version when this replica was created; 0 if this record creates it.
    #[prost(uint64, tag = "10")]
    pub initial_version: u64,
    /// Set if the region has applied PrepareMerge.
    #[prost(message, optional, tag = "11")]
    pub merge: Option<raft_serverpb::MergeState>,
    /// The apply hash at the applied index; `None` if unknown.
    #[prost(message, optional, tag = "12")]
    pub apply_hash: Option<ApplyHashRecord>,
    /// The GC horizon of the copied data. The engine persists it before this record is written.
    #[prost(message, optional, tag = "13")]
    pub gc_horizon: Option<HorizonRecord>,
    /// Replaces `gc_horizon` if the region has several safe points. Emptied before this record is written.
    #[prost(message, repeated, tag = "14")]
    pub gc_horizon_parts: Vec<HorizonPart>,
    /// The range deletes that the copied data has undergone.
    #[prost(message, repeated, tag = "15")]
    pub range_deletes: Vec<cdc::RangeDelete>,
    /// Of a migration: the value that the engine has flushed under the region's copy key after the data; else 0.
    #[prost(uint64, tag = "16")]
    pub copy_stamp: u64,
}

/// The GC horizon of a part of a region that has one safe point.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HorizonPart {
    /// The first encoded key.
    #[prost(bytes = "bytes", tag = "1")]
    pub start: bytes::Bytes,
    /// The encoded key after the part; empty if unbounded.
    #[prost(bytes = "bytes", tag = "2")]
    pub end: bytes::Bytes,
    /// The highest horizon in the part.
    #[prost(message, required, tag = "3")]
    pub horizon: HorizonRecord,
}

/// Payload of `Split`. Lets recovery create the children before it replays their entries and events.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SplitRecord {
    /// Index of the parent's entry.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The parent, and the new regions whose peers the split has created on this node.
    #[prost(message, repeated, tag = "2")]
    pub regions: Vec<metapb::Region>,
}

/// Payload of `CommitMerge`: the target has absorbed the source's range, and the source's peer is destroyed.
#[derive(Clone, PartialEq, prost::Message)]
#[allow(missing_docs, reason = "some field names say it all")]
pub struct MergeRecord {
    /// Index of the target's entry.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub source: u64,
    #[prost(uint64, tag = "4")]
    pub source_peer: u64,
    /// The target with its new range.
    #[prost(message, optional, tag = "5")]
    pub region: Option<metapb::Region>,
    /// Index of the source's PrepareMerge entry. Later entries have no effect.
    #[prost(uint64, tag = "6")]
    pub commit: u64,
}

/// Payload of `MigratedOut` and `Destroyed`: the peer's last applied entry and the range to erase.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemovalRecord {
    /// Index of the last applied entry.
    #[prost(uint64, tag = "1")]
    pub applied_index: u64,
    /// First key of the range, inclusive.
    #[prost(bytes = "bytes", tag = "2")]
    pub start: Bytes,
    /// End key, exclusive; empty means unbounded.
    #[prost(bytes = "bytes", tag = "3")]
    pub end: Bytes,
    /// The migration number of the erased copy.
    #[prost(uint64, tag = "4")]
    pub migration_number: u64,
}

/// Payload of `Applying`: a snapshot to install, as SSTs or inline. Recovery redoes the installation from it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ApplyingRecord {
    /// The peer's state after the installation.
    #[prost(message, optional, tag = "1")]
    pub peer: Option<PeerRecord>,
    /// SST names in the shard's `snap` directory, in key order within each CF. The extension is the CF's name.
    #[prost(string, repeated, tag = "2")]
    pub files: Vec<String>,
    /// The region's data if there are no SSTs. Each key is an engine key, prefixed with the index of its CF.
    #[prost(message, repeated, tag = "3")]
    pub pairs: Vec<raft_serverpb::KeyValue>,
}

/// A peer's state beyond TiKV's region state and apply state. Stored under `peer_extra_key`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PeerExtra {
    /// Number of the last migration.
    #[prost(uint64, tag = "1")]
    pub migration_number: u64,
    /// Estimated size in bytes when the record was written.
    #[prost(uint64, tag = "2")]
    pub approximate_bytes: u64,
    /// Estimated number of keys when the record was written.
    #[prost(uint64, tag = "3")]
    pub approximate_keys: u64,
    /// The region's version when this replica was created.
    #[prost(uint64, tag = "4")]
    pub initial_version: u64,
}

/// The last lifecycle event whose effects are in the engine. Stored under [`SHARD_STATE_KEY`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ShardState {
    /// Event number.
    #[prost(uint64, tag = "1")]
    pub last_event: u64,
}

/// Key of [`ShardState`] in the Raft CF.
pub const SHARD_STATE_KEY: &[u8] = &[0x01, 0x04];

/// This key is in the Raft CF while the engine may have applied entries that are not durable in the log. Its value is
/// the sequence number of the log's last durable block.
pub(crate) const AHEAD_OF_LOG_KEY: &[u8] = &[0x01, 0x06];

/// Returns the key of a region's [`PeerExtra`] in the Raft CF.
pub(crate) fn peer_extra_key(region: RegionId) -> [u8; 11] {
    let mut key = base::keys::region_state(region);
    key[1] = 0x05;
    key
}

/// Returns the key in the Raft CF that holds [`PeerRecord::copy_stamp`] from the end of a migration's copy until its
/// event. The log cannot redo the copy, so recovery checks that the engine has it.
pub(crate) fn copy_key(region: RegionId) -> [u8; 11] {
    let mut key = base::keys::region_state(region);
    key[1] = 0x08;
    key
}

/// Returns the apply state of a peer whose log is applied and truncated up to (`index`, `term`).
pub(crate) fn apply_state(index: u64, term: u64) -> raft_serverpb::RaftApplyState {
    raft_serverpb::RaftApplyState {
        applied_index: index,
        commit_index: index,
        commit_term: term,
        truncated_state: Some(raft_serverpb::RaftTruncatedState { index, term }),
        ..Default::default()
    }
}

/// The apply hash as stored in records and sent in messages.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ApplyHashRecord {
    /// Identifies where the hash started. Only hashes with the same origin are comparable.
    #[prost(fixed64, tag = "1")]
    pub origin: u64,
    /// The hash value.
    #[prost(fixed64, tag = "2")]
    pub hash: u64,
}

/// Returns the region id in `peer_record`; 0 if it has no region.
pub(crate) fn region_of(peer_record: &PeerRecord) -> RegionId {
    RegionId(peer_record.region.as_ref().map_or(0, |region| region.id))
}

/// Returns the hard state in `peer_record`.
pub(crate) fn hard_state_from_record(peer_record: &PeerRecord) -> HardState {
    HardState {
        term: peer_record.term.max(peer_record.applied_term),
        vote: peer_record.vote,
        commit: peer_record.applied_index,
    }
}

/// Records `event` as the last lifecycle event whose effects are in the engine.
pub(crate) fn put_event(batch: &mut EncodedBatch, event: u64) {
    batch.put(Cf::Raft, SHARD_STATE_KEY, &ShardState { last_event: event }.encode_to_vec());
}

/// Decodes logged entries into Raft entries.
pub(crate) fn decode_entries(logged: Vec<LogEntry>) -> impl Iterator<Item = Entry> {
    logged.into_iter().map(|entry| Entry::decode(entry.data).expect("a record with a valid checksum holds an entry"))
}

/// An entry that the log encodes into its block. [`decode_entries`] reads it back.
pub(crate) struct LoggedEntry(pub(crate) Entry);

impl raftlog::EntryData for LoggedEntry {
    fn term(&self) -> u64 {
        self.0.term
    }

    fn encoded_len(&self) -> usize {
        prost::Message::encoded_len(&self.0)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        prost::Message::encode_raw(&self.0, out);
    }
}

/// Maximum bytes of unapplied entries that a peer carries through a migration or keeps after a snapshot. A peer with
/// more applies them first. With framing they fit into one [log record](raftlog::RECORD_BYTES_MAX).
pub(crate) const TAIL_BYTES_MAX: usize = 8 << 20;
