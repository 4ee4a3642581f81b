//! Receives a Raft snapshot on its connection's core, verifies it, and writes SSTs for the target shard.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use base::{PeerId, RegionId, ShardId};
use bytes::Bytes;
use engine::{SstBuilder, data_range};
use executor::Class;
use futures_util::FutureExt as _;
use mvcc::Cf;
use prost::Message as _;
use proto::rpc::{Inbound, Status};
use proto::{metapb, raft_serverpb};
use raftstore::eraftpb::Message;

use crate::peer::low_space::OPTIONAL_SNAPSHOT;
use crate::peer::reported_hash_at;
use crate::router::control::{CoordinatorMessage, ShardMessage, SnapshotMessage};
use crate::router::core::CoreHost;
use crate::router::message::{Reply, reply};
use crate::shared::DiskUsage;
use crate::snapshot::format::{CfChecksum, KEEPALIVE_INTERVAL, SnapshotExtra, acquire_bandwidth, with_cf_prefix};
use crate::snapshot::progress::{IDLE_TIMEOUT, until_outdated};
use crate::snapshot::verdict::{REFUSAL, may_receive};
use crate::types::{ApplyingRecord, InjectedBug, PeerRecord, TaskError};

/// An SST of incompressible data is written in this many batches.
const BATCHES_PER_SST: u64 = 8;

/// A key range reserved on a shard, and the SSTs built for it. Dropping it releases both, which covers a handler that
/// is cancelled by a broken connection.
struct Reservation {
    host: Rc<CoreHost>,
    region: RegionId,
    shard: ShardId,
    files: RefCell<Vec<String>>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let (shard, files) = (self.shard, self.files.take());
        if !files.is_empty() {
            self.host.control(self.host.core_of(shard), SnapshotMessage::Discard { shard, files });
        }
        self.host.control(base::CoreId(0), CoordinatorMessage::SnapshotRelease { region: self.region });
    }
}

/// A snapshot being received.
struct IncomingSnapshot {
    reservation: Rc<Reservation>,
    /// The sender.
    leader: metapb::Peer,
    /// The sender's term.
    term: u64,
    record: PeerRecord,
    prefix: String,
    /// The current CF, and its pairs that are not in an SST yet.
    cf: usize,
    buffer: Vec<(Bytes, Bytes)>,
    buffer_bytes: usize,
    /// The unfinished SST of the current CF.
    sst: Option<SstBuilder>,
    /// The pairs of finished CFs, while the snapshot may still be small enough to be inline.
    inline: Vec<(usize, Vec<(Bytes, Bytes)>)>,
    sums: [CfChecksum; 3],
    last_key: Bytes,
}

impl Drop for IncomingSnapshot {
    fn drop(&mut self) {
        // Closing a file may wait for the disk.
        drop(self.sst.take().map(|sst| executor::PoolDrop::new(true, sst)));
    }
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
    host.node.resources.removed_stores.check(first.from_peer)?;
    let mut incoming = start_receiving(host, &first).await?;
    let (region, index) = (incoming.reservation.region, incoming.record.applied_index);
    let transfer = Box::pin(async move {
        receive_chunks(host, &mut incoming, &mut chunks).await?;
        // The sender may have been removed during the transfer.
        host.node.resources.removed_stores.check(first.from_peer)?;
        // Spawned, because the region map must learn of the new peer even if the sender disconnects.
        executor::spawn_local(Class::Background, install(host.clone(), incoming)).await?;
        Ok(raft_serverpb::Done::default())
    });
    futures_util::select_biased! {
        done = transfer.fuse() => done,
        () = until_outdated(host, region, index).fuse() => Err(Status::failed_precondition("the snapshot is outdated")),
    }
}

/// Has the target shard install a verified snapshot, then reports the new peer to core 0.
async fn install(host: Rc<CoreHost>, mut incoming: IncomingSnapshot) -> Result<(), Status> {
    let (shard, leader, term) = (incoming.reservation.shard, incoming.leader, incoming.term);
    // The shard owns the SSTs from this point. If it closes, its log may hold a record that needs them in recovery.
    let files = incoming.reservation.files.take();
    let pairs = std::mem::take(&mut incoming.inline).into_iter().flat_map(|(cf, entries)| {
        entries.into_iter().map(move |(key, value)| raft_serverpb::KeyValue { key: with_cf_prefix(cf, &key), value })
    });
    let record = Box::new(ApplyingRecord { peer: Some(incoming.record.clone()), files, pairs: pairs.collect() });
    call_shard(&host, shard, |reply| SnapshotMessage::Install { shard, record, leader, term, reply }).await?;
    let region = incoming.record.region.clone().unwrap_or_default();
    let bytes = incoming.sums.iter().map(|sum| sum.bytes).sum();
    host.update_routes(&[(RegionId(region.id), Some(shard))]);
    let peer = region.peers.iter().find(|peer| peer.store_id == host.node.store.0).map_or(0, |peer| peer.id).into();
    host.control(base::CoreId(0), CoordinatorMessage::PeerCreated { shard, region, peer, bytes });
    Ok(())
}

/// Validates the first chunk, and reserves the region's range on a shard.
async fn start_receiving(
    host: &Rc<CoreHost>,
    envelope: &raft_serverpb::RaftMessage,
) -> Result<IncomingSnapshot, Status> {
    let invalid = || Status::invalid_argument("invalid snapshot header");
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
    if !may_receive(host, &region, envelope.from_peer.ok_or_else(invalid)?).await {
        return Err(Status::failed_precondition(REFUSAL));
    }
    let has_space = host.node.resources.disk.admit_snapshot(data.file_size, message.context == OPTIONAL_SNAPSHOT);
    if !has_space && !frees_space(host, RegionId(region.id), data.file_size).await {
        return Err(Status::unavailable("the disk is full"));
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
        reservation: Rc::new(reservation),
        leader: envelope.from_peer.ok_or_else(invalid)?,
        term: message.term,
        prefix: format!("{}-{}-{}-{}", envelope.region_id, to.id, metadata.index, host.unique_name()),
        record,
        cf: 0,
        buffer: Vec::new(),
        buffer_bytes: 0,
        sst: None,
        inline: Vec::new(),
        sums: Default::default(),
        last_key: Bytes::new(),
    })
}

/// Returns whether a snapshot of about `bytes` is a tenth smaller than the local replica, and fits on the disk beside it
/// and the next flushes.
async fn frees_space(host: &CoreHost, region: RegionId, bytes: u64) -> bool {
    let disk = &host.node.resources.disk;
    // An exhausted disk ingests no SSTs.
    if bytes == 0 || (disk.usage() == DiskUsage::Exhausted && bytes > host.node.small_snapshot_bytes) {
        return false;
    }
    let needed = bytes.saturating_mul(2).saturating_add(disk.unflushed_bytes());
    let check = async move |host: Rc<CoreHost>| {
        let Ok(shard) = host.local(region) else { return false };
        let stored = shard.peers.find(region).map_or(0, |peer| peer.meta.approximate_bytes);
        bytes < stored - stored / 10
            && executor::fs::disk_space(&shard.ctx.snap_dir).await.is_ok_and(|(_, free)| free >= needed)
    };
    host.run_on(host.route(region), check).await.unwrap_or(false)
}

/// Asks core 0 to reserve the region's range on a shard.
async fn reserve(host: Rc<CoreHost>, region: metapb::Region, peer: PeerId, term: u64) -> Result<Reservation, Status> {
    let id = RegionId(region.id);
    let (reply, receiver) = reply();
    host.control(base::CoreId(0), CoordinatorMessage::SnapshotReserve { region, peer, term, reply });
    let closing = || Status::unavailable("the node is closing");
    let shard =
        receiver.wait().await.ok_or_else(closing)?.map_err(|error| Status::failed_precondition(error.to_string()))?;
    Ok(Reservation { host, region: id, shard, files: RefCell::default() })
}

/// Returns the next chunk, or fails after `IDLE_TIMEOUT` without data.
pub(crate) async fn next_chunk(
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

/// Receives all pairs, and verifies each CF's size and checksum.
async fn receive_chunks(
    host: &Rc<CoreHost>,
    incoming: &mut IncomingSnapshot,
    chunks: &mut Inbound<raft_serverpb::SnapshotChunk>,
) -> Result<(), Status> {
    let (mut last, mut destroyed) = (None, Vec::new());
    while let Some(chunk) = next_chunk(chunks).await? {
        let invalid = |_| Status::invalid_argument("failed to decode a snapshot chunk");
        let data = raft_serverpb::RaftSnapshotData::decode(chunk.data.clone()).map_err(invalid)?;
        if data.meta.is_some() {
            let extra = SnapshotExtra::decode(chunk.data).map_err(invalid)?;
            (incoming.record.gc_horizon, incoming.record.gc_horizon_parts) = (extra.gc_horizon, extra.gc_horizon_parts);
            (destroyed, incoming.record.range_deletes) = (extra.destroyed_ranges, extra.range_deletes);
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
    // The sender may be the only store that knows why the data lacks these ranges, and it may leave the region.
    if !destroyed.is_empty() {
        let (reply, receiver) = reply();
        host.control(base::CoreId(0), ShardMessage::RecordDestroyed { ranges: destroyed, reply });
        receiver.wait().await.ok_or_else(|| Status::unavailable("the node is closing"))?;
    }
    incoming.record.approximate_bytes = incoming.sums.iter().map(|sum| sum.bytes).sum();
    // Data in SSTs has already passed the rate limiter.
    let inline = incoming.inline.iter().flat_map(|(_, entries)| entries);
    acquire_bandwidth(&host.node.resources, inline.map(|(key, value)| key.len() + value.len()).sum()).await;
    Ok(())
}

impl IncomingSnapshot {
    /// Checks a pair's range and order, and buffers it. Writes the buffer first if it is full.
    async fn add_pair(&mut self, host: &Rc<CoreHost>, pair: raft_serverpb::KeyValue) -> Result<(), Status> {
        let invalid = || Status::invalid_argument("snapshot key is out of order, out of range, or in no known CF");
        let (&cf, _) = pair.key.split_first().ok_or_else(invalid)?;
        let (cf, key) = (usize::from(cf), pair.key.slice(1..));
        // Keys outside the region would overwrite other local regions.
        let region = self.record.region.as_ref().ok_or_else(invalid)?;
        let (lower, mut upper) = data_range(&region.start_key, &region.end_key);
        let shards = host.shards();
        if shards.iter().any(|shard| shard.ctx.config.is_injected(InjectedBug::SnapshotExceedsRegion)) {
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
        } else if self.buffer_bytes as u64 > host.node.snapshot_sst_bytes / BATCHES_PER_SST {
            self.write_buffered(host, false).await?;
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
        if !self.reservation.files.borrow().is_empty() || bytes > host.node.small_snapshot_bytes {
            return self.write_buffered(host, true).await;
        }
        self.inline.push((self.cf, std::mem::take(&mut self.buffer)));
        self.buffer_bytes = 0;
        Ok(())
    }

    /// Writes all buffered pairs to SSTs. The last one stays open unless it is full, or the buffer `ends_cf`. The buffer
    /// is never empty while an SST is open.
    async fn write_buffered(&mut self, host: &Rc<CoreHost>, ends_cf: bool) -> Result<(), Status> {
        let mut cfs = std::mem::take(&mut self.inline);
        cfs.push((self.cf, std::mem::take(&mut self.buffer)));
        self.buffer_bytes = 0;
        for (cf, entries) in cfs.into_iter().filter(|(_, entries)| !entries.is_empty()) {
            acquire_bandwidth(&host.node.resources, entries.iter().map(|(key, value)| key.len() + value.len()).sum())
                .await;
            let mut sst = match self.sst.take() {
                Some(sst) => sst,
                None => self.start_sst(Cf::DATA[cf]).await?,
            };
            let end_bytes = if ends_cf || cf < self.cf { 0 } else { host.node.snapshot_sst_bytes };
            let append = move || {
                if sst.append(entries)?.file_bytes < end_bytes { Ok(Some(sst)) } else { sst.finish().map(|_| None) }
            };
            let appended = executor::blocking(Class::Background, append).await;
            self.sst = appended.map_err(|error| Status::failed_precondition(error.to_string()))?;
        }
        Ok(())
    }

    async fn start_sst(&self, cf: Cf) -> Result<SstBuilder, Status> {
        let name = format!("{}-{}.{}", self.prefix, self.reservation.files.borrow().len(), cf.name());
        self.reservation.files.borrow_mut().push(name.clone());
        let (shard, reservation) = (self.reservation.shard, self.reservation.clone());
        let message = move |reply| SnapshotMessage::StartSst { shard, cf, name, reply };
        // The task keeps the reservation, so that a broken connection discards the SST only once it exists.
        executor::spawn_local(Class::Background, async move { call_shard(&reservation.host, shard, message).await })
            .await
    }
}

async fn call_shard<T: Send + 'static>(
    host: &Rc<CoreHost>,
    shard: ShardId,
    message: impl FnOnce(Reply<Result<T, TaskError>>) -> SnapshotMessage,
) -> Result<T, Status> {
    let (reply, receiver) = reply();
    host.control(host.core_of(shard), message(reply));
    let closing = || Status::unavailable("the node is closing");
    receiver.wait().await.ok_or_else(closing)?.map_err(|error| Status::failed_precondition(error.to_string()))
}
