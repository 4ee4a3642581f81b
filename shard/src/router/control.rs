//! Control messages between the cores of a node, grouped by their handler.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{Instant, PeerId, RegionId, ShardId, StoreId};
use bytes::Bytes;
use engine::EncodedBatch;
use mvcc::Cf;
use mvcc::txn::TimeStamp;
use proto::rpc::Status;
use proto::{deadlock, kvrpcpb, metapb, pdpb};
use raftlog::LogEntry;

use crate::router::core::CoreHost;
use crate::router::message::{Reply, Route};
use crate::router::raft_client::Lookup;
use crate::router::region_map::MigrationTicket;
use crate::shared::destroyed_ranges::DestroyedRange;
use crate::state::{EngineRange, UninitializedVote};
use crate::types::outgoing::RaftMessages;
use crate::types::{
    ApplyingRecord, CoordinatorError, CoreLoad, MigrationError, Operator, PeerRecord, PeerView, RegionReport,
    ResolvedTimestamps, ShardDescription, TaskError, Tombstone,
};

/// Internal messages between cores. Each `reply` is sent once, or dropped if the receiving core is closing.
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum Control {
    /// To every core: route updates.
    Routes(Vec<Route>),
    /// To the core of a region, or to core 0 if the region is unknown: Raft messages.
    Raft(RaftMessages),
    /// To every core: read its metrics.
    Metrics { reply: Reply<Vec<base::metrics::Family>> },
    /// To core 0.
    Coordinator(CoordinatorMessage),
    /// To one shard, or to all shards of a core.
    Shard(ShardMessage),
    /// To the source or the target core of a migration.
    Migration(MigrationMessage),
    /// To the core that installs a Raft snapshot.
    Snapshot(SnapshotMessage),
    /// To the transaction layer of every core.
    Txn(TxnMessage),
    /// A subscription to the changes of one region or of all the core's leaders, whose type only the service knows.
    Subscribe(Box<dyn std::any::Any + Send>),
    /// To every core: these clients have unread responses, whose memory others need.
    EvictIfStalled(Arc<[std::net::SocketAddr]>),
    /// To any core: a function to run there.
    Call(CoreCall),
}

/// A function that one core runs for another.
pub type CoreCall = Box<dyn FnOnce(&Rc<CoreHost>) + Send>;

from_nested!(Control: Coordinator(CoordinatorMessage), Shard(ShardMessage), Migration(MigrationMessage));
from_nested!(Control: Snapshot(SnapshotMessage), Txn(TxnMessage));

/// What has happened to the operation of a mirror's gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapStep {
    /// It is about to start.
    Open,
    /// It has succeeded.
    Close,
    /// It has had no effect.
    Cancel,
}

/// A message to the coordinator on core 0, which owns the region map, the PD client and the deadlock detector.
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum CoordinatorMessage {
    /// Region heartbeats for PD.
    Heartbeats(Vec<RegionReport>),
    /// The estimated sizes of regions whose local peer is not the leader.
    Sizes(Vec<(RegionId, u64)>),
    /// Allocates ids for `count` new regions from PD.
    AskSplit { region: metapb::Region, count: u32, reply: Reply<Result<Vec<pdpb::SplitId>, CoordinatorError>> },
    /// A split has produced `regions`, in key order, of about `bytes` each. `is_leader` refers to the parent.
    SplitDone { shard: ShardId, is_leader: bool, regions: Vec<metapb::Region>, bytes: u64 },
    /// A region has left its source shard and is durable at the target. Replies when the region map is updated.
    MigrationCommit { ticket: MigrationTicket, reply: MigrationReply },
    /// Allocates `count` timestamps from PD, and replies with the last.
    Timestamps { count: u32, reply: Reply<Result<u64, CoordinatorError>> },
    /// Reads the log backup task from PD. Replies with its revision and name, if there is one.
    LogTask { reply: Reply<Result<Option<(i64, String)>, CoordinatorError>> },
    /// Flushes the log backup, and replies whether that has succeeded in time.
    FlushLog { reply: Reply<bool> },
    /// Records a gap of the log backup in an encoded range. Replies with its id, unless no task needs it.
    OpenGap { start: Bytes, end: Bytes, reply: Reply<Result<Option<u64>, CoordinatorError>> },
    /// The operation of a gap has finished. `logged_at` is `None` if it had no effect, and 0 if the log lacks it.
    /// Replies even if that is not recorded.
    CloseGap { id: u64, logged_at: Option<u64>, reply: Reply<()> },
    /// Records a step of the mirror's gap `id` in an encoded range. Replies whether PD has it.
    MirrorGap { id: u64, start: Bytes, end: Bytes, step: GapStep, reply: Reply<bool> },
    /// Has the node read the mirror record from PD soon.
    RefreshMirror,
    /// Reads the mirror record from PD, and publishes it. Replies whether that has succeeded.
    ReloadMirror { reply: Reply<bool> },
    /// See [`checkpoint_log`](crate::import::checkpoint_log).
    CheckpointLog { start: Bytes, end: Bytes, reply: Reply<bool> },
    /// A transaction starts waiting for a lock; `id` is unique on this node. `on_deadlock` receives the cycle, this
    /// edge first, or is dropped when the wait ends. `None` skips detection.
    Wait { id: u64, wait: mvcc::txn::Wait, on_deadlock: Option<Reply<Vec<mvcc::txn::Wait>>> },
    /// The lock wait `id` of `txn` has ended.
    WaitEnded { txn: TimeStamp, id: u64 },
    /// Lists the lock waits on this node, each with its duration so far.
    Waits { reply: Reply<Vec<(mvcc::txn::Wait, Duration)>> },
    /// A `deadlock.Deadlock` request from another store. Not every request has a response.
    Detect { request: Box<deadlock::DeadlockRequest>, reply: Reply<Result<Option<deadlock::DeadlockResponse>, Status>> },
    /// Resolves a store's address.
    StoreAddress { store: StoreId, lookup: Lookup, reply: Reply<Option<String>> },
    /// Finds the store that advertises `address`; `None` if PD knows none or does not respond.
    StoreAt { address: String, reply: Reply<Option<StoreId>> },
    /// Reserves a range and a shard for a snapshot to `peer` from the leader of `term`.
    SnapshotReserve { region: metapb::Region, peer: PeerId, term: u64, reply: Reply<Result<ShardId, CoordinatorError>> },
    /// Releases the reservation of a snapshot that was installed or aborted.
    SnapshotRelease { region: RegionId },
    /// A snapshot of about `bytes` has created a peer.
    PeerCreated { shard: ShardId, region: metapb::Region, peer: PeerId, bytes: u64 },
    /// Co-locates the source and target of a merge. `version` is the target's when the merge was prepared.
    Colocate { source: RegionId, target: RegionId, version: u64 },
    /// Another node reports that `region` was merged into `target`, which is given in its pre-merge state.
    MergedRemotely { shard: ShardId, region: RegionId, peer: PeerId, target: Box<metapb::Region> },
    /// A merge step has changed a region's range or version.
    RangeChanged { shard: ShardId, region: metapb::Region, bytes: u64 },
    /// A peer has had no leader for a long time. The coordinator checks with PD whether it was removed.
    LeaderMissing { shard: ShardId, peer: Box<PeerView> },
    /// The node has found that it lacks entries which it had acknowledged.
    LogLost,
    /// A peer was durably destroyed.
    PeerDestroyed { region: RegionId, tombstone: Tombstone },
}

/// A message to `shard`, to the shard of a region, or to all shards of the receiving core.
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum ShardMessage {
    /// Runs an operator from PD.
    Operator(Operator),
    /// Sends the heartbeats of all leaders to core 0.
    Report,
    /// Sends the heartbeats of the leaders that have changed, and of some others, to core 0.
    ReportChanged,
    /// Sends the heartbeats of the leaders among `regions` to core 0.
    ReportRegions { shard: ShardId, regions: Vec<RegionId> },
    /// The source that the merge target `region` waits for was destroyed on this node; `peer` was its last peer.
    MergeSourceDestroyed { shard: ShardId, region: RegionId, source: RegionId, peer: PeerId },
    /// Rolls back the prepared merge of `region`, because `target` was merged into another region first.
    RollbackMerge { shard: ShardId, region: RegionId, target: RegionId },
    /// Persists the vote of an uninitialized peer, and replies whether all shards have.
    RecordVote { vote: UninitializedVote, reply: Reply<bool> },
    /// Gets a peer's view of its region; `None` if the shard has no such peer.
    GetPeerView { shard: ShardId, region: RegionId, reply: Reply<Option<PeerView>> },
    /// Destroys a stale peer. Replies even if that fails.
    DestroyPeer { shard: ShardId, region: RegionId, peer: PeerId, reply: Reply<()> },
    /// Durably deletes `[start, end)`. The keys have no `z` prefix, and `end` is not empty.
    /// `ts` is a fresh timestamp, unless PD is unavailable.
    DestroyRange { start: Bytes, end: Bytes, ts: Option<u64>, reply: Reply<Result<(), TaskError>> },
    /// Records the destroyed ranges that a Raft snapshot has carried.
    RecordDestroyed { ranges: Vec<DestroyedRange>, reply: Reply<()> },
    /// New GC safe points.
    SafePoint(engine::SafePoints),
    /// The points up to which all locks are resolved. It precedes each `SafePoint`.
    ClearedPoints(engine::SafePoints),
    /// Reports and resets the load of the regions. Idle regions are omitted.
    TakeLoad { reply: Reply<CoreLoad> },
    /// Describes the shards for the status page.
    Describe { reply: Reply<Vec<ShardDescription>> },
}

/// Receives the result of a migration step.
pub type MigrationReply = Reply<Result<(), MigrationError>>;

/// A step of a migration. `Migrate` goes to the source core, and all others to the core of the target `shard`.
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum MigrationMessage {
    /// Migrates a region. `force`, for the source of a merge, waits for neither a leader nor a permit.
    Migrate { ticket: MigrationTicket, force: bool, reply: MigrationReply },
    /// Reserves and erases `[start, end)`. An empty `end` is unbounded.
    Prepare { shard: ShardId, region: RegionId, start: Bytes, end: Bytes, reply: MigrationReply },
    /// Erases the data copied so far.
    Cancel { shard: ShardId, region: RegionId, reply: MigrationReply },
    /// Writes a chunk of the region's data, with engine keys. If it `replaces` a range, no other key remains there.
    Data { shard: ShardId, changes: EncodedBatch, replaces: Option<(Cf, EngineRange)>, reply: MigrationReply },
    /// Flushes the data received so far.
    Flush { shard: ShardId, reply: MigrationReply },
    /// Durably installs the peer, inactive, with its unapplied entries and the time of its last leader contact.
    Install {
        shard: ShardId,
        record: Box<PeerRecord>,
        tail: Vec<LogEntry>,
        leader_seen_at: Instant,
        reply: MigrationReply,
    },
    /// Activates the peer, after the source has removed its copy.
    Activate { shard: ShardId, region: RegionId, was_leader: bool },
}

/// A message from the core that receives a Raft snapshot to the core of the `shard` that installs it.
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum SnapshotMessage {
    /// Creates the SST `name`.
    StartSst { shard: ShardId, cf: Cf, name: String, reply: Reply<Result<engine::SstBuilder, TaskError>> },
    /// Installs a fully received snapshot from `leader` of `term`. Replies when the peer serves.
    Install { shard: ShardId, record: Box<ApplyingRecord>, leader: metapb::Peer, term: u64, reply: SnapshotReply },
    /// Removes the files of an aborted snapshot.
    Discard { shard: ShardId, files: Vec<String> },
}

/// Receives the result of a snapshot step.
pub type SnapshotReply = Reply<Result<(), TaskError>>;

/// A message to the transaction layer of every core.
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum TxnMessage {
    /// Gets the lowest safe timestamp of the core's peers in the encoded range `[start, end)`.
    SafeTs { start: Bytes, end: Bytes, reply: Reply<Option<TimeStamp>> },
    /// Advances the leaders' resolved timestamps towards `fresh`, just allocated. Replies with those of all peers.
    Resolve { fresh: TimeStamp, reply: Reply<ResolvedTimestamps> },
    /// The same for the leaders that are awake.
    ResolveAwake { fresh: TimeStamp, reply: Reply<()> },
    /// Handles CheckLeader, and replies with the regions whose local peer follows the given leader.
    CheckLeaders { leaders: Arc<[kvrpcpb::LeaderInfo]>, reply: Reply<Vec<u64>> },
    /// A request for the region has failed because PD sent no timestamp.
    NeedsPd(RegionId),
    /// Transaction statuses that clients have broadcast.
    TxnStatus(Arc<Vec<kvrpcpb::TxnStatus>>),
}
