//! Sends and receives Raft snapshots.
//!
//! ```text
//!  leader's core                            connection's core                 new peer's core
//!  engine snapshot, read in chunks
//!  ── SnapshotChunk: header ─────────────▶  reserve a shard (core 0)
//!  ── SnapshotChunk: pairs … ────────────▶  buffer ─── one SST of data ─────▶  build and sync the SST
//!  ── SnapshotChunk: checksums ──────────▶  verify ─── record ──────────────▶  ingest (redo), peer serves
//!  ◀── Done ────────────────────────────────────────────────────────────────
//! ```
//!
//! As in TiKV, the first chunk holds a `MsgSnapshot` with its metadata and `RaftSnapshotData`. The key-value pairs
//! follow in `RaftSnapshotData.data`, CF by CF in key order, each key prefixed with its CF's index. The last chunk
//! holds each CF's size and checksum (`SnapshotMeta.cf_files`). On a mismatch the whole snapshot is discarded; SSTs
//! have no effect before their record is logged. A small snapshot is stored inline in the record. A waiting sender
//! sends empty chunks as keepalives, and the receiver aborts if they stop.
//!
//! Three limits protect foreground requests. Snapshots run in the background class, which gets at most half of the
//! blocking pool. Their tasks wait for the node's [rate limiter](super::NodeShared::snapshot_io) before sending or
//! writing data. A shard sends at most `SENDING_MAX` at a time, and the region map bounds how many a node receives.

use std::rc::Rc;
use std::time::Duration;

use base::{PeerId, RegionId, ShardId, StoreId, TokenBucket};
use bytes::{BufMut as _, Bytes, BytesMut};
use executor::Class;
use mvcc::Cf;
use prost::Message as _;
use proto::rpc::{CallContext, Inbound, Outbound, Status};
use proto::{metapb, raft_serverpb, tikvpb};
use raftstore::eraftpb::{Message, MessageType, Snapshot, SnapshotMetadata};

use super::chain::{reported_hash_at, snapshot_hash_report};
use super::disk::DiskUsage;
use super::error::RegionError;
use super::host::CoreHost;
use super::lifecycle::{busy, region_of};
use super::mail::{Control, Reply, reply};
use super::meta::PeerMeta;
use super::moves::read_chunk;
use super::peer::Phase;
use super::planted::InjectedBug;
use super::records::{ApplyingRecord, PeerRecord};
use super::shard::{Input, Shard, add};
use super::turn::RaftLoop;
use engine::{EngineSnapshot, HorizonRecord, data_range};

/// Send timeout without rate limiting. Even a slow network transfers a typical region within minutes.
const SEND_TIMEOUT: Duration = Duration::from_secs(600);
/// The receiver aborts and frees the range after waiting this long without any data, even part of a chunk.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of the sender's keepalives while it waits for the disk or the rate limiter.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before another snapshot to the same follower, during which its acknowledgement can reach the leader.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Bytes of keys and values per SST.
const SST_BYTES: usize = 8 << 20;
/// Maximum concurrent snapshots that a shard sends. Others wait until Raft requests them again.
const SENDING_MAX: usize = 4;

/// Why sending a snapshot failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error("store {0} is unreachable")]
    Unreachable(StoreId),
    #[error("engine: {0}")]
    Engine(String),
    #[error(transparent)]
    Rpc(#[from] Status),
}

/// Basalt's extension of the last chunk. Release 0.1.0 neither sends nor reads it.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct SnapshotExtra {
    #[prost(message, optional, tag = "1000")]
    gc_horizon: Option<HorizonRecord>,
}

/// A snapshot to send.
struct SendJob {
    meta: PeerMeta,
    to: metapb::Peer,
    term: u64,
    snapshot: EngineSnapshot,
    timeout: Duration,
}

/// Returns the timeout for a snapshot of `bytes`, assuming that it shares `rate` bytes per second with the maximum
/// number of concurrent snapshots, and that the receiver has the same rate.
fn send_timeout(bytes: u64, rate: u64) -> Duration {
    let concurrent = (SENDING_MAX * executor::cores()) as u64;
    let throttled_seconds = bytes.saturating_mul(concurrent).checked_div(rate).unwrap_or(0);
    SEND_TIMEOUT.saturating_add(Duration::from_secs(throttled_seconds))
}

/// Waits until the rate limiter has tokens, then takes `bytes`. A caller that is cancelled while waiting takes none.
/// Otherwise a repeatedly rejected snapshot would starve the one that blocks it.
async fn acquire_bandwidth(io: &TokenBucket, bytes: usize) {
    loop {
        let wait = io.take(executor::now(), 0);
        if wait.is_zero() {
            break;
        }
        executor::sleep(wait).await;
    }
    io.take(executor::now(), bytes as u64);
}

impl Shard {
    /// Starts the snapshots that Raft requested in this turn. All applied entries are in the engine at this point.
    pub(crate) fn start_snapshots(self: &Rc<Self>, turn: &mut RaftLoop) {
        for (region, to) in std::mem::take(&mut turn.snapshots) {
            let now = executor::now();
            let mut peers = self.peers.borrow_mut();
            let sending: usize = self.snapshots_sending.get();
            let Some(peer) = peers.get_mut(&region).filter(|peer| peer.is_leader() && peer.phase == Phase::Serving)
            else {
                continue;
            };
            if peer.meta.merge.is_some() {
                // All peers had the log at PrepareMerge. One that lacks the rest catches up through the target.
                continue;
            }
            let recipient = peer.meta.region.peers.iter().find(|recipient| recipient.id == to.0).copied();
            let Some(recipient) = recipient else { continue };
            let is_busy = peer.snapshots.get(&to.0).is_some_and(|until| now < *until);
            if is_busy || sending >= SENDING_MAX {
                continue;
            }
            let timeout = send_timeout(peer.meta.approximate_bytes, self.outlet.snapshot_io().rate());
            peer.snapshots.insert(to.0, now + timeout);
            self.snapshots_sending.set(sending + 1);
            add(&self.metrics.snapshots_sent_total, 1);
            let job = SendJob {
                meta: peer.meta.clone(),
                to: recipient,
                term: peer.term,
                snapshot: self.engine.snapshot(),
                timeout,
            };
            let shard = self.clone();
            executor::spawn_local(Class::Background, async move {
                let result = shard.send_snapshot(job).await;
                if let Err(error) = &result {
                    tracing::debug!(%region, to = recipient.id, %error, "failed to send a snapshot");
                }
                shard.snapshots_sending.set(shard.snapshots_sending.get() - 1);
                shard.push(Input::SnapshotSent { region, to });
            });
        }
    }

    /// Records that a transfer has finished or failed. Raft requests another snapshot if it still needs one.
    pub(crate) fn step_snapshot_sent(&self, region: RegionId, to: PeerId) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.snapshots.insert(to.0, executor::now() + RETRY_PAUSE);
        }
    }

    /// Acknowledges a snapshot with an append response, as Raft would. Until then the leader considers the peer empty.
    fn acknowledge_snapshot(&self, region: RegionId, leader: metapb::Peer, term: u64) {
        let peers = self.peers.borrow();
        let Some(peer) = peers.get(&region).filter(|peer| peer.phase != Phase::Stopped) else { return };
        let response = Message {
            msg_type: MessageType::MsgAppendResponse as i32,
            from: peer.meta.peer.id,
            to: leader.id,
            // The peer may have voted in a later term while it was uninitialized.
            term: term.max(peer.raft.term()),
            index: peer.meta.applied_index,
            ..Message::default()
        };
        let envelope = raft_serverpb::RaftMessage {
            region_id: region.0,
            from_peer: Some(peer.meta.peer),
            to_peer: Some(leader),
            message: response.encode_to_vec().into(),
            region_epoch: peer.meta.region.region_epoch,
            ..Default::default()
        };
        self.outlet.send_raft(StoreId(leader.store_id), envelope);
    }

    async fn send_snapshot(&self, job: SendJob) -> Result<(), SnapshotError> {
        let store = StoreId(job.to.store_id);
        let channel = self.outlet.snapshot_channel(store).await.ok_or(SnapshotError::Unreachable(store))?;
        let context = CallContext { deadline: Some(executor::now() + job.timeout), ..Default::default() };
        let io = self.outlet.snapshot_io();
        let (chunks, done) = tikvpb::TikvClient::new(channel).snapshot(context).await?;
        match self.send_chunks(&job, &io, &chunks).await {
            Ok(()) => chunks.close(),
            // The receiver closed the stream. Its status, read below, has the reason.
            Err(SnapshotError::Rpc(_)) => {}
            Err(error) => return Err(error),
        }
        done.one().await?;
        Ok(())
    }

    async fn send_chunks(
        &self,
        job: &SendJob,
        io: &TokenBucket,
        chunks: &Outbound<raft_serverpb::SnapshotChunk>,
    ) -> Result<(), SnapshotError> {
        chunks.send(&raft_serverpb::SnapshotChunk { message: Some(header_message(job)), ..Default::default() }).await?;
        let region = job.meta.region.clone();
        let (lower, mut upper) = data_range(&region.start_key, &region.end_key);
        if self.config.is_injected(InjectedBug::SnapshotTooWide) {
            upper = base::keys::DATA_MAX.to_vec();
        }
        let mut sums = Vec::new();
        for cf in Cf::DATA {
            let mut sum = CfChecksum::default();
            let mut from = Some(lower.clone());
            while let Some(at) = from {
                let (snapshot, upper) = (job.snapshot.clone(), upper.clone());
                let read = async {
                    let work = move || read_chunk(&snapshot, cf, &at, &upper);
                    let (entries, next) = executor::blocking(Class::Background, work).await?;
                    let bytes = entries.iter().map(|(_, key, value)| key.len() + value.len()).sum();
                    acquire_bandwidth(io, bytes).await;
                    Ok((entries, next, bytes))
                };
                let (entries, next, bytes) = with_keepalives(chunks, read).await?.map_err(SnapshotError::Engine)?;
                from = next;
                let mut chunk = raft_serverpb::RaftSnapshotData::default();
                add(&self.metrics.snapshot_read_bytes_total, bytes as u64);
                for (cf, key, value) in entries {
                    sum.update(&key, &value);
                    chunk.data.push(raft_serverpb::KeyValue { key: with_cf_prefix(cf.index(), &key), value });
                }
                if !chunk.data.is_empty() {
                    let data = chunk.encode_to_vec().into();
                    chunks.send(&raft_serverpb::SnapshotChunk { data, ..Default::default() }).await?;
                }
            }
            sums.push(sum.file(cf));
        }
        let meta = raft_serverpb::SnapshotMeta { cf_files: sums, ..Default::default() };
        let last = raft_serverpb::RaftSnapshotData { meta: Some(meta), ..Default::default() };
        // Read the GC horizon last, because a compaction filter may have dropped versions during the scan.
        let extra = SnapshotExtra { gc_horizon: Some(self.gc_horizon(&region).into()) };
        let data = [last.encode_to_vec(), extra.encode_to_vec()].concat().into();
        chunks.send(&raft_serverpb::SnapshotChunk { data, ..Default::default() }).await?;
        Ok(())
    }
}

/// Awaits `work`, and sends empty chunks as keepalives meanwhile.
async fn with_keepalives<T>(
    chunks: &Outbound<raft_serverpb::SnapshotChunk>,
    work: impl Future<Output = T>,
) -> Result<T, Status> {
    let mut work = std::pin::pin!(work);
    loop {
        match executor::timeout(KEEPALIVE_INTERVAL, work.as_mut()).await {
            Ok(done) => return Ok(done),
            Err(_) => chunks.send(&raft_serverpb::SnapshotChunk::default()).await?,
        }
    }
}

fn header_message(job: &SendJob) -> raft_serverpb::RaftMessage {
    let region = &job.meta.region;
    let data = raft_serverpb::RaftSnapshotData { region: Some((**region).clone()), version: 2, ..Default::default() };
    let metadata = SnapshotMetadata {
        conf_state: Some(raftstore::conf_state(region)),
        index: job.meta.applied_index,
        term: job.meta.applied_term,
    };
    let message = Message {
        msg_type: MessageType::MsgSnapshot as i32,
        from: job.meta.peer.id,
        to: job.to.id,
        term: job.term,
        snapshot: Some(Snapshot { data: data.encode_to_vec().into(), metadata: Some(metadata) }),
        ..Message::default()
    };
    raft_serverpb::RaftMessage {
        region_id: region.id,
        from_peer: Some(job.meta.peer),
        to_peer: Some(job.to),
        message: message.encode_to_vec().into(),
        region_epoch: region.region_epoch,
        extra_ctx: snapshot_hash_report(&job.meta),
        ..Default::default()
    }
}

/// The size and checksum of one CF's pairs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CfChecksum {
    bytes: u64,
    checksum: u32,
}

impl CfChecksum {
    fn update(&mut self, key: &[u8], value: &[u8]) {
        self.bytes += (key.len() + value.len()) as u64;
        let lengths = [key.len() as u64, value.len() as u64].map(u64::to_le_bytes).concat();
        for part in [&lengths[..], key, value] {
            self.checksum = crc32c::crc32c_append(self.checksum, part);
        }
    }

    fn file(self, cf: Cf) -> raft_serverpb::SnapshotCfFile {
        raft_serverpb::SnapshotCfFile { cf: cf.name().into(), size: self.bytes, checksum: self.checksum }
    }
}

/// A key range reserved on a shard, and the SSTs built for it. Dropping it releases both, which covers a handler that
/// is cancelled by a broken connection.
struct Reservation {
    host: Rc<CoreHost>,
    region: RegionId,
    shard: ShardId,
    files: Vec<String>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let (shard, files) = (self.shard, std::mem::take(&mut self.files));
        if !files.is_empty() {
            self.host.control(self.host.core_of(shard), Control::SnapshotDrop { shard, files });
        }
        self.host.control(base::CoreId(0), Control::SnapshotRelease { region: self.region });
    }
}

/// A snapshot being received.
struct IncomingSnapshot {
    reservation: Reservation,
    /// The sender and its term.
    leader: metapb::Peer,
    term: u64,
    record: PeerRecord,
    prefix: String,
    /// The current CF, and its pairs that are not in an SST yet.
    cf: usize,
    buffer: Vec<(Bytes, Bytes)>,
    buffer_bytes: usize,
    /// The pairs of finished CFs, while the snapshot may still be small enough to be inline.
    inline: Vec<(usize, Vec<(Bytes, Bytes)>)>,
    sums: [CfChecksum; 3],
    last_key: Bytes,
}

/// Receives a snapshot on its connection's core. When this returns, the peer serves.
///
/// # Errors
/// The snapshot is invalid or cannot be accepted now. None of its data remains.
pub async fn receive(
    host: &Rc<CoreHost>,
    mut chunks: Inbound<raft_serverpb::SnapshotChunk>,
) -> Result<raft_serverpb::Done, Status> {
    let first = next_chunk(&mut chunks).await?.and_then(|chunk| chunk.message);
    let first = first.ok_or_else(|| Status::invalid_argument("the first snapshot chunk has no Raft message"))?;
    let mut incoming = start_receiving(host, &first).await?;
    receive_chunks(host, &mut incoming, &mut chunks).await?;
    // Spawned, because the region map must learn of the new peer even if the sender disconnects.
    executor::spawn_local(Class::Background, install(host.clone(), incoming)).await?;
    Ok(raft_serverpb::Done::default())
}

async fn install(host: Rc<CoreHost>, mut incoming: IncomingSnapshot) -> Result<(), Status> {
    let (shard, leader, term) = (incoming.reservation.shard, incoming.leader, incoming.term);
    // The shard owns the SSTs from this point. If it closes, its log may hold a record that needs them in recovery.
    let files = std::mem::take(&mut incoming.reservation.files);
    let pairs = std::mem::take(&mut incoming.inline).into_iter().flat_map(|(cf, entries)| {
        entries.into_iter().map(move |(key, value)| raft_serverpb::KeyValue { key: with_cf_prefix(cf, &key), value })
    });
    let record = Box::new(ApplyingRecord { peer: Some(incoming.record.clone()), files, pairs: pairs.collect() });
    call_shard(&host, shard, |reply| Control::SnapshotInstall { shard, record, leader, term, reply }).await?;
    let region = incoming.record.region.clone().unwrap_or_default();
    let bytes = incoming.sums.iter().map(|sum| sum.bytes).sum();
    host.update_routes(&[(RegionId(region.id), Some(shard))]);
    host.control(base::CoreId(0), Control::PeerCreated { shard, region, bytes });
    Ok(())
}

async fn start_receiving(
    host: &Rc<CoreHost>,
    envelope: &raft_serverpb::RaftMessage,
) -> Result<IncomingSnapshot, Status> {
    let invalid = || Status::invalid_argument("invalid snapshot header");
    if host.node.disk.usage() == DiskUsage::Exhausted {
        return Err(Status::unavailable("the disk is full"));
    }
    let message = Message::decode(envelope.message.clone()).map_err(|_| invalid())?;
    let snapshot = message.snapshot.ok_or_else(invalid)?;
    let metadata = snapshot.metadata.ok_or_else(invalid)?;
    let data = raft_serverpb::RaftSnapshotData::decode(snapshot.data).map_err(|_| invalid())?;
    let region = data.region.ok_or_else(invalid)?;
    let to = envelope.to_peer.ok_or_else(invalid)?;
    let is_listed = region.peers.iter().any(|peer| peer.id == to.id && peer.store_id == host.node.store.0);
    if !is_listed || region.id != envelope.region_id || metadata.index == 0 || metadata.term == 0 {
        return Err(invalid());
    }
    // Spawned, so that the reservation is released even if the connection breaks before core 0 replies.
    let reserved = reserve(host.clone(), region.clone(), PeerId(to.id), message.term);
    let reservation = executor::spawn_local(Class::Background, reserved).await?;
    let record = PeerRecord {
        region: Some(region),
        peer_id: to.id,
        term: message.term,
        applied_index: metadata.index,
        applied_term: metadata.term,
        apply_hash: reported_hash_at(&envelope.extra_ctx, metadata.index),
        ..Default::default()
    };
    Ok(IncomingSnapshot {
        reservation,
        leader: envelope.from_peer.ok_or_else(invalid)?,
        term: message.term,
        prefix: format!("{}-{}-{}-{}", envelope.region_id, to.id, metadata.index, host.unique_name()),
        record,
        cf: 0,
        buffer: Vec::new(),
        buffer_bytes: 0,
        inline: Vec::new(),
        sums: Default::default(),
        last_key: Bytes::new(),
    })
}

/// Asks core 0 to reserve the region's range on a shard.
async fn reserve(host: Rc<CoreHost>, region: metapb::Region, peer: PeerId, term: u64) -> Result<Reservation, Status> {
    let id = RegionId(region.id);
    let (reply, receiver) = reply();
    host.control(base::CoreId(0), Control::SnapshotReserve { region, peer, term, reply });
    let closing = || Status::unavailable("the node is closing");
    let shard = receiver.wait().await.ok_or_else(closing)?.map_err(Status::failed_precondition)?;
    Ok(Reservation { host, region: id, shard, files: Vec::new() })
}

/// Returns the next chunk, or fails after `IDLE_TIMEOUT` without data.
pub(super) async fn next_chunk(
    chunks: &mut Inbound<raft_serverpb::SnapshotChunk>,
) -> Result<Option<raft_serverpb::SnapshotChunk>, Status> {
    let (mut arrived, mut idle) = (0, Duration::ZERO);
    while idle < IDLE_TIMEOUT {
        if let Ok(next) = executor::timeout(KEEPALIVE_INTERVAL, chunks.next()).await {
            return next;
        }
        let before = std::mem::replace(&mut arrived, chunks.partial_bytes());
        idle = if arrived > before { Duration::ZERO } else { idle + KEEPALIVE_INTERVAL };
    }
    Err(Status::deadline_exceeded("timed out waiting for snapshot data"))
}

async fn receive_chunks(
    host: &Rc<CoreHost>,
    incoming: &mut IncomingSnapshot,
    chunks: &mut Inbound<raft_serverpb::SnapshotChunk>,
) -> Result<(), Status> {
    let mut last = None;
    while let Some(chunk) = next_chunk(chunks).await? {
        let invalid = |_| Status::invalid_argument("failed to decode a snapshot chunk");
        let data = raft_serverpb::RaftSnapshotData::decode(chunk.data.clone()).map_err(invalid)?;
        if data.meta.is_some() {
            incoming.record.gc_horizon = SnapshotExtra::decode(chunk.data).map_err(invalid)?.gc_horizon;
        }
        for pair in data.data {
            incoming.add_pair(host, pair).await?;
        }
        last = data.meta;
    }
    incoming.finish_cf(host).await?;
    let sums = Cf::DATA.into_iter().zip(incoming.sums).map(|(cf, sum)| sum.file(cf)).collect::<Vec<_>>();
    if last.is_none_or(|meta| meta.cf_files != sums) {
        return Err(Status::data_loss("snapshot size or checksum mismatch"));
    }
    incoming.record.approximate_bytes = incoming.sums.iter().map(|sum| sum.bytes).sum();
    // Data in SSTs has already passed the rate limiter.
    let inline = incoming.inline.iter().flat_map(|(_, entries)| entries);
    acquire_bandwidth(&host.node.snapshot_io, inline.map(|(key, value)| key.len() + value.len()).sum()).await;
    Ok(())
}

impl IncomingSnapshot {
    async fn add_pair(&mut self, host: &Rc<CoreHost>, pair: raft_serverpb::KeyValue) -> Result<(), Status> {
        let invalid = || Status::invalid_argument("snapshot key is out of order, out of range, or in no known CF");
        let (&cf, _) = pair.key.split_first().ok_or_else(invalid)?;
        let (cf, key) = (usize::from(cf), pair.key.slice(1..));
        // Keys outside the region would overwrite other local regions.
        let region = self.record.region.as_ref().ok_or_else(invalid)?;
        let (lower, mut upper) = data_range(&region.start_key, &region.end_key);
        let shards = host.shards();
        if shards.iter().any(|shard| shard.config.is_injected(InjectedBug::SnapshotTooWide)) {
            upper = base::keys::DATA_MAX.to_vec();
        }
        if key[..] < lower[..]
            || key[..] >= upper[..]
            || cf >= self.sums.len()
            || cf < self.cf
            || (cf == self.cf && key <= self.last_key)
        {
            return Err(invalid());
        }
        if cf != self.cf {
            self.finish_cf(host).await?;
            self.cf = cf;
        } else if self.buffer_bytes >= SST_BYTES {
            self.build_ssts(host).await?;
        }
        self.sums[cf].update(&key, &pair.value);
        self.buffer_bytes += key.len() + pair.value.len();
        self.last_key = key.clone();
        self.buffer.push((key, pair.value));
        Ok(())
    }

    /// Finishes the current CF. Its pairs become SSTs unless the snapshot may still be inline.
    async fn finish_cf(&mut self, host: &Rc<CoreHost>) -> Result<(), Status> {
        let bytes: u64 = self.sums.iter().map(|sum| sum.bytes).sum();
        if !self.reservation.files.is_empty() || bytes > host.node.small_snapshot_bytes {
            return self.build_ssts(host).await;
        }
        self.inline.push((self.cf, std::mem::take(&mut self.buffer)));
        self.buffer_bytes = 0;
        Ok(())
    }

    /// Builds SSTs from all buffered pairs.
    async fn build_ssts(&mut self, host: &Rc<CoreHost>) -> Result<(), Status> {
        let mut cfs = std::mem::take(&mut self.inline);
        cfs.push((self.cf, std::mem::take(&mut self.buffer)));
        self.buffer_bytes = 0;
        for (cf, entries) in cfs.into_iter().filter(|(_, entries)| !entries.is_empty()) {
            acquire_bandwidth(&host.node.snapshot_io, entries.iter().map(|(key, value)| key.len() + value.len()).sum())
                .await;
            let cf = Cf::DATA[cf];
            let name = format!("{}-{}.{}", self.prefix, self.reservation.files.len(), cf.name());
            self.reservation.files.push(name.clone());
            let shard = self.reservation.shard;
            call_shard(host, shard, |reply| Control::SnapshotSst { shard, cf, name, entries, reply }).await?;
        }
        Ok(())
    }
}

/// Returns `key` prefixed with the index of its CF.
fn with_cf_prefix(cf: usize, key: &[u8]) -> Bytes {
    let mut prefixed = BytesMut::with_capacity(key.len() + 1);
    prefixed.put_u8(cf as u8);
    prefixed.extend_from_slice(key);
    prefixed.freeze()
}

async fn call_shard(
    host: &Rc<CoreHost>,
    shard: ShardId,
    message: impl FnOnce(Reply<Result<(), String>>) -> Control,
) -> Result<(), Status> {
    let (reply, receiver) = reply();
    host.control(host.core_of(shard), message(reply));
    let closing = || Status::unavailable("the node is closing");
    receiver.wait().await.ok_or_else(closing)?.map_err(Status::failed_precondition)
}

/// Removes snapshot SSTs that no record refers to.
pub(crate) async fn remove_files(shard: &Shard, files: Vec<String>) {
    let (engine, dir) = (shard.engine.clone(), shard.snap_dir.clone());
    let mut files = files.into_iter().filter(|name| !name.is_empty());
    let remove = move || files.try_for_each(|name| engine.remove_external_sst(&dir.join(name)));
    if let Err(error) = executor::blocking(Class::Background, remove).await {
        tracing::warn!(%error, "failed to remove snapshot SSTs; the next start removes them");
    }
}

/// On the new peer's core: handles a message from the core that receives the snapshot.
pub fn handle(host: &Rc<CoreHost>, control: Control) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        let find = |shard| host.shard(shard).ok_or_else(|| format!("shard {shard} is not on this core"));
        match control {
            Control::SnapshotSst { shard, cf, name, entries, reply } => {
                let result = match find(shard) {
                    Err(why) => Err(why),
                    Ok(shard) => {
                        let (engine, path) = (shard.engine.clone(), shard.snap_dir.join(name));
                        let build = move || engine.build_sst(cf, &path, entries).map(drop);
                        executor::blocking(Class::Background, build).await.map_err(|error| error.to_string())
                    }
                };
                reply.send(result);
            }
            Control::SnapshotInstall { shard, record, leader, term, reply } => {
                let result = match find(shard) {
                    Err(why) => Err(why),
                    Ok(shard) => {
                        let region = record.peer.as_ref().map_or(RegionId(0), region_of);
                        let files = record.files.clone();
                        let result = match shard.adopt_gc_horizon(&record.peer.clone().unwrap_or_default()).await {
                            Ok(()) => shard.ingest(*record).await,
                            Err(error) => Err(busy(&error.to_string())),
                        };
                        if result.as_ref().is_err_and(|error| *error != RegionError::Closing) {
                            remove_files(&shard, files).await;
                        }
                        let result = result.map_err(|error| error.to_string());
                        // Acknowledge a duplicate too: the leader has missed the first acknowledgement.
                        shard.acknowledge_snapshot(region, leader, term);
                        result
                    }
                };
                reply.send(result);
            }
            Control::SnapshotDrop { shard, files } => {
                if let Ok(shard) = find(shard) {
                    remove_files(&shard, files).await;
                }
            }
            _ => {}
        }
    });
}
