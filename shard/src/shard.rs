//! A shard's shared state, its inputs, and the API that request handlers call.
//!
//! ```text
//!  inbox ─▶ step all ─▶ one log write ─▶ persisted ─▶ apply to the engine ─▶ responses
//!    ▲                     (awaits)                      (awaits if refused)     │
//!    └──────── new inputs queue up meanwhile; the next turn takes them all ◀─────┘
//! ```
//!
//! The Raft loop is one task and owns the Raft log. Reads bypass it: they check the peer's state and take an engine
//! snapshot. No borrow of `peers` is held across an await.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use base::{Instant, PeerId, RegionId, ShardId, StoreId, TokenBucket};
use bytes::Bytes;
use futures_channel::oneshot;
use mvcc::Modify;
use mvcc::txn::TimeStamp;
use proto::rpc::LocalFuture;
use proto::{kvrpcpb, metapb, raft_cmdpb, raft_serverpb};
use raftstore::command;

use super::absent::UninitializedVote;
use super::apply::check_changes;
use super::config::ShardConfig;
use super::directory::{Tombstone, Tombstones};
use super::disk::{DiskUsage, FullStores};
use super::error::RegionError;
use super::flow_control::{FlowControl, StorageGauge};
use super::gc::GcWorker;
use super::latches::Latches;
use super::lease::ReadReply;
use super::lifecycle::{Departure, EventReply};
use super::mail::{PeerView, RegionReport, ShardDescription};
use super::maintenance::Maintenance;
use super::meta::PeerMeta;
use super::peer::{PeerState, Phase, WriteResponse, check_store};
use super::planted::InjectedBug;
use super::proposal::{Proposal, Replies, Reply, Retry};
use super::records::{ApplyingRecord, PeerRecord};
use super::repair::Repairs;
use super::rows::RowCache;
use super::split::Measured;
use super::standing::RegionWatchers;
use super::work::RegionLoad;
use engine::{Engine, EngineError, EngineSnapshot, GcContext};
use raftlog::{HardState, LogEntry};

/// Inbox length at which appends are dropped; other Raft messages are dropped at twice this length.
/// [`raftstore::RaftConfig::message_bytes_max`] and the in-flight limit per follower bound their bytes.
const RAFT_INBOX_MAX: usize = 8192;

/// Upper bounds on an entry's encoding overhead: per operation, and for the header.
const OP_OVERHEAD_BYTES: usize = 32;
const HEADER_BYTES_MAX: usize = 128;

/// A shard's interface to its core: event callbacks and shared resources.
pub trait Outlet {
    /// Reports a region to PD. Only its leader does this.
    fn report(&self, report: RegionReport);
    /// A split was applied, producing `regions` in key order. If `is_leader`, this node reports them to PD.
    fn split(&self, shard: ShardId, is_leader: bool, regions: Vec<metapb::Region>, bytes: u64);
    /// `region` is too large and should be split at `keys`.
    fn split_due(&self, shard: ShardId, region: metapb::Region, keys: Vec<Vec<u8>>);
    /// The shard has failed. The process must exit without acknowledging anything more.
    fn failed(&self, shard: ShardId, why: String);
    /// A local peer has won an election.
    fn became_leader(&self, _region: RegionId, _peer: PeerId, _term: u64) {}
    /// Sends a Raft message to another store. The message may be lost.
    fn send_raft(&self, _to: StoreId, _message: raft_serverpb::RaftMessage) {}
    /// Returns a channel to `store` for small RPCs, or `None` if the store is unknown.
    fn channel(&self, _store: StoreId) -> LocalFuture<Option<net::Channel>> {
        Box::pin(std::future::ready(None))
    }
    /// Returns a dedicated connection to `store` for one snapshot, or `None` if the store is unknown.
    fn snapshot_channel(&self, _store: StoreId) -> LocalFuture<Option<net::Channel>> {
        Box::pin(std::future::ready(None))
    }
    /// Resolves the address of `store` in advance, because it may be needed while PD is down.
    fn prefetch_address(&self, _store: StoreId) {}
    /// Returns the rate limiter that all snapshots of the node share.
    fn snapshot_io(&self) -> Arc<TokenBucket> {
        Arc::new(TokenBucket::unbounded())
    }
    /// Returns the node's GC rate limiter.
    fn gc_io(&self) -> Arc<TokenBucket> {
        Arc::new(TokenBucket::unbounded())
    }
    /// Returns the node's storage statistics.
    fn storage(&self) -> Arc<StorageGauge> {
        Arc::default()
    }
    /// Returns the core's transaction latches.
    fn latches(&self) -> Rc<Latches> {
        Rc::default()
    }
    /// Returns the node's counter of bytes used by in-memory pessimistic locks.
    fn lock_bytes(&self) -> Arc<AtomicUsize> {
        Arc::default()
    }
    /// Returns how full the node's disk is.
    fn disk(&self) -> DiskUsage {
        DiskUsage::Normal
    }
    /// The shard's Raft log has stalled, or has recovered from a stall.
    fn stalled(&self, _is_stalled: bool) {}
    /// A new leader has applied an entry of its term and is about to serve requests.
    fn leader_ready(&self, _region: RegionId) {}
    /// A peer has had no leader for a long time.
    fn leaderless(&self, _shard: ShardId, _peer: PeerView) {}
    /// Asks the node to put a merge's source on its target's shard. `version` is the target's at PrepareMerge.
    fn colocate(&self, _source: RegionId, _target: RegionId, _version: u64) {}
    /// A remote peer reports that `region` has merged into `target`, which is given in its pre-merge state.
    fn merged_remotely(&self, _shard: ShardId, _region: RegionId, _peer: PeerId, _target: metapb::Region) {}
    /// A merge step has changed a region's range or version.
    fn range_changed(&self, _shard: ShardId, _region: metapb::Region, _bytes: u64) {}
    /// A peer was destroyed durably.
    fn peer_destroyed(&self, _shard: ShardId, _region: RegionId, _tombstone: Tombstone) {}
}

/// A point-in-time view of a region for one read.
pub struct RegionRead {
    /// The shard that held the region.
    pub shard: ShardId,
    /// The region.
    pub region: Arc<metapb::Region>,
    /// The engine snapshot.
    pub snapshot: EngineSnapshot,
    /// The engine's GC state.
    pub garbage: Arc<GcContext>,
    /// Index of the last entry that the snapshot contains.
    pub applied_index: u64,
    /// The peer's term when the view was taken.
    pub term: u64,
    /// Whether a short scan may fill the block cache (the inverse of `Context.not_fill_cache`).
    pub fills_cache: bool,
}

/// A write whose entries are proposed and not yet applied.
pub struct PendingWrite {
    receivers: Vec<oneshot::Receiver<Result<WriteResponse, RegionError>>>,
    /// The error that kept the rest of the write from being proposed.
    refused: Option<RegionError>,
}

impl PendingWrite {
    /// Waits until all entries are applied.
    ///
    /// # Errors
    /// The first error if no entry was applied; [`RegionError::Undetermined`] if some may have been.
    pub async fn wait(self) -> Result<WriteResponse, RegionError> {
        let mut results = Vec::with_capacity(self.receivers.len() + 1);
        for receiver in self.receivers {
            results.push(receiver.await.unwrap_or(Err(RegionError::Undetermined)));
        }
        results.extend(self.refused.map(Err));
        combine_results(results)
    }
}

/// Combines the results of a write's entries. A partial write is undetermined: any other error lets the client or
/// another core retry, which would apply some entries twice.
fn combine_results(results: Vec<Result<WriteResponse, RegionError>>) -> Result<WriteResponse, RegionError> {
    let may_be_applied =
        |result: &Result<WriteResponse, RegionError>| matches!(result, Ok(_) | Err(RegionError::Undetermined));
    let is_undetermined = results.iter().any(may_be_applied);
    let mut done = WriteResponse::default();
    for result in results {
        done = result.map_err(|error| if is_undetermined { RegionError::Undetermined } else { error })?;
    }
    Ok(done)
}

/// Counters of one shard.
#[derive(Debug, Default)]
pub struct ShardMetrics {
    /// Turns that had at least one input.
    pub turns_total: Cell<u64>,
    /// Entries proposed.
    pub proposals_total: Cell<u64>,
    /// Entries applied.
    pub applied_total: Cell<u64>,
    /// Log commits, each one durable write.
    pub log_commits_total: Cell<u64>,
    /// Engine writes that were refused because they would block, and retried.
    pub engine_refusals_total: Cell<u64>,
    /// Flushes that the shard requested.
    pub flushes_total: Cell<u64>,
    /// Flushes that failed for lack of disk space. They are retried.
    pub flushes_refused_total: Cell<u64>,
    /// Splits applied.
    pub splits_total: Cell<u64>,
    /// Regions that migrated in from another shard.
    pub moves_in_total: Cell<u64>,
    /// Merges committed.
    pub merges_total: Cell<u64>,
    /// Merges rolled back.
    pub merge_rollbacks_total: Cell<u64>,
    /// Point reads served from the row cache.
    pub row_hits_total: Cell<u64>,
    /// Point reads that missed the row cache and found their key in the engine.
    pub row_misses_total: Cell<u64>,
    /// Snapshots installed, from SSTs or from inline data.
    pub ingests_total: Cell<u64>,
    /// Raft messages that were sent.
    pub raft_sent_total: Cell<u64>,
    /// Raft messages received for a local peer.
    pub raft_received_total: Cell<u64>,
    /// Raft messages dropped because the inbox was full.
    pub raft_dropped_total: Cell<u64>,
    /// ReadIndex requests by leaders without a lease, and by followers.
    pub read_index_total: Cell<u64>,
    /// Migration permits granted.
    pub leave_granted_total: Cell<u64>,
    /// Migration permits refused because the quorum needs the peer.
    pub leave_refused_total: Cell<u64>,
    /// Replicas closed because they diverged from the majority.
    pub divergence_total: Cell<u64>,
    /// Snapshot transfers started.
    pub snapshots_sent_total: Cell<u64>,
    /// Bytes of keys and values read for snapshots, counted once the rate limiter admits them.
    pub snapshot_read_bytes_total: Cell<u64>,
    /// Write records that GC scanned.
    pub gc_scanned_total: Cell<u64>,
    /// Write records that GC deleted, with their values. The engine counts those that compactions drop.
    pub gc_deleted_total: Cell<u64>,
    /// Region sweeps that GC completed.
    pub gc_regions_total: Cell<u64>,
    /// Bytes of keys and values found by region size scans.
    pub measured_bytes_total: Cell<u64>,
    /// Ranges that were compacted for their dead data.
    pub compactions_total: Cell<u64>,
    /// Writes that were delayed or refused for compaction debt.
    pub throttled_writes_total: Cell<u64>,
    /// Bytes that the scrub has verified.
    pub scrubbed_bytes_total: Cell<u64>,
    /// Passes of the scrub over all SSTs.
    pub scrub_passes_total: Cell<u64>,
    /// Corrupt SSTs that were found.
    pub corruptions_total: Cell<u64>,
    /// Corrupt SSTs that were dropped after their data had been replaced.
    pub repairs_total: Cell<u64>,
    /// Appends dropped because the disk is exhausted.
    pub disk_refused_total: Cell<u64>,
    /// Log writes that took longer than `log_stall`.
    pub log_stalls_total: Cell<u64>,
    /// Bytes of log on disk.
    pub log_bytes: Cell<u64>,
    /// Bytes of log that a restart would replay.
    pub log_unflushed_bytes: Cell<u64>,
    /// Bytes of proposals in the inbox.
    pub inbox_bytes: Cell<u64>,
}

/// Adds to a counter.
pub(crate) fn add(cell: &Cell<u64>, by: u64) {
    cell.set(cell.get() + by);
}

/// An input to the Raft loop.
pub(crate) enum Input {
    Propose {
        region: RegionId,
        body: Proposal,
        replies: Replies,
    },
    /// Replies once Raft has accepted or rejected all earlier proposals.
    Barrier {
        reply: oneshot::Sender<()>,
    },
    Tick,
    /// Lets a peer serve. It campaigns if it is the sole voter.
    Activate(RegionId),
    /// Like `Activate`, but always campaigns, as the child of a split does if its parent is the leader.
    ForceCampaign(RegionId),
    Raft(Box<raft_serverpb::RaftMessage>),
    /// Persists the vote of an uninitialized peer.
    RecordVote {
        vote: UninitializedVote,
        reply: oneshot::Sender<bool>,
    },
    Fetched {
        region: RegionId,
        low: u64,
        entries: Option<Vec<LogEntry>>,
    },
    SnapshotSent {
        region: RegionId,
        to: PeerId,
    },
    Read {
        region: RegionId,
        reply: ReadReply,
    },
    TransferLeader {
        region: RegionId,
        to: PeerId,
    },
    /// The log accepts no more records.
    LogFailed(String),
    /// Messages to a peer on another store were lost.
    Unreachable {
        region: RegionId,
        peer: PeerId,
    },
    /// Destroys a peer that was removed from its region.
    RemovePeer {
        region: RegionId,
        peer: PeerId,
    },
    Freeze {
        region: RegionId,
        reply: oneshot::Sender<Result<Departure, RegionError>>,
    },
    /// Resumes a peer whose migration was cancelled or postponed.
    Unfreeze(RegionId),
    /// Starts recording a region's writes, so that its data can be pre-copied while it serves.
    Precopy {
        region: RegionId,
        reply: oneshot::Sender<Option<Arc<metapb::Region>>>,
    },
    /// Checks the progress of a merge source that has applied PrepareMerge.
    CheckMerge(RegionId),
    /// A merge step that was proposed for this source has finished.
    MergeStepFinished(RegionId),
    /// Schedules a peer that was the leader before its migration to request the leadership back.
    ReclaimLeadership(RegionId),
    Create {
        region: Box<metapb::Region>,
        reply: oneshot::Sender<Result<(), RegionError>>,
    },
    Install {
        record: Box<PeerRecord>,
        tail: Vec<LogEntry>,
        leader_seen_at: Instant,
        reply: oneshot::Sender<Result<(), RegionError>>,
    },
    MigrateOut {
        region: RegionId,
        reply: oneshot::Sender<Result<(), RegionError>>,
    },
    Destroy {
        region: RegionId,
        peer: PeerId,
        reply: EventReply,
    },
    Ingest {
        record: Box<ApplyingRecord>,
        reply: EventReply,
    },
    Measured {
        before: Box<PeerMeta>,
        result: Result<Measured, String>,
        reply: oneshot::Sender<u64>,
    },
    /// A region's statistics have changed without an apply.
    SaveStats(RegionId),
    /// A flush has finished. Carries the total size of the engine's SSTs.
    Flushed(Result<u64, EngineError>),
    /// The engine has ingested a peer's SSTs, or has dropped corrupt ones.
    SstOpFinished(Result<(), EngineError>),
    Flush {
        reply: oneshot::Sender<()>,
    },
    Close {
        reply: oneshot::Sender<()>,
    },
}

impl Input {
    /// Returns whether this input creates or destroys a peer. Such lifecycle events take effect in order.
    pub(crate) fn is_event(&self) -> bool {
        matches!(
            self,
            Input::Create { .. }
                | Input::Install { .. }
                | Input::MigrateOut { .. }
                | Input::Destroy { .. }
                | Input::RemovePeer { .. }
                | Input::Ingest { .. }
        )
    }
}

/// Returns the last queued write to `region`, provided that only writes to other regions follow it.
fn last_write(inbox: &mut VecDeque<Input>, region: RegionId) -> Option<(&mut Proposal, &mut Replies)> {
    /// With more active regions than this, few writes of a turn share a region.
    const LOOKBACK_MAX: usize = 32;
    let mut writes = inbox.iter_mut().rev().take(LOOKBACK_MAX).map_while(|input| match input {
        Input::Propose { region, body: body @ Proposal::Write { .. }, replies } => Some((*region, body, replies)),
        _ => None,
    });
    writes.find(|(target, ..)| *target == region).map(|(_, body, replies)| (body, replies))
}

/// One RocksDB instance, one Raft log, and the peers that they store.
pub struct Shard {
    /// The shard's id within the node.
    pub id: ShardId,
    /// The node's store id.
    pub store: StoreId,
    /// The storage engine.
    pub engine: Engine,
    /// Settings.
    pub config: ShardConfig,
    /// Directory of the SSTs that wait to be ingested. Opening the shard empties it.
    pub snap_dir: PathBuf,
    /// Counters.
    pub metrics: ShardMetrics,
    pub(crate) peers: RefCell<BTreeMap<RegionId, PeerState>>,
    /// The highest destroyed peer of each region.
    pub(crate) tombstones: RefCell<Tombstones>,
    /// Key ranges reserved for incoming migrations.
    pub(crate) incoming_ranges: RefCell<BTreeMap<RegionId, (Bytes, Bytes)>>,
    /// Other stores whose Raft messages report a full disk.
    pub(crate) full_stores: RefCell<FullStores>,
    pub(crate) inbox: RefCell<VecDeque<Input>>,
    pub(crate) inbox_bytes: Cell<usize>,
    pub(crate) rows: RefCell<RowCache>,
    /// The engine snapshot of the last read.
    pub(crate) cached_snapshot: RefCell<Option<EngineSnapshot>>,
    /// The engine is ingesting SSTs, and refuses writes during each ingestion.
    pub(crate) is_ingesting: Cell<bool>,
    pub(crate) wake: executor::Notify,
    /// The interface to the shard's core.
    pub outlet: Rc<dyn Outlet>,
    pub(crate) gc_worker: GcWorker,
    pub(crate) maintenance: Maintenance,
    pub(crate) flow: FlowControl,
    pub(crate) repairs: Repairs,
    /// Ends the scrub's pause when the shard has finished.
    pub(crate) scrub_wake: executor::Notify,
    pub(crate) watchers: RegionWatchers,
    pub(crate) last_event: Cell<u64>,
    /// The log has lost durable records and accepts no more.
    pub(crate) is_log_corrupt: bool,
    /// Number of snapshots being sent.
    pub(crate) snapshots_sending: Cell<usize>,
    /// A tick is in the inbox.
    pub(crate) tick_pending: Cell<bool>,
    /// When the pending log operation started.
    pub(crate) log_busy_since: Cell<Option<Instant>>,
    /// Ticks since then.
    pub(crate) log_busy_ticks: Cell<u32>,
    /// The pending log operation has exceeded `log_stall`.
    pub(crate) stalled: Cell<bool>,
    pub(crate) closing: Cell<bool>,
    /// True after the last turn.
    pub(crate) finished: Cell<bool>,
    pub(crate) seed: u64,
}

impl Shard {
    /// Queues `input` for the next turn.
    ///
    /// After the last turn the input is dropped, and its closed reply channel notifies the caller.
    pub(crate) fn push(&self, input: Input) {
        if self.finished.get() {
            return;
        }
        self.inbox.borrow_mut().push_back(input);
        self.wake.notify();
    }

    /// Returns a current engine snapshot. Reads with no write between them share one, because each new snapshot takes
    /// RocksDB's mutex twice and allocates read options.
    pub(crate) fn snapshot(&self) -> EngineSnapshot {
        let mut cached = self.cached_snapshot.borrow_mut();
        match &*cached {
            Some(snapshot) if snapshot.sequence() == self.engine.last_sequence() => snapshot.clone(),
            _ => cached.insert(self.engine.snapshot()).clone(),
        }
    }

    /// Drops the cached snapshot, which keeps compactions from discarding overwritten data.
    pub(crate) fn release_snapshot(&self) {
        drop(self.cached_snapshot.take());
    }

    /// Returns the regions that have a peer on this shard.
    pub fn region_ids(&self) -> Vec<RegionId> {
        self.peers.borrow().keys().copied().collect()
    }

    /// Returns whether the local peer of `region` is its leader.
    pub fn is_leader(&self, region: RegionId) -> bool {
        self.peers.borrow().get(&region).is_some_and(|peer| peer.is_leader())
    }

    /// Returns the number of regions on this shard.
    pub fn regions(&self) -> usize {
        self.peers.borrow().len()
    }

    /// Checks `context` and returns a view of its region for a read at `ts`, or [`TimeStamp::MAX`] for the latest data.
    /// On [`RegionError::InTransition`] or [`RegionError::RegionNotFound`] the caller routes the request again.
    ///
    /// # Errors
    /// Any [`RegionError`] of the read checks.
    pub fn read(&self, context: &kvrpcpb::Context, ts: TimeStamp) -> Result<RegionRead, RegionError> {
        check_store(self.store, context)?;
        if self.finished.get() {
            // A stopped shard no longer learns of leader changes.
            return Err(RegionError::Closing);
        }
        let region = RegionId(context.region_id);
        let peers = self.peers.borrow();
        let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
        let is_follower = |error: &RegionError| matches!(error, RegionError::NotLeader { .. });
        match peer.check(self.store, context) {
            Err(error) if is_follower(&error) && self.config.is_injected(InjectedBug::FollowerReads) => {}
            checked => checked?,
        }
        peer.check_flashback(ts)?;
        peer.load.count_operation();
        Ok(RegionRead {
            shard: self.id,
            region: peer.meta.region.clone(),
            snapshot: self.snapshot(),
            garbage: self.engine.gc_context(),
            applied_index: self.readable_index(peer),
            term: peer.term,
            fills_cache: !context.not_fill_cache,
        })
    }

    /// Records the size of a read, for PD's statistics and for load balancing.
    pub fn record_read(&self, region: RegionId, keys: u64, bytes: u64) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.traffic.keys_read += keys;
            peer.traffic.bytes_read += bytes;
            peer.load.count_data(keys, bytes);
        }
    }

    /// Counts `requests` more requests towards the core's load. They shared the view of one [`read`](Self::read).
    pub fn record_shared_reads(&self, region: RegionId, requests: u64) {
        if let Some(peer) = self.peers.borrow().get(&region) {
            peer.load.count_shared_reads(requests);
        }
    }

    /// Replicates `changes` and returns once they are applied. They form one entry if they fit into `entry_cut_bytes`
    /// or are `atomic`, and several consecutive entries otherwise.
    ///
    /// # Errors
    /// Any [`RegionError`] of the write checks. [`RegionError::Undetermined`] if the shard closed meanwhile.
    pub async fn write(
        &self,
        context: &kvrpcpb::Context,
        changes: Vec<Modify>,
        atomic: bool,
        deadline: Option<Instant>,
    ) -> Result<WriteResponse, RegionError> {
        self.write_in_term(None, context, changes, atomic, deadline, Retry::Safe).await
    }

    /// Like [`write`](Self::write), but only if this peer is still the leader of `term`. Data read in that term can
    /// then have changed only by this peer's own writes.
    ///
    /// # Errors
    /// Those of [`write`](Self::write), and [`RegionError::NotLeader`] if the term has changed.
    pub async fn write_in_term(
        &self,
        term: Option<u64>,
        context: &kvrpcpb::Context,
        changes: Vec<Modify>,
        atomic: bool,
        deadline: Option<Instant>,
        retry: Retry,
    ) -> Result<WriteResponse, RegionError> {
        self.start_write(term, context, changes, atomic, deadline, retry).await?.wait().await
    }

    /// Like [`write_in_term`](Self::write_in_term), but returns as soon as the changes are proposed.
    ///
    /// # Errors
    /// Those of [`write_in_term`](Self::write_in_term). Nothing is proposed on error.
    pub async fn start_write(
        &self,
        term: Option<u64>,
        context: &kvrpcpb::Context,
        changes: Vec<Modify>,
        atomic: bool,
        deadline: Option<Instant>,
        retry: Retry,
    ) -> Result<PendingWrite, RegionError> {
        self.throttle(|| changes.iter().map(Modify::data_bytes).sum(), deadline).await?;
        let entries = self.split_into_entries(RegionId(context.region_id), changes, atomic)?;
        self.wait_for_capacity(deadline).await?;
        let mut receivers = Vec::with_capacity(entries.len());
        for ops in &entries {
            match self.propose_write(term, context, ops, retry) {
                Ok(receiver) => receivers.push(receiver),
                Err(error) if receivers.is_empty() => return Err(error),
                Err(error) => return Ok(PendingWrite { receivers, refused: Some(error) }),
            }
        }
        Ok(PendingWrite { receivers, refused: None })
    }

    /// Waits until Raft has accepted or rejected all earlier proposals.
    pub async fn proposal_barrier(&self) {
        let (reply, receiver) = oneshot::channel();
        self.push(Input::Barrier { reply });
        // A closed shard accepts nothing, and fails the proposals themselves.
        let _ = receiver.await;
    }

    /// Returns whether `changes` can be written atomically.
    pub fn fits_one_entry(&self, changes: &[Modify]) -> bool {
        let bytes: usize = changes.iter().map(|change| change.data_bytes() + OP_OVERHEAD_BYTES).sum();
        (bytes + HEADER_BYTES_MAX) as u64 <= self.config.entry_max_bytes
    }

    pub(crate) fn split_into_entries(
        &self,
        region: RegionId,
        changes: Vec<Modify>,
        atomic: bool,
    ) -> Result<Vec<Vec<command::WriteOp>>, RegionError> {
        let mut entries = vec![Vec::with_capacity(changes.len())];
        let mut bytes = 0;
        for change in changes {
            let size = change.data_bytes() + OP_OVERHEAD_BYTES;
            if bytes > 0 && bytes + size > self.config.entry_cut_bytes && !atomic {
                entries.push(Vec::new());
                bytes = 0;
            }
            bytes += size;
            if bytes as u64 > self.config.entry_max_bytes {
                return Err(RegionError::EntryTooLarge { region, entry_bytes: bytes as u64 });
            }
            if let Some(entry) = entries.last_mut() {
                entry.push(write_op(change));
            }
        }
        Ok(entries)
    }

    pub(crate) async fn wait_for_capacity(&self, deadline: Option<Instant>) -> Result<(), RegionError> {
        let started = executor::now();
        while self.inbox_bytes.get() > self.config.inbox_max_bytes || self.is_flush_behind() {
            let now = executor::now();
            if deadline.is_some_and(|deadline| now >= deadline) {
                return Err(RegionError::DeadlineExceeded);
            }
            if now.since(started) > self.config.busy_timeout {
                return Err(RegionError::ServerIsBusy { reason: "raftstore is busy".into(), backoff_ms: 100 });
            }
            executor::sleep(std::time::Duration::from_millis(1)).await;
        }
        Ok(())
    }

    fn propose_write(
        &self,
        term: Option<u64>,
        context: &kvrpcpb::Context,
        ops: &[command::WriteOp],
        retry: Retry,
    ) -> Result<oneshot::Receiver<Result<WriteResponse, RegionError>>, RegionError> {
        check_store(self.store, context)?;
        let region = RegionId(context.region_id);
        let (data, valid_at) = {
            let peers = self.peers.borrow();
            let peer = peers.get(&region).ok_or(RegionError::RegionNotFound(region))?;
            self.check_write(term, peer, context)?;
            let header = header(peer);
            let is_valid = check_changes(&peer.meta, &header, ops).is_ok();
            let data = Proposal::Write { data: command::EncodedWrite::new(&header, ops), is_valid };
            (data, is_valid.then(|| peer.meta.version()))
        };
        if data.len() as u64 > self.config.entry_max_bytes {
            return Err(RegionError::EntryTooLarge { region, entry_bytes: data.len() as u64 });
        }
        Ok(self.enqueue(region, data, retry, valid_at))
    }

    /// Checks that `peer` can accept a client's write, and that its term is `term` if one is given.
    pub(crate) fn check_write(
        &self,
        term: Option<u64>,
        peer: &PeerState,
        context: &kvrpcpb::Context,
    ) -> Result<(), RegionError> {
        let is_stale_epoch = |error: &RegionError| matches!(error, RegionError::EpochNotMatch { .. });
        match peer.check(self.store, context) {
            Err(error) if is_stale_epoch(&error) && self.config.is_injected(InjectedBug::EpochUnchecked) => {}
            checked => checked?,
        }
        self.check_writable(peer)?;
        self.check_disk(peer, context)?;
        if term.is_some_and(|term| term != peer.term) {
            return Err(RegionError::NotLeader { region: peer.meta.region_id(), leader: None });
        }
        Ok(())
    }

    pub(crate) fn check_writable(&self, peer: &PeerState) -> Result<(), RegionError> {
        if self.closing.get() {
            return Err(RegionError::Closing);
        }
        self.check_stall(peer)?;
        match peer.phase {
            _ if peer.is_merging() => Err(RegionError::Merging(peer.meta.region_id())),
            Phase::Frozen => Err(RegionError::InTransition(peer.meta.region_id())),
            _ => peer.check_flashback(TimeStamp::MAX),
        }
    }

    pub(crate) fn propose(
        &self,
        region: RegionId,
        body: Proposal,
    ) -> oneshot::Receiver<Result<WriteResponse, RegionError>> {
        self.enqueue(region, body, Retry::Safe, None)
    }

    fn enqueue(
        &self,
        region: RegionId,
        body: Proposal,
        retry: Retry,
        valid_at: Option<u64>,
    ) -> oneshot::Receiver<Result<WriteResponse, RegionError>> {
        let (sender, receiver) = oneshot::channel();
        let reply = Reply { sender, retry };
        let count = |bytes| self.inbox_bytes.set(self.inbox_bytes.get() + bytes);
        if let Some((waiting, replies)) = last_write(&mut self.inbox.borrow_mut(), region)
            // A quarter of an apply batch keeps the latency of the entry's first write low.
            && let Some(added_bytes) = waiting.join(&body, self.config.entry_cut_bytes / 4)
        {
            count(added_bytes);
            replies.add(reply);
            return receiver;
        }
        count(body.len());
        self.push(Input::Propose { region, body, replies: Replies::new(reply, valid_at) });
        receiver
    }

    /// Splits `region` at the keys of `requests`. Returns all resulting regions in key order.
    ///
    /// # Errors
    /// Any [`RegionError`] of the write checks.
    pub async fn split(
        &self,
        region: &metapb::Region,
        requests: Vec<raft_cmdpb::SplitRequest>,
    ) -> Result<Vec<metapb::Region>, RegionError> {
        let id = RegionId(region.id);
        self.persist_locks(id).await?;
        let admin = raft_cmdpb::AdminRequest {
            cmd_type: raft_cmdpb::AdminCmdType::BatchSplit as i32,
            splits: Some(raft_cmdpb::BatchSplitRequest { requests, right_derive: true, ..Default::default() }),
            ..Default::default()
        };
        let data = {
            let peers = self.peers.borrow();
            let peer = peers.get(&id).ok_or(RegionError::RegionNotFound(id))?;
            if !peer.is_leader() || !peer.readable {
                return Err(RegionError::NotLeader { region: id, leader: None });
            }
            self.check_writable(peer)?;
            let epoch = region.region_epoch.unwrap_or_default();
            command::encode_admin(&command::Header { epoch, ..header(peer) }, admin)
        };
        let done = self.propose(id, Proposal::Admin(data)).await.map_err(|_| RegionError::Undetermined)??;
        Ok(done.regions)
    }

    /// Returns the current metadata of the region of `context`.
    ///
    /// # Errors
    /// Those of [`read`](Self::read).
    pub fn region(&self, context: &kvrpcpb::Context) -> Result<Arc<metapb::Region>, RegionError> {
        self.read(context, TimeStamp::MAX).map(|read| read.region)
    }

    /// Creates the local peer of the cluster's first region.
    ///
    /// # Errors
    /// [`RegionError::StaleCommand`] if the region has no peer on this store, or already exists on this shard.
    pub async fn create(&self, region: metapb::Region) -> Result<(), RegionError> {
        let (reply, receiver) = oneshot::channel();
        self.push(Input::Create { region: Box::new(region), reply });
        receiver.await.map_err(|_| RegionError::Closing)?
    }

    /// Destroys a peer with its data, log and state. Once this returns, no restart restores the peer, and no peer of
    /// the region with the same or a lower id can be created on this shard.
    ///
    /// Costs one shared flush and one durable write. The peer stops accepting, applying and responding at once. Its
    /// pending proposals fail with [`RegionError::Undetermined`].
    ///
    /// # Errors
    /// [`RegionError::RegionNotFound`]; [`RegionError::MismatchPeerId`]; [`RegionError::ServerIsBusy`] while the peer
    /// migrates or is being destroyed. After [`RegionError::Closing`] the outcome is unknown.
    pub async fn destroy(&self, region: RegionId, peer: PeerId) -> Result<(), RegionError> {
        let (reply, receiver) = oneshot::channel();
        self.push(Input::Destroy { region, peer, reply });
        receiver.await.map_err(|_| RegionError::Closing)?
    }

    /// Installs a Raft snapshot, creating or advancing the peer. The data is in SSTs in [`Shard::snap_dir`] or, if
    /// small, inline in the record. When this returns, the peer serves and the SSTs are removed.
    ///
    /// The caller has synced the SSTs and reserved the range. The SSTs hold all of the region's data, as engine keys
    /// (prefix `z`); other data in the range is erased. Once the record is logged, recovery redoes the ingestion until
    /// it is durable. SSTs cost two shared flushes, one small flush and three durable writes, and delay other regions'
    /// splits and merges. Inline data costs one durable write, one engine write, and a shared flush if it replaces a
    /// peer. The core writes inline data itself, so it should not exceed 256 KiB.
    ///
    /// # Errors
    /// [`RegionError::StaleCommand`] if the region has no such peer on this store, another local region overlaps it,
    /// the peer id is not above the region's tombstone, or the local state is at least as new.
    /// [`RegionError::ServerIsBusy`] while the peer migrates or is being destroyed, or SSTs for the range are pending.
    /// After [`RegionError::Closing`] the outcome is unknown.
    pub async fn ingest(&self, record: ApplyingRecord) -> Result<(), RegionError> {
        let (reply, receiver) = oneshot::channel();
        self.push(Input::Ingest { record: Box::new(record), reply });
        receiver.await.map_err(|_| RegionError::Closing)?
    }

    /// Returns the highest peer of `region` destroyed on this shard, unless a newer peer has existed since.
    pub fn tombstone_peer(&self, region: RegionId) -> Option<PeerId> {
        self.tombstones.borrow().get(&region).map(|tombstone| tombstone.peer)
    }

    /// Returns the term, vote and commit index of the peer of `region`. The log may be one write behind.
    pub fn hard_state(&self, region: RegionId) -> Option<HardState> {
        let peers = self.peers.borrow();
        let state = peers.get(&region)?.raft.hard_state();
        Some(HardState { term: state.term, vote: state.vote, commit: state.commit })
    }

    /// Queues a Raft message for the next turn. Drops it if the inbox is full; Raft retransmits.
    pub fn push_raft(&self, message: Box<raft_serverpb::RaftMessage>) {
        if self.stalled.get() {
            self.observe_stalled(&message);
        }
        // Heartbeats and votes have a higher limit than appends.
        let limit = if super::lines::is_append(&message) { RAFT_INBOX_MAX } else { 2 * RAFT_INBOX_MAX };
        if self.inbox.borrow().len() >= limit {
            add(&self.metrics.raft_dropped_total, 1);
            return;
        }
        self.push(Input::Raft(message));
    }

    /// Reports that messages to `peer` of `region` were lost.
    pub fn unreachable(&self, region: RegionId, peer: PeerId) {
        self.push(Input::Unreachable { region, peer });
    }

    /// Returns whether any region has more than one peer. Only such regions need Raft ticks.
    pub fn needs_ticks(&self) -> bool {
        self.peers.borrow().values().any(|peer| peer.meta.region.peers.len() > 1)
    }

    /// Queues a tick, which advances Raft's clock and triggers flush and log maintenance.
    ///
    /// Ticks missed while the loop is blocked collapse into one, so a local stall does not look like remote silence.
    pub fn tick(&self) {
        if !self.tick_pending.replace(true) {
            self.push(Input::Tick);
        }
    }

    /// Returns a region's metadata, whether or not the local peer is its leader.
    pub fn region_by_id(&self, region: RegionId) -> Option<Arc<metapb::Region>> {
        self.peers.borrow().get(&region).map(|peer| peer.meta.region.clone())
    }

    /// Returns the local peer's view of `region`.
    pub fn peer_of(&self, region: RegionId) -> Option<PeerView> {
        let peers = self.peers.borrow();
        let peer = peers.get(&region)?;
        let mut view = peer.view();
        view.is_broken |= self.repairs.needs_snapshot(peer);
        Some(view)
    }

    /// Returns reports for the leaders among the `limit` regions starting at `from`, and the region to continue from.
    /// Resets the traffic counters of the reported regions.
    pub fn reports(&self, from: RegionId, limit: usize) -> (Vec<RegionReport>, Option<RegionId>) {
        let mut peers = self.peers.borrow_mut();
        let mut rest = peers.range_mut(from..);
        let leaders = rest.by_ref().take(limit).filter(|(_, peer)| peer.is_leader() && peer.conf_change_durable);
        let reports = leaders.map(|(_, peer)| peer.report(self.id, self.reported_bytes(peer))).collect();
        (reports, rest.next().map(|(region, _)| *region))
    }

    /// Returns and resets the load of each region. Omits regions without load.
    pub fn take_load(&self) -> Vec<RegionLoad> {
        let peers = self.peers.borrow();
        let work =
            peers.iter().map(|(region, peer)| RegionLoad { shard: self.id, region: *region, load: peer.load.take() });
        work.filter(|counted| counted.load > 0).collect()
    }

    /// Returns the approximate size of each region whose local peer is not the leader.
    pub fn follower_sizes(&self) -> Vec<(RegionId, u64)> {
        let peers = self.peers.borrow();
        let followers = peers.iter().filter(|(_, peer)| !peer.is_leader());
        followers.map(|(region, peer)| (*region, peer.meta.approximate_bytes)).collect()
    }

    /// Flushes the engine and waits until the flush is recorded in the log.
    pub async fn flush(&self) -> Result<(), RegionError> {
        let (reply, receiver) = oneshot::channel();
        self.push(Input::Flush { reply });
        receiver.await.map_err(|_| RegionError::Closing)
    }

    /// Closes the shard: rejects new writes, applies pending proposals, flushes the engine and seals the log.
    pub async fn close(&self) {
        self.persist_sole_voter_locks().await;
        self.closing.set(true);
        let (reply, receiver) = oneshot::channel();
        self.push(Input::Close { reply });
        // If the Raft loop has already exited, there is nothing to close.
        let _ = receiver.await;
    }

    /// Describes the shard for the status page.
    pub fn describe(&self, core: base::CoreId) -> ShardDescription {
        ShardDescription {
            shard: self.id.0,
            core: core.0,
            regions: self.peers.borrow().values().map(PeerState::describe).collect(),
            log_bytes: self.metrics.log_bytes.get(),
            log_bytes_unflushed: self.metrics.log_unflushed_bytes.get(),
            memtable_bytes: self.engine.memtable_bytes(),
            corrupt_files: self.corrupt_files(),
        }
    }
}

pub(crate) fn header(peer: &PeerState) -> command::Header {
    command::Header {
        region_id: peer.meta.region.id,
        peer_id: peer.meta.peer.id,
        store_id: peer.meta.peer.store_id,
        epoch: peer.meta.region.region_epoch.unwrap_or_default(),
        term: peer.term,
        flags: 0,
    }
}

fn write_op(change: Modify) -> command::WriteOp {
    match change {
        Modify::Put { cf, key, value } => command::WriteOp::Put { cf: cf_name(cf), key, value },
        Modify::Delete { cf, key } => command::WriteOp::Delete { cf: cf_name(cf), key },
        Modify::DeleteRange { cf, start, end: result } => {
            command::WriteOp::DeleteRange { cf: cf_name(cf), start, end: result, notify_only: false }
        }
    }
}

fn cf_name(cf: mvcc::Cf) -> command::CfName {
    match cf {
        mvcc::Cf::Default => command::CfName::Default,
        mvcc::Cf::Lock => command::CfName::Lock,
        mvcc::Cf::Write => command::CfName::Write,
        mvcc::Cf::Raft => unreachable!("no command writes to the Raft CF"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partially_applied_write_is_undetermined() {
        let moving = || Err(RegionError::InTransition(RegionId(7)));
        let outcome = |results| combine_results(results).map(drop);
        assert_eq!(outcome(vec![Ok(WriteResponse::default()), Ok(WriteResponse::default())]), Ok(()));
        assert_eq!(outcome(vec![moving(), Err(RegionError::StaleCommand)]), moving().map(drop), "none applied");
        for results in [vec![Ok(WriteResponse::default()), moving()], vec![moving(), Ok(WriteResponse::default())]] {
            assert_eq!(outcome(results), Err(RegionError::Undetermined));
        }
        assert_eq!(outcome(vec![Err(RegionError::Undetermined), moving()]), Err(RegionError::Undetermined));
    }
}
