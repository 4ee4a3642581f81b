//! Sends Raft snapshots from a shard's peers.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::{Instant, PeerId, RegionId, StoreId};
use engine::{EngineSnapshot, data_range};
use executor::Class;
use mvcc::Cf;
use prost::Message as _;
use proto::rpc::{CallContext, Outbound, Status};
use proto::{metapb, raft_serverpb, tikvpb};
use raftstore::eraftpb::{Message, MessageType, Snapshot, SnapshotMetadata};

use crate::gc::safe_point::gc_horizon;
use crate::peer::low_space::OPTIONAL_SNAPSHOT;
use crate::peer::{PeerMeta, PeerState, Phase, snapshot_hash_report};
use crate::snapshot::format::{
    CHUNK_BYTES, CfChecksum, KEEPALIVE_INTERVAL, SnapshotExtra, acquire_bandwidth, read_chunk, with_cf_prefix,
};
use crate::snapshot::progress::{READ_TIMEOUT, RECEIVER_TIMEOUT};
use crate::state::{PeerInput, PlanSnapshot, Purpose, RangePlan, Shard};
use crate::types::range_deletes;
use crate::types::{InjectedBug, ReadyBatch, add};

/// Delay before another snapshot to the same follower, during which its acknowledgement can reach the leader.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Maximum concurrent snapshots that a shard sends. Others wait until Raft requests them again.
const SENDING_MAX: usize = 4;

/// Why sending a snapshot failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error("store {0} is unreachable")]
    Unreachable(StoreId),
    #[error("engine: {0}")]
    Engine(String),
    #[error("the receiver makes no progress")]
    Stalled,
    #[error(transparent)]
    Rpc(#[from] Status),
}

/// A snapshot to send.
struct SendJob {
    meta: PeerMeta,
    to: metapb::Peer,
    term: u64,
    snapshot: PlanSnapshot,
    is_optional: bool,
}

/// Sends a shard's snapshots, at most `SENDING_MAX` at a time.
#[derive(Default)]
pub(crate) struct SnapshotSender {
    /// The number of running transfers, shared with their tasks.
    sending: Rc<Cell<usize>>,
}

impl SnapshotSender {
    /// Starts the snapshots that Raft requested in this turn. All applied entries are in the engine at this point.
    pub(crate) fn start(&self, shard: &Rc<Shard>, ready: &mut ReadyBatch) {
        for (region, to) in ready.take_snapshots() {
            let now = executor::now();
            let mut peers = shard.peers.borrow_mut();
            let sending: usize = self.sending.get();
            let Some(peer) = peers.get_mut(&region).filter(|peer| may_send(peer)) else { continue };
            if peer.meta.merge.is_some() {
                // A merge source sends no snapshots. Every peer has the entries before PrepareMerge, and a lagging one
                // learns from the target's CommitMerge that they are committed.
                continue;
            }
            let recipient = peer.meta.region.peers.iter().find(|recipient| recipient.id == to.0).copied();
            let Some(recipient) = recipient else { continue };
            let is_busy = peer.replication.snapshots.get(&to.0).is_some_and(|until| now < *until);
            if is_busy || sending >= SENDING_MAX {
                continue;
            }
            let Ok(plan) = RangePlan::begin(shard, peer, Purpose::SnapshotSend) else { continue };
            // The end of the transfer sets the time.
            peer.replication.snapshots.insert(to.0, Instant(u64::MAX));
            peer.replication.lag.record_snapshot(to, peer.meta.applied_index);
            self.sending.set(sending + 1);
            add(&shard.ctx.metrics.snapshots_sent_total, 1);
            let job = SendJob {
                meta: peer.meta.clone(),
                to: recipient,
                term: peer.role.term,
                snapshot: plan.snapshot(shard),
                is_optional: peer.replicas(executor::now()).has_quorum_without(to),
            };
            let (shard, sending) = (shard.clone(), self.sending.clone());
            executor::spawn_local(Class::Background, async move {
                let result = send_snapshot(&shard, job).await;
                if let Err(error) = &result {
                    tracing::debug!(%region, to = recipient.id, %error, "failed to send a snapshot");
                }
                sending.set(sending.get().checked_sub(1).expect("a transfer finishes once"));
                shard.inbox.push(PeerInput::SnapshotSent { region, to });
            });
        }
    }
}

/// Followers and learners send snapshots too, for a peer that has a corrupt SST or has lost the files of an import. A
/// skipped import must not reach another peer while a crash could still undo the skip.
fn may_send(peer: &PeerState) -> bool {
    let is_source = peer.is_leader() || !peer.consistency.has_hash_mismatch();
    is_source && peer.phase == Phase::Serving && !peer.imports.has_unflushed(peer.meta.applied_index)
}

/// Records that a transfer has finished or failed. Raft requests another snapshot if it still needs one.
pub(crate) fn step_snapshot_sent(shard: &Shard, region: RegionId, to: PeerId) {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
        peer.replication.snapshots.insert(to.0, executor::now() + RETRY_PAUSE);
    }
}

async fn send_snapshot(shard: &Shard, job: SendJob) -> Result<(), SnapshotError> {
    let store = StoreId(job.to.store_id);
    let channel = shard.ctx.transport.snapshot_channel(store).await.ok_or(SnapshotError::Unreachable(store))?;
    let client = tikvpb::TikvClient::new(channel);
    let (chunks, done) = await_receiver(client.snapshot(CallContext::default())).await?;
    match send_chunks(shard, &job, &chunks).await {
        Ok(()) => chunks.close(),
        // The receiver closed the stream. Its status, read below, has the reason.
        Err(SnapshotError::Rpc(_)) => {}
        Err(error) => return Err(error),
    }
    await_receiver(done.one()).await?;
    Ok(())
}

async fn send_chunks(
    shard: &Shard,
    job: &SendJob,
    chunks: &Outbound<raft_serverpb::SnapshotChunk>,
) -> Result<(), SnapshotError> {
    await_receiver(
        chunks.send(&raft_serverpb::SnapshotChunk { message: Some(header_message(job)), ..Default::default() }),
    )
    .await?;
    let region = job.meta.region.clone();
    let (lower, mut upper) = data_range(&region.start_key, &region.end_key);
    if shard.ctx.config.is_injected(InjectedBug::SnapshotExceedsRegion) {
        upper = base::keys::DATA_MAX.to_vec();
    }
    let mut sums = Vec::new();
    for cf in Cf::DATA {
        let mut sum = CfChecksum::default();
        let mut from = Some(lower.clone());
        while let Some(at) = from {
            let upper = upper.clone();
            let read = async {
                let work = move |snapshot: &EngineSnapshot| read_chunk(snapshot, cf, &at, &upper, CHUNK_BYTES);
                let (entries, next) = executor::timeout(READ_TIMEOUT, job.snapshot.read(work))
                    .await
                    .map_err(|_| "a read makes no progress".to_owned())?
                    .map_err(|change| change.to_string())?
                    .map_err(|error| error.to_string())?;
                let bytes = entries.iter().map(|(_, key, value)| key.len() + value.len()).sum();
                acquire_bandwidth(&shard.ctx.resources, bytes).await;
                Ok((entries, next, bytes))
            };
            let (entries, next, bytes) = with_keepalives(chunks, read).await?.map_err(SnapshotError::Engine)?;
            from = next;
            let mut chunk = raft_serverpb::RaftSnapshotData::default();
            add(&shard.ctx.metrics.snapshot_read_bytes_total, bytes as u64);
            for (cf, key, value) in entries {
                sum.update(&key, &value);
                chunk.data.push(raft_serverpb::KeyValue { key: with_cf_prefix(cf.index(), &key), value });
            }
            if !chunk.data.is_empty() {
                let data = chunk.encode_to_vec().into();
                await_receiver(chunks.send(&raft_serverpb::SnapshotChunk { data, ..Default::default() })).await?;
            }
        }
        sums.push(sum.file(cf));
    }
    let meta = raft_serverpb::SnapshotMeta { cf_files: sums, ..Default::default() };
    let last = raft_serverpb::RaftSnapshotData { meta: Some(meta), ..Default::default() };
    let records = with_keepalives(chunks, range_deletes::of_region(&shard.ctx.engine, &region)).await?;
    let range_deletes = records.map_err(|error| SnapshotError::Engine(error.to_string()))?;
    // Read the GC horizon last, because a compaction filter may have dropped versions during the scan.
    let (gc_horizon, gc_horizon_parts) = gc_horizon(shard, &region);
    let destroyed_ranges = shard.ctx.resources.destroyed_ranges.for_snapshot(&region);
    let extra = SnapshotExtra { gc_horizon, gc_horizon_parts, destroyed_ranges, range_deletes };
    let data = [last.encode_to_vec(), extra.encode_to_vec()].concat().into();
    await_receiver(chunks.send(&raft_serverpb::SnapshotChunk { data, ..Default::default() })).await?;
    Ok(())
}

/// Awaits one step of the receiver.
async fn await_receiver<T>(step: impl Future<Output = Result<T, Status>>) -> Result<T, SnapshotError> {
    Ok(executor::timeout(RECEIVER_TIMEOUT, step).await.map_err(|_| SnapshotError::Stalled)??)
}

/// Awaits `work`, and sends empty chunks as keepalives meanwhile.
async fn with_keepalives<T>(
    chunks: &Outbound<raft_serverpb::SnapshotChunk>,
    work: impl Future<Output = T>,
) -> Result<T, SnapshotError> {
    let mut work = std::pin::pin!(work);
    loop {
        match executor::timeout(KEEPALIVE_INTERVAL, work.as_mut()).await {
            Ok(done) => return Ok(done),
            Err(_) => await_receiver(chunks.send(&raft_serverpb::SnapshotChunk::default())).await?,
        }
    }
}

fn header_message(job: &SendJob) -> raft_serverpb::RaftMessage {
    let region = &job.meta.region;
    // An estimate, for a receiver that is low on space. 0 means unknown.
    let file_size = job.meta.stats.measured_bytes.map_or(0, |_| job.meta.approximate_bytes.max(1));
    let data = raft_serverpb::RaftSnapshotData {
        region: Some((**region).clone()),
        file_size,
        version: 2,
        ..Default::default()
    };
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
        context: if job.is_optional { OPTIONAL_SNAPSHOT.into() } else { Default::default() },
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
