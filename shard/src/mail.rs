//! Messages between the cores of a node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{CoreId, PeerId, RegionId, ShardId, StoreId};
use bytes::Bytes;
use executor::{MailReceiver, MailSender};
use mvcc::Cf;
use mvcc::txn::TimeStamp;
use proto::{deadlock, kvrpcpb, metapb, pdpb, raft_serverpb};

use super::absent::UninitializedVote;
use super::compare::RegionHash;
use super::directory::{MigrationTicket, Tombstone};
use super::error::RegionError;
use super::orders::Operator;
use super::records::{ApplyingRecord, PeerRecord};
use super::work::RegionLoad;
use engine::EncodedBatch;
use raftlog::LogEntry;

/// Resolved timestamps, by region id and version.
pub type ResolvedTimestamps = BTreeMap<(RegionId, u64), TimeStamp>;

/// A message in a core's mailbox.
pub enum CoreMessage {
    /// An accepted connection for this core to serve.
    Connection(net::Placed),
    /// Requests for regions of this core, from the core that holds the client's connection.
    Requests {
        /// The core that receives the responses.
        from: CoreId,
        /// The requests.
        requests: Vec<RemoteRequest>,
    },
    /// Responses to the requests that this core forwarded, by token.
    Replies(Vec<(u64, RemoteResponse)>),
    /// An internal message.
    Control(Box<Control>),
}

/// The result of a request that was forwarded to another core.
#[derive(Clone, Debug)]
pub enum RemoteResponse {
    /// The encoded response.
    Bytes(Bytes),
    /// The region is not on that core, or cannot serve yet. Nothing was done, and the request must be routed again.
    InTransition(RegionId),
    /// The command may or may not be applied. Clients understand this only as a failed RPC.
    Undetermined,
    /// The request cannot be decoded.
    Malformed(String),
}

/// A request forwarded to the core of its region.
#[derive(Debug)]
pub struct RemoteRequest {
    /// Identifies the request on the sending core.
    pub token: u64,
    /// The command's field number in `BatchCommands`.
    pub tag: u32,
    /// The client's deadline, if it set one.
    pub deadline: Option<base::Instant>,
    /// When the node received the request.
    pub arrived: base::Instant,
    /// The encoded request.
    pub body: Bytes,
}

/// A peer's view of its region.
#[derive(Clone, Debug)]
pub struct PeerView {
    /// The region.
    pub region: metapb::Region,
    /// The peer's id.
    pub peer: PeerId,
    /// The region's version when this peer started to apply its log.
    pub initial_version: u64,
    /// The leader, if known.
    pub leader: Option<metapb::Peer>,
    /// The target of a prepared merge, as it was at PrepareMerge.
    pub merge_target: Option<metapb::Region>,
    /// The peer's log or data is corrupt, or it has diverged. It cannot be the source of a merge.
    pub is_broken: bool,
}

/// A region and its shard; `None` if the region has left this node.
pub type Route = (RegionId, Option<ShardId>);

/// Internal messages between cores. Each `reply` is sent once, or dropped if the receiving core is closing.
pub enum Control {
    /// To every core: route updates.
    Routes(Vec<Route>),
    /// To core 0: region heartbeats for PD.
    Heartbeats(Vec<RegionReport>),
    /// To core 0: the estimated sizes of regions whose local peer is not the leader.
    Sizes(Vec<(RegionId, u64)>),
    /// To core 0: allocate ids for `count` new regions from PD.
    AskSplit {
        /// The region to split.
        region: metapb::Region,
        /// The number of new regions.
        count: u32,
        /// The ids, or PD's error.
        reply: Reply<Result<Vec<pdpb::SplitId>, String>>,
    },
    /// To core 0: a split was applied on `shard`.
    SplitDone {
        /// The shard of the regions.
        shard: ShardId,
        /// Whether the parent's local peer is the leader.
        is_leader: bool,
        /// All resulting regions in key order.
        regions: Vec<metapb::Region>,
        /// The estimated size of each.
        bytes: u64,
    },
    /// To the core of a region's leader: start a consistency check.
    ComputeHash {
        /// The region.
        region: RegionId,
        /// Garbage at this safe point, or at the leader's if that is higher, is excluded.
        safe_point: u64,
        /// The index at which the replicas hash their data.
        reply: Reply<Result<u64, String>>,
    },
    /// To the source core: migrate a region.
    Migrate {
        /// The reserved migration.
        ticket: MigrationTicket,
        /// Migrate without a leader or a permit. Set for the source of a merge.
        force: bool,
        /// The result.
        reply: Reply<Result<(), MigrationError>>,
    },
    /// To the target core: reserve and erase the range of a migrating region.
    MigrationPrepare {
        /// The target shard.
        shard: ShardId,
        /// The migrating region.
        region: RegionId,
        /// First key, inclusive.
        start: Bytes,
        /// End key, exclusive; empty means unbounded.
        end: Bytes,
        /// The result.
        reply: Reply<Result<(), MigrationError>>,
    },
    /// To the target core: cancel a migration.
    MigrationCancel {
        /// The target shard.
        shard: ShardId,
        /// The migrating region.
        region: RegionId,
        /// Sent when the copied data is erased.
        reply: Reply<Result<(), MigrationError>>,
    },
    /// To the target core: write a chunk of the region's data.
    MigrationData {
        /// The target shard.
        shard: ShardId,
        /// Puts and deletes, with engine keys.
        changes: EncodedBatch,
        /// The result.
        reply: Reply<Result<(), MigrationError>>,
    },
    /// To the target core: flush the data received so far.
    MigrationFlush {
        /// The target shard.
        shard: ShardId,
        /// The result.
        reply: Reply<Result<(), MigrationError>>,
    },
    /// To the target core: all data is sent; install the peer, inactive.
    MigrationInstall {
        /// The target shard.
        shard: ShardId,
        /// The peer's state.
        record: Box<PeerRecord>,
        /// The peer's unapplied log entries.
        tail: Vec<LogEntry>,
        /// The time of the peer's last contact with a leader.
        leader_seen_at: base::Instant,
        /// Sent when the record is durable.
        reply: Reply<Result<(), MigrationError>>,
    },
    /// To the target core: the source has removed its peer; activate the new one.
    MigrationActivate {
        /// The target shard.
        shard: ShardId,
        /// The migrated region.
        region: RegionId,
        /// Whether the peer was the leader before the migration.
        was_leader: bool,
    },
    /// To core 0: a region has left its source shard and is durable at the target.
    MigrationCommit {
        /// The migration.
        ticket: MigrationTicket,
        /// Sent when the region map is updated.
        reply: Reply<Result<(), MigrationError>>,
    },
    /// To core 0: allocate timestamps from PD.
    Timestamps {
        /// The number of timestamps.
        count: u32,
        /// The last timestamp allocated.
        reply: Reply<Result<u64, String>>,
    },
    /// To every core: get the safe timestamp of a range.
    SafeTs {
        /// First encoded key, inclusive.
        start: Bytes,
        /// Encoded end key, exclusive; empty means unbounded.
        end: Bytes,
        /// The minimum over the core's peers; `None` if no peer has one.
        reply: Reply<Option<TimeStamp>>,
    },
    /// To every core: advance the resolved timestamps of the regions that it leads.
    Resolve {
        /// A timestamp that PD has just allocated.
        fresh: TimeStamp,
        /// The resolved timestamps of all regions of the core, including followers.
        reply: Reply<ResolvedTimestamps>,
    },
    /// To every core: handle a CheckLeader request.
    CheckLeaders {
        /// Each leader's region, term and resolved timestamp.
        leaders: Arc<[kvrpcpb::LeaderInfo]>,
        /// The regions whose local peer follows the given leader.
        reply: Reply<Vec<u64>>,
    },
    /// To core 0: a transaction starts waiting for a lock.
    Wait {
        /// Identifies the wait on this node.
        id: u64,
        /// The wait-for edge.
        wait: mvcc::txn::Wait,
        /// Receives the deadlock cycle, this edge first, or is dropped when the wait ends. `None` skips detection.
        on_deadlock: Option<Reply<Vec<mvcc::txn::Wait>>>,
    },
    /// To core 0: a lock wait has ended.
    WaitEnded {
        /// The waiting transaction.
        txn: mvcc::txn::TimeStamp,
        /// The wait's id.
        id: u64,
    },
    /// To core 0: a `deadlock.Deadlock` request from another store.
    Detect {
        /// The request.
        request: Box<deadlock::DeadlockRequest>,
        /// The response, if one is due.
        reply: Reply<Result<Option<deadlock::DeadlockResponse>, proto::rpc::Status>>,
    },
    /// To every core: send the heartbeats of all its leaders to core 0.
    Report,
    /// To the core of a region: run an operator from PD.
    Operator(Operator),
    /// To the core of a region, or to core 0 if the region is unknown: a Raft message.
    Raft(Box<raft_serverpb::RaftMessage>),
    /// To core 0: resolve a store's address.
    StoreAddress {
        /// The store.
        store: StoreId,
        /// Whether a cached address is acceptable.
        lookup: super::Lookup,
        /// The address, if known.
        reply: Reply<Option<String>>,
    },
    /// To core 0: find the store with a given address.
    StoreAt {
        /// The advertised `host:port`.
        address: String,
        /// The store; `None` if PD knows none at that address or does not respond.
        reply: Reply<Option<StoreId>>,
    },
    /// To core 0: reserve a range and a shard for an incoming snapshot.
    SnapshotReserve {
        /// The region in the snapshot.
        region: metapb::Region,
        /// The receiving peer.
        peer: PeerId,
        /// The sender's term.
        term: u64,
        /// The shard, or the reason for refusing the snapshot.
        reply: Reply<Result<ShardId, String>>,
    },
    /// To core 0: release the reservation of a snapshot that was installed or aborted.
    SnapshotRelease {
        /// The snapshot's region.
        region: RegionId,
    },
    /// To the core of `shard`: write part of a snapshot to an SST.
    SnapshotSst {
        /// The receiving shard.
        shard: ShardId,
        /// The SST's column family.
        cf: Cf,
        /// The file name.
        name: String,
        /// Engine keys in ascending order, with their values.
        entries: Vec<(Bytes, Bytes)>,
        /// Sent when the file is durable.
        reply: Reply<Result<(), String>>,
    },
    /// To the core of `shard`: install a fully received snapshot.
    SnapshotInstall {
        /// The receiving shard.
        shard: ShardId,
        /// The peer's state and files.
        record: Box<ApplyingRecord>,
        /// The sender.
        leader: metapb::Peer,
        /// The sender's term.
        term: u64,
        /// Sent when the peer serves.
        reply: Reply<Result<(), String>>,
    },
    /// To the core of `shard`: discard an aborted snapshot.
    SnapshotDrop {
        /// The receiving shard.
        shard: ShardId,
        /// The files written so far.
        files: Vec<String>,
    },
    /// To core 0: a snapshot has created a peer.
    PeerCreated {
        /// The peer's shard.
        shard: ShardId,
        /// The peer's region.
        region: metapb::Region,
        /// The estimated size.
        bytes: u64,
    },
    /// To core 0: co-locate the source and target of a merge on one shard.
    Colocate {
        /// The merge source.
        source: RegionId,
        /// The merge target.
        target: RegionId,
        /// The target's version when the merge was prepared.
        version: u64,
    },
    /// To core 0: another node reports that a region with a local peer was merged away.
    MergedRemotely {
        /// The local peer's shard.
        shard: ShardId,
        /// The merge source.
        region: RegionId,
        /// The local peer.
        peer: PeerId,
        /// The merge target, as it was before the merge.
        target: Box<metapb::Region>,
    },
    /// To the core of `shard`: the source that a merge target waits for was destroyed on this node.
    MergeSourceDestroyed {
        /// The shard of the target.
        shard: ShardId,
        /// The target.
        region: RegionId,
        /// The source.
        source: RegionId,
        /// The source's last peer on this node.
        peer: PeerId,
    },
    /// To the core of `shard`: roll back a prepared merge, because its target was merged away without the source.
    RollbackMerge {
        /// The shard of the source.
        shard: ShardId,
        /// The source.
        region: RegionId,
        /// The target.
        target: RegionId,
    },
    /// To core 0: a merge step has changed a region's range or version.
    RangeChanged {
        /// The region's shard.
        shard: ShardId,
        /// The region with its new range.
        region: metapb::Region,
        /// Its estimated size.
        bytes: u64,
    },
    /// To every core: persist the vote of an uninitialized peer.
    RecordVote {
        /// The vote.
        vote: UninitializedVote,
        /// Whether all shards of the core have persisted it.
        reply: Reply<bool>,
    },
    /// To the core of `shard`: get a peer's view of its region.
    GetPeerView {
        /// The peer's shard.
        shard: ShardId,
        /// The peer's region.
        region: RegionId,
        /// `None` if the shard has no peer of the region.
        reply: Reply<Option<PeerView>>,
    },
    /// To the core of `shard`: destroy a stale peer.
    DestroyPeer {
        /// The peer's shard.
        shard: ShardId,
        /// The peer's region.
        region: RegionId,
        /// The peer.
        peer: PeerId,
        /// Sent when the attempt has finished, even if it failed.
        reply: Reply<()>,
    },
    /// To core 0: a peer has had no leader for a long time; check with PD whether it was removed.
    LeaderMissing {
        /// The peer's shard.
        shard: ShardId,
        /// The peer.
        peer: Box<PeerView>,
    },
    /// To core 0: a peer was durably destroyed.
    PeerDestroyed {
        /// The peer's region.
        region: RegionId,
        /// The peer's tombstone.
        tombstone: Tombstone,
    },
    /// To core 0: list the lock waits on this node.
    Waits {
        /// Each wait and its duration so far.
        reply: Reply<Vec<(mvcc::txn::Wait, Duration)>>,
    },
    /// To every core: delete a range from all its shards.
    DestroyRange {
        /// Start key, inclusive, without the `z` prefix.
        start: Bytes,
        /// End key, exclusive; not empty.
        end: Bytes,
        /// Sent when the deletion is durable.
        reply: Reply<Result<(), String>>,
    },
    /// To every core: transaction statuses broadcast by their coordinators.
    TxnStatus(Arc<Vec<kvrpcpb::TxnStatus>>),
    /// To every core: new GC safe points.
    SafePoint(engine::SafePoints),
    /// To every core: render its metrics in the Prometheus text format.
    Metrics {
        /// The rendered metrics.
        reply: Reply<String>,
    },
    /// To every core: report and reset the load of its regions. Idle regions are omitted.
    TakeLoad {
        /// The load of the regions on all shards of the core.
        reply: Reply<Vec<RegionLoad>>,
    },
    /// To every core: describe its shards for the status page.
    Describe {
        /// One entry per shard of the core.
        reply: Reply<Vec<ShardDescription>>,
    },
}

/// A leader's region heartbeat for PD.
#[derive(Clone, Debug, Default)]
pub struct RegionReport {
    /// The region's shard.
    pub shard: ShardId,
    /// The region.
    pub region: metapb::Region,
    /// The local peer, which is the leader.
    pub leader: metapb::Peer,
    /// The Raft term.
    pub term: u64,
    /// Followers that have no log entry yet.
    pub pending: Vec<metapb::Peer>,
    /// Followers that have been silent for a long time, with the duration in seconds.
    pub down: Vec<(metapb::Peer, u64)>,
    /// Estimated size; 0 means unknown, and 1 means empty.
    pub approximate_bytes: u64,
    /// Estimated keys.
    pub approximate_keys: u64,
    /// Bytes of keys and values written since the last report.
    pub bytes_written: u64,
    /// Keys written since the last report.
    pub keys_written: u64,
    /// Bytes read since the last report.
    pub bytes_read: u64,
    /// Keys read since the last report.
    pub keys_read: u64,
    /// The start of the reporting interval, in Unix seconds.
    pub counted_since: u64,
}

/// A shard as shown on the status page.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct ShardDescription {
    /// Shard id.
    pub shard: u32,
    /// The core that hosts it.
    pub core: u16,
    /// The shard's regions.
    pub regions: Vec<RegionDescription>,
    /// Bytes of Raft log on disk.
    pub log_bytes: u64,
    /// Bytes of Raft log that a restart would replay.
    pub log_bytes_unflushed: u64,
    /// Bytes in memtables.
    pub memtable_bytes: u64,
    /// Corrupt SSTs that are not repaired yet.
    pub corrupt_files: usize,
}

/// A region as shown on the status page.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct RegionDescription {
    /// Region id.
    pub id: u64,
    /// First key in hexadecimal.
    pub start_key: String,
    /// End key in hexadecimal; empty means unbounded.
    pub end_key: String,
    /// Epoch as `conf_ver:version`.
    pub epoch: String,
    /// The local peer's id.
    pub peer: u64,
    /// Whether the local peer is the leader.
    pub leader: bool,
    /// The Raft term.
    pub term: u64,
    /// The applied index.
    pub applied_index: u64,
    /// The apply hash at that index, which is equal on all replicas.
    pub chain: String,
    /// Whether the replica has diverged and stopped serving.
    pub diverged: bool,
    /// The result of the last consistency check.
    pub hashed: Option<RegionHash>,
    /// The index of the running consistency check.
    pub hashing: Option<u64>,
    /// Estimated size.
    pub approximate_bytes: u64,
    /// Estimated keys.
    pub approximate_keys: u64,
    /// The number of migrations between shards.
    pub moves: u64,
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

/// The sending half of a one-shot channel between cores.
pub struct Reply<T>(MailSender<T>);

/// The receiving half of a one-shot channel between cores.
pub struct ReplyReceiver<T>(MailReceiver<T>);

/// Creates a one-shot channel between cores.
pub fn reply<T: Send + 'static>() -> (Reply<T>, ReplyReceiver<T>) {
    let (sender, receiver) = executor::mailbox(1);
    (Reply(sender), ReplyReceiver(receiver))
}

impl<T: Send + 'static> Reply<T> {
    /// Sends the response, or drops it if the receiver is gone.
    pub fn send(self, response: T) {
        drop(self.0.try_send(response));
    }
}

impl<T: Send + 'static> ReplyReceiver<T> {
    /// Waits for the response. Returns `None` if the sender was dropped.
    pub async fn wait(mut self) -> Option<T> {
        self.next().await
    }

    /// Like [`wait`](ReplyReceiver::wait), but borrows the receiver, so that a cancelled wait can be resumed.
    pub async fn next(&mut self) -> Option<T> {
        self.0.recv().await
    }
}
