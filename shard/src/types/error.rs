//! Region errors, which the service converts to `errorpb.Error`, and the errors of migrations and failed shards.

use base::{PeerId, RegionId, StoreId};
use engine::EngineError;
use proto::metapb;

/// A region error. Most variants correspond to a field of `errorpb.Error`.
///
/// Every variant except [`RegionError::Undetermined`] guarantees that the request was not and will not be applied.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[allow(missing_docs, reason = "some field names say it all")]
pub enum RegionError {
    /// The request is meant for another store.
    #[error("request is for store {request}, this is store {actual}")]
    StoreNotMatch { request: StoreId, actual: StoreId },
    /// This node has no peer of the region.
    #[error("region {0} is not found")]
    RegionNotFound(RegionId),
    /// The local peer of the region has another id.
    #[error("request is for peer {request} of region {region}, this is peer {actual}")]
    MismatchPeerId { region: RegionId, request: PeerId, actual: PeerId },
    /// The local peer is not the leader, or is not ready to serve yet.
    #[error("peer is not leader of region {region}")]
    NotLeader {
        region: RegionId,
        /// The leader, if known.
        leader: Option<metapb::Peer>,
    },
    /// A stale read is above the peer's safe timestamp.
    #[error("data of region {region} is not ready at peer {peer}")]
    DataIsNotReady { region: RegionId, peer: PeerId },
    /// The client's term is too old, or leadership changed before the command was proposed.
    #[error("stale command")]
    StaleCommand,
    /// The region was split or merged after the client cached it.
    #[error("epoch of region {region} is {version}:{conf_ver}, the request has another")]
    EpochNotMatch {
        region: RegionId,
        version: u64,
        conf_ver: u64,
        /// The current region, followed by the regions that were split from it.
        current: Vec<metapb::Region>,
    },
    /// A key is outside the region although the epoch matches.
    #[error("key is not in region {}", region.id)]
    KeyNotInRegion { key: Vec<u8>, region: Box<metapb::Region> },
    /// The request timed out waiting for an overloaded resource.
    #[error("server is busy: {reason}")]
    ServerIsBusy {
        reason: String,
        /// The suggested backoff, in milliseconds.
        backoff_ms: u64,
    },
    /// The request's deadline passed before it was proposed.
    #[error("deadline is exceeded")]
    DeadlineExceeded,
    /// The command exceeds the Raft entry size limit.
    #[error("raft entry of {entry_bytes} bytes is too large")]
    EntryTooLarge { region: RegionId, entry_bytes: u64 },
    /// There is not enough disk space for client writes.
    #[error("the disks of stores {:?} are full; delete data, free space or add nodes", .stores.iter().map(|store| store.0).collect::<Vec<_>>())]
    DiskFull {
        /// The leader's store, or the full stores that a quorum needs.
        stores: Vec<StoreId>,
    },
    /// The region is the source of a merge and accepts no requests.
    #[error("region {0} is merging")]
    Merging(RegionId),
    /// The region is in a flashback and accepts only that flashback's requests.
    #[error("region {region} is in a flashback that started at {start_ts}")]
    FlashbackInProgress {
        region: RegionId,
        /// The flashback's `start_ts`. Reads below it are served.
        start_ts: u64,
    },
    /// A flashback request reached a region that is not in a flashback.
    #[error("region {0} is not prepared for a flashback")]
    FlashbackNotPrepared(RegionId),
    /// The peer is the force leader of an unsafe recovery, and serves nothing until its region is rebuilt.
    #[error("region {0} is in an unsafe recovery")]
    RecoveryInProgress(RegionId),
    /// The region is migrating to another shard or changing its leader. The node routes the request again after a short
    /// wait; clients never see this error.
    #[error("region {0} is migrating or changing its leader")]
    NeedsReroute(RegionId),
    /// The peer's Raft log is corrupt. The peer neither votes nor serves.
    #[error("Raft log of region {0} is corrupt")]
    LogCorrupt(RegionId),
    /// The peer's data differs from the majority's. The peer neither votes nor serves.
    #[error("replica of region {0} differs from the others")]
    Diverged(RegionId),
    /// An async commit or 1PC needs `max_ts`, which has not been synced with PD since the local peer started serving.
    #[error("max timestamp of region {0} is not synced")]
    MaxTimestampNotSynced(RegionId),
    /// A client's timestamp is too far ahead of PD's. Clients match on the message.
    #[error("invalid max_ts update: {0} is ahead of PD; take timestamps from PD, not from a clock")]
    InvalidMaxTs(u64),
    /// The shard is closing, after a failure or during shutdown.
    #[error("TiKV is Closing")]
    Closing,
    /// The command was proposed and may or may not be applied.
    #[error("the result of the command is not known")]
    Undetermined,
}

impl RegionError {
    /// Returns whether the write may have been applied, or may still be.
    pub fn is_undetermined(&self) -> bool {
        *self == RegionError::Undetermined
    }
}

pub(crate) fn busy(reason: &str) -> RegionError {
    RegionError::ServerIsBusy { reason: reason.into(), backoff_ms: 100 }
}

/// Returns the error for a command that [`raftstore::flashback::accepts`] rejects.
pub(crate) fn flashback_error(region: &metapb::Region) -> RegionError {
    let (id, start_ts) = (RegionId(region.id), region.flashback_start_ts);
    match region.is_in_flashback {
        true => RegionError::FlashbackInProgress { region: id, start_ts },
        false => RegionError::FlashbackNotPrepared(id),
    }
}

/// Why a migration failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum MigrationError {
    /// The source cannot release the region now.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// The engine or the log of either shard failed.
    #[error("migration failed: {0}")]
    Failed(String),
    /// The other core is closing.
    #[error("the other core is closing")]
    Closing,
}

/// Why a task on a region's stored data failed: a scan, a sweep, a comparison or a step of a snapshot.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[allow(missing_docs, reason = "the causes say it all")]
pub enum TaskError {
    #[error(transparent)]
    Region(#[from] RegionError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Read(#[from] mvcc::ReadError),
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    /// Stored or received state contradicts itself. A retry will not help.
    #[error("{0}")]
    Inconsistent(&'static str),
    /// The peer's current state does not allow the task.
    #[error("{0}")]
    Refused(&'static str),
    #[error("the {cf} file {} is not staged", hex::encode(.uuid))]
    NotStaged { cf: String, uuid: bytes::Bytes },
}

/// The coordinator's reason for failing a request. Its types belong to crates above this one.
pub type CoordinatorError = Box<dyn std::error::Error + Send + Sync>;

/// A fatal error of a shard.
#[derive(Debug, thiserror::Error)]
pub enum ShardFailure {
    /// The Raft log could not be written.
    #[error("raft log: {0}")]
    Log(String),
    /// The engine could not be written or flushed.
    #[error("engine: {0}")]
    Engine(TaskError),
}

pub(crate) fn log_failed(error: raftlog::LogError) -> ShardFailure {
    ShardFailure::Log(error.to_string())
}

pub(crate) fn engine_failed(error: impl Into<TaskError>) -> ShardFailure {
    ShardFailure::Engine(error.into())
}
