//! The handle through which requests read and propose.
//!
//! Proposals go through the inbox to the Raft loop. Reads bypass the loop: they check the peer's state and take an
//! engine snapshot.

use std::cell::{Ref, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{Instant, RegionId};
use bytes::Bytes;
use engine::{EncodedBatch, WriteError};
use futures_channel::oneshot;
use mvcc::Modify;
use mvcc::txn::TimeStamp;
use proto::{kvrpcpb, metapb};

use crate::context::{EventHandler, ShardContext, Transport};
use crate::peer::{PeerState, Phase, Proposal, RegionStatus, Responder, Retry, WriteResponse, check_store};
use crate::shared::NodeResources;
use crate::state::bulk_lane::BulkLane;
use crate::state::corrupt_files::Repairs;
use crate::state::flow_control::FlowControl;
use crate::state::full_stores::FullStores;
use crate::state::gc_queue::GcQueue;
use crate::state::inbox::Inbox;
use crate::state::incoming_ranges::IncomingRanges;
use crate::state::input::Input;
use crate::state::latches::Latches;
use crate::state::load_tracker::{LoadTracker, Sample};
use crate::state::peer_table::PeerTable;
use crate::state::propose::{WriteOptions, start_write};
use crate::state::range_cache::RangeCache;
use crate::state::read_cache::{ReadCache, RegionRead};
use crate::state::region_watch::RegionWatchers;
use crate::state::row_cache::{KeyKind, Row};
use crate::state::run_state::RunState;
use crate::state::stall_detector::StallDetector;
use crate::state::taps::Taps;
use crate::state::wakeups::request_wake;
use crate::state::write::{WriteReceiver, write_cost};
use crate::state::write_times::WriteTimes;
use crate::types::{InjectedBug, RegionError, ShardFailure, add};

/// The longest pause before a write that the engine has refused is retried.
pub(crate) const WRITE_PAUSE_MAX: Duration = Duration::from_millis(20);

/// A shard's connections to its core and its node.
#[derive(Clone)]
pub struct Environment {
    /// The connection to other stores.
    pub transport: Rc<dyn Transport>,
    /// Receives the shard's events.
    pub on_event: EventHandler,
    /// The node's gauges and rate limiters.
    pub resources: Arc<NodeResources>,
    /// The core's transaction latches.
    pub latches: Rc<Latches>,
}

/// One RocksDB instance, one Raft log, and the peers that they store.
pub struct Shard {
    /// Identity, engine, settings and metrics.
    pub ctx: ShardContext,
    pub(crate) peers: PeerTable,
    pub(crate) inbox: Inbox,
    pub(crate) bulk_lane: BulkLane,
    pub(crate) run_state: RunState,
    pub(crate) read_cache: ReadCache,
    pub(crate) stall: StallDetector,
    pub(crate) flow: FlowControl,
    pub(crate) full_stores: FullStores,
    pub(crate) incoming_ranges: IncomingRanges,
    pub(crate) repairs: Repairs,
    pub(crate) gc_queue: GcQueue,
    pub(crate) load: LoadTracker,
    pub(crate) latches: Rc<Latches>,
    pub(crate) taps: Taps,
    watchers: RegionWatchers,
}

impl Shard {
    pub(crate) fn new(ctx: ShardContext, peers: PeerTable, run_state: RunState, latches: Rc<Latches>) -> Shard {
        let (read_cache, repairs) = (ReadCache::new(&ctx), Repairs::new(ctx.engine.corruption()));
        let (inbox, stall, flow, full_stores, incoming_ranges, gc_queue, watchers) = Default::default();
        Shard {
            ctx,
            peers,
            inbox,
            bulk_lane: BulkLane::default(),
            run_state,
            read_cache,
            stall,
            flow,
            full_stores,
            incoming_ranges,
            repairs,
            gc_queue,
            load: LoadTracker::default(),
            latches,
            taps: Taps::default(),
            watchers,
        }
    }

    /// Takes the engine snapshot for a read of `peer` that has passed its checks.
    pub(crate) fn start_read(&self, peer: &PeerState, context: &kvrpcpb::Context) -> RegionRead {
        RegionRead {
            shard: self.ctx.id,
            region: peer.meta.region.clone(),
            snapshot: self.read_cache.snapshot(&self.ctx.engine),
            garbage: self.ctx.engine.gc_context(),
            applied_index: self.readable_index(peer),
            term: peer.role.term,
            last_flashback_ts: peer.proposals.last_flashback_ts,
            fills_cache: !context.not_fill_cache,
            is_sampled: peer.activity.load.count_read(),
            runs: None,
            raw_ts: None,
        }
    }

    /// Checks `context` and returns a view of its region for a read at `ts`, or [`TimeStamp::MAX`] for the latest data.
    /// On [`RegionError::NeedsReroute`] or [`RegionError::RegionNotFound`] the caller routes the request again.
    pub fn read(&self, context: &kvrpcpb::Context, ts: TimeStamp) -> Result<RegionRead, RegionError> {
        check_store(self.ctx.store, context)?;
        if self.run_state.is_finished() {
            // A stopped shard no longer learns of leader changes.
            return Err(RegionError::Closing);
        }
        let region = RegionId(context.region_id);
        let peer = &*self.peers.find(region)?;
        let is_follower = |error: &RegionError| matches!(error, RegionError::NotLeader { .. });
        match peer.check(self.ctx.store, context).inspect_err(|_| request_wake(self, peer)) {
            Err(error)
                if is_follower(&error) && self.ctx.config.is_injected(InjectedBug::FollowerServesLeaderReads) => {}
            checked => checked?,
        }
        peer.meta.check_flashback(ts)?;
        Ok(self.start_read(peer, context))
    }

    /// Returns the current metadata of the region of `context`.
    pub fn region(&self, context: &kvrpcpb::Context) -> Result<Arc<metapb::Region>, RegionError> {
        self.read(context, TimeStamp::MAX).map(|read| read.region)
    }

    /// Records the size of a read, for PD's statistics and for load balancing.
    pub fn record_read(&self, region: RegionId, keys: u64, bytes: u64) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.activity.traffic.keys_read += keys;
            peer.activity.traffic.bytes_read += bytes;
            peer.activity.load.count_read_data(keys, bytes);
        }
    }

    /// Counts `requests` more requests towards the core's load. They shared the view of one [`read`](Self::read).
    pub fn record_shared_reads(&self, region: RegionId, requests: u64) {
        if let Some(peer) = self.peers.borrow().get(&region) {
            peer.activity.load.count_shared_reads(requests);
        }
    }

    /// Takes a [`read`](Self::read) that has served no request out of the load. No await may lie between the two.
    pub fn forget_read(&self, region: RegionId) {
        if let Some(peer) = self.peers.borrow().get(&region) {
            peer.activity.load.forget_read();
        }
    }

    /// Records the key `start` of a sampled read, or its range up to `end`. Both are encoded like region bounds.
    pub fn sample_read(&self, region: RegionId, start: &[u8], end: Option<&[u8]>) {
        let range = |end: &[u8]| Sample { start: start.to_vec(), end: end.to_vec() };
        let sample = || end.map_or_else(|| Sample::of_key(start), range);
        self.load.sample(region, self.ctx.settings().load_split.sample_num, sample);
    }

    /// Returns the applied index that an engine snapshot reflects, for callers outside the Raft loop. `peer.meta` is
    /// ahead of it while a batch waits for the engine or is written on the blocking pool.
    pub(crate) fn readable_index(&self, peer: &PeerState) -> u64 {
        let is_early = self.ctx.config.is_injected(InjectedBug::ReplicaReadBeforeEngineWrite);
        if is_early { peer.meta.applied_index } else { peer.raft.applied() }
    }

    /// Returns the memory that the row cache uses.
    pub fn row_bytes(&self) -> u64 {
        self.read_cache.rows().bytes()
    }

    /// Returns the memory that the range cache uses.
    pub fn range_cache_bytes(&self) -> u64 {
        self.range_cache().bytes()
    }

    pub(crate) fn range_cache(&self) -> RefMut<'_, RangeCache> {
        self.read_cache.ranges(&self.ctx, &self.peers.plans)
    }

    pub(crate) fn write_times(&self) -> RefMut<'_, WriteTimes> {
        self.read_cache.write_times(&self.ctx, &self.peers.plans)
    }

    /// Returns the cached row of `key` if it is valid for the snapshot of `read`.
    pub fn find_row(&self, read: &RegionRead, kind: KeyKind, key: &[u8]) -> Option<Row> {
        self.borrow_row(read, kind, key).map(|row| Row { value: Bytes::copy_from_slice(&row.value), time: row.time })
    }

    /// Like [`find_row`](Self::find_row), without a copy. Drop the row before an await, and before caching another.
    pub fn borrow_row(&self, read: &RegionRead, kind: KeyKind, key: &[u8]) -> Option<Row<Ref<'_, [u8]>>> {
        let (sequence, mut time) = ((read.shard == self.ctx.id).then_some(read.snapshot.sequence())?, 0);
        let value = Ref::filter_map(self.read_cache.rows(), |rows| {
            rows.get(sequence, kind, key).inspect(|row| time = row.time).map(|row| row.value)
        });
        let value = value.ok()?;
        add(&self.ctx.metrics.row_hits_total, 1);
        Some(Row { value, time })
    }

    /// Caches a row that `read` found in the engine.
    pub fn cache_row(&self, read: &RegionRead, kind: KeyKind, key: &[u8], row: &Row<impl AsRef<[u8]>>) {
        self.read_cache.admit(&self.ctx, read, kind, key, &Row { value: row.value.as_ref(), time: row.time });
    }

    /// Remembers the timestamp of the newest write record that `read` found for an encoded key with a value.
    pub fn cache_newest_ts(&self, read: &RegionRead, key: &[u8], newest_ts: TimeStamp) {
        self.read_cache.admit_newest_ts(&self.ctx, read, key, newest_ts);
    }

    /// Returns a timestamp above which no encoded key of `keys` has a write record in `read`, if one is cached.
    pub fn find_newest_ts(&self, read: &RegionRead, keys: &[Bytes]) -> Option<TimeStamp> {
        self.read_cache.newest_ts(&self.ctx, read, keys)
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
        self.write_with(context, changes, WriteOptions { atomic, deadline, ..Default::default() }).await
    }

    /// Like [`write`](Self::write), with all options.
    ///
    /// # Errors
    /// Those of [`write`](Self::write), and [`RegionError::NotLeader`] if the term has changed.
    pub async fn write_with(
        &self,
        context: &kvrpcpb::Context,
        changes: Vec<Modify>,
        options: WriteOptions,
    ) -> Result<WriteResponse, RegionError> {
        start_write(self, context, changes, options).await?.wait().await
    }

    /// Waits until Raft has accepted or rejected all earlier proposals.
    pub async fn proposal_barrier(&self) {
        // A closed shard accepts nothing, and fails the proposals themselves.
        let _ = self.call(|reply| Input::Barrier { reply }).await;
    }

    /// Waits while the inbox is too large or a flush is behind. Fails at `deadline` or after `busy_timeout`.
    pub(crate) async fn wait_for_capacity(&self, deadline: Option<Instant>) -> Result<(), RegionError> {
        let started = executor::now();
        while self.inbox.bytes() > self.ctx.config.inbox_max_bytes || self.flow.is_flush_behind(&self.ctx, &self.inbox)
        {
            let now = executor::now();
            if deadline.is_some_and(|deadline| now >= deadline) {
                return Err(RegionError::DeadlineExceeded);
            }
            if now.since(started) > self.ctx.config.busy_timeout {
                return Err(RegionError::ServerIsBusy { reason: "raftstore is busy".into(), backoff_ms: 100 });
            }
            executor::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    /// Checks that no flashback has finished since a read saw `last_flashback_ts`. A flashback takes no latches and
    /// keeps the term and the epoch, but outdates what a command has read and the commit timestamp that it has chosen.
    pub fn check_no_flashback_since(&self, region: RegionId, last_flashback_ts: u64) -> Result<(), RegionError> {
        let is_same = self.peers.find(region)?.proposals.last_flashback_ts == last_flashback_ts;
        if is_same { Ok(()) } else { Err(RegionError::StaleCommand) }
    }

    /// Checks that the local peer of the region of `context` would accept a write now, and returns its term.
    pub fn check_accepts_write(&self, context: &kvrpcpb::Context) -> Result<u64, RegionError> {
        check_store(self.ctx.store, context)?;
        let peer = self.peers.find(RegionId(context.region_id))?;
        self.check_write(None, &peer, context).map(|()| peer.role.term)
    }

    /// Checks that `peer` can accept a client's write, and that its term is `term` if one is given.
    pub(crate) fn check_write(
        &self,
        term: Option<u64>,
        peer: &PeerState,
        context: &kvrpcpb::Context,
    ) -> Result<(), RegionError> {
        let is_stale_epoch = |error: &RegionError| matches!(error, RegionError::EpochNotMatch { .. });
        match peer.check(self.ctx.store, context).inspect_err(|_| request_wake(self, peer)) {
            Err(error) if is_stale_epoch(&error) && self.ctx.config.is_injected(InjectedBug::EpochUnchecked) => {}
            checked => checked?,
        }
        self.check_writable(peer)?;
        let needs_backlogged = || peer.replicas(executor::now()).needs_backlogged_followers();
        if self.flow.is_backlogged() || (peer.repair.has_backlogged_follower() && needs_backlogged()) {
            let reason = "a corrupt SST blocks compactions; writes resume after its repair".into();
            return Err(RegionError::ServerIsBusy { reason, backoff_ms: 500 });
        }
        self.full_stores.check(&self.ctx, &peer.meta.region, context)?;
        if term.is_some_and(|term| term != peer.role.term) {
            return Err(RegionError::NotLeader { region: peer.meta.region_id(), leader: None });
        }
        Ok(())
    }

    /// Checks that no shutdown, log stall, merge, migration or flashback blocks proposals to `peer`.
    pub(crate) fn check_writable(&self, peer: &PeerState) -> Result<(), RegionError> {
        if self.run_state.is_closing() {
            return Err(RegionError::Closing);
        }
        self.check_stall(peer)?;
        match peer.phase {
            _ if peer.is_merging() => Err(RegionError::Merging(peer.meta.region_id())),
            Phase::Frozen => Err(RegionError::NeedsReroute(peer.meta.region_id())),
            _ => peer.meta.check_flashback(TimeStamp::MAX),
        }
    }

    /// Checks that a request to `peer` would not wait for a stalled Raft loop.
    ///
    /// # Errors
    /// [`RegionError::NotLeader`] if the log is stalled and another voter can take over.
    pub(crate) fn check_stall(&self, peer: &PeerState) -> Result<(), RegionError> {
        match self.stall.is_stalled() && peer.can_resign() {
            true => Err(RegionError::NotLeader { region: peer.meta.region_id(), leader: None }),
            false => Ok(()),
        }
    }

    /// Proposes an entry that is safe to retry. It is queued at once; the future only waits for the result.
    pub(crate) fn propose(
        &self,
        region: RegionId,
        body: Proposal,
    ) -> impl Future<Output = Result<WriteResponse, RegionError>> + use<> {
        let receiver = self.enqueue(region, body, (Retry::Safe, 0), None);
        async move { receiver.await.map_err(|_| RegionError::Undetermined)? }
    }

    pub(super) fn enqueue(
        &self,
        region: RegionId,
        body: Proposal,
        (retry, grouped): (Retry, u32),
        valid_at_version: Option<u64>,
    ) -> WriteReceiver {
        let (sender, receiver) = oneshot::channel();
        self.inbox.propose(
            region,
            body,
            Responder { sender, retry, grouped },
            valid_at_version,
            self.ctx.config.shared_entry_bytes(),
        );
        receiver
    }

    /// Queues the input that `request` builds, and waits for its reply.
    pub(crate) async fn call<T, I: Into<Input>>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> I,
    ) -> Result<T, RegionError> {
        let (reply, receiver) = oneshot::channel();
        self.inbox.push(request(reply));
        receiver.await.map_err(|_| RegionError::Closing)
    }

    /// Writes `batch` without blocking inside the engine. Backs off and retries while the engine refuses it.
    pub(crate) async fn write_engine(&self, mut batch: EncodedBatch, pause_max: Duration) -> Result<(), ShardFailure> {
        let is_large = write_cost(&batch) > self.ctx.config.entry_cut_bytes * 2;
        let mut pause = Duration::from_micros(200);
        loop {
            let written = if is_large {
                // A large entry would block the core, so it is written on the blocking pool.
                self.read_cache.write_in_pool(&self.ctx, batch).await
            } else {
                self.read_cache.write_through(&self.ctx, batch)
            };
            match written {
                Ok(()) => return Ok(()),
                Err(WriteError::Incomplete(refused)) => {
                    batch = refused;
                    add(&self.ctx.metrics.engine_refusals_total, 1);
                    executor::sleep(pause).await;
                    pause = (pause * 2).min(pause_max);
                }
                Err(error) => return Err(ShardFailure::Engine(engine::EngineError::from(error).into())),
            }
        }
    }

    /// Flushes the engine and waits until the flush is recorded in the log.
    pub async fn flush(&self) -> Result<(), RegionError> {
        self.call(|reply| Input::Flush { reply }).await
    }

    /// Queues a tick, which advances Raft's clock and triggers flush and log maintenance.
    ///
    /// Ticks missed while the loop is blocked collapse into one, so a local stall does not look like remote silence.
    pub fn tick(&self) {
        self.inbox.push_tick();
    }

    /// Returns whether any region has more than one peer. Only such regions need Raft ticks.
    pub fn needs_ticks(&self) -> bool {
        self.peers.has_replicated()
    }

    /// Returns the regions that have a peer on this shard.
    pub fn region_ids(&self) -> Vec<RegionId> {
        self.peers.borrow().keys().copied().collect()
    }

    /// Returns whether the local peer of `region` is its leader.
    pub fn is_leader(&self, region: RegionId) -> bool {
        self.peers.borrow().get(&region).is_some_and(|peer| peer.is_leader())
    }

    /// Returns the epoch of `region` if the local peer is its leader.
    pub fn epoch_as_leader(&self, region: RegionId) -> Option<metapb::RegionEpoch> {
        self.peers.borrow().get(&region).filter(|peer| peer.is_leader())?.meta.region.region_epoch
    }

    /// Returns the number of regions on this shard.
    pub fn regions(&self) -> usize {
        self.peers.borrow().len()
    }

    /// Returns a region's metadata, whether or not the local peer is its leader.
    pub fn region_by_id(&self, region: RegionId) -> Option<Arc<metapb::Region>> {
        self.peers.borrow().get(&region).map(|peer| peer.meta.region.clone())
    }

    /// Returns a request context for the local peer of `region`, and the region's version.
    pub fn context_of(&self, region: RegionId) -> Option<(kvrpcpb::Context, u64)> {
        let peers = self.peers.borrow();
        let peer = peers.get(&region)?;
        let context = kvrpcpb::Context {
            region_id: region.0,
            region_epoch: peer.meta.region.region_epoch,
            peer: Some(peer.meta.peer),
            ..Default::default()
        };
        Some((context, peer.meta.version()))
    }

    /// Returns the status of `region`, or `None` if it has no peer on this shard or the shard has stopped.
    pub fn region_status(&self, region: RegionId) -> Option<RegionStatus> {
        let peers = self.peers.borrow();
        let peer = peers.get(&region).filter(|_| !self.run_state.is_finished())?;
        Some(peer.status(self.check_stall(peer).is_err()))
    }

    /// Waits until the status of `region` differs from `seen`.
    pub async fn wait_for_status_change(&self, region: RegionId, seen: Option<RegionStatus>) {
        if self.region_status(region) == seen {
            let (_watch, changed) = self.watchers.watch(region, seen);
            // The sender signals by being dropped.
            let _ = changed.await;
        }
    }

    /// Records a range deletion in `region`, and wakes its watchers.
    pub fn record_range_deletion(&self, region: RegionId) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.reads.range_deletions += 1;
        }
        self.notify_watchers();
    }

    /// Wakes the watchers of regions whose status has changed.
    ///
    /// Checks every watched region after each turn. There are few, because a wait lasts about a second.
    pub(crate) fn notify_watchers(&self) {
        self.watchers.notify(|region| self.region_status(region));
    }
}
