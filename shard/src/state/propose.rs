//! The way of a write into the inbox: flow control, the checks of its peer, and encoding.

use base::{Instant, RegionId};
use executor::Class;
use mvcc::Modify;
use proto::kvrpcpb;
use raftstore::command;

use crate::peer::{PeerState, Retry, check_store, header};
use crate::state::shard::Shard;
use crate::state::write::{
    EncodedEntry, HEADER_BYTES_MAX, OP_OVERHEAD_BYTES, PendingWrite, WriteReceiver, encode_entries, split_into_entries,
};
use crate::types::{Origin, RegionError};

/// How to propose a write.
#[derive(Clone, Copy, Debug)]
pub struct WriteOptions {
    /// The write fails unless this peer is still the leader of this term. Data read in that term can then have changed
    /// only by this peer's own writes.
    pub term: Option<u64>,
    /// The request has already counted as a read in the load statistics.
    pub has_read: bool,
    /// See [`Shard::check_no_flashback_since`].
    pub last_flashback_ts: Option<u64>,
    /// The changes form one entry even if they exceed `entry_cut_bytes`.
    pub atomic: bool,
    /// When to stop waiting for flow control.
    pub deadline: Option<Instant>,
    /// Whether the client may repeat the write.
    pub retry: Retry,
    /// The timestamp of a range delete, or 0. The caller orders the range's other writes by it.
    pub range_delete_ts: u64,
    /// Whether that deletes nothing, and only leaves the record of an import.
    pub announces_import: bool,
    /// The further client requests that share this write.
    pub grouped: u32,
    /// The client, whose bulk writes take turns with those of others.
    pub origin: Origin,
}

impl Default for WriteOptions {
    fn default() -> WriteOptions {
        WriteOptions {
            term: None,
            has_read: false,
            last_flashback_ts: None,
            atomic: true,
            deadline: None,
            retry: Retry::Safe,
            range_delete_ts: 0,
            announces_import: false,
            grouped: 0,
            origin: Origin::default(),
        }
    }
}

fn entry_bytes(changes: &[Modify]) -> usize {
    changes.iter().map(|change| change.data_bytes() + OP_OVERHEAD_BYTES).sum()
}

/// Returns whether later writes may overtake `changes`, which then wait for small ones or are encoded in the blocking pool.
pub fn is_large_write(shard: &Shard, changes: &[Modify]) -> bool {
    let limit = shard.ctx.config.shared_entry_bytes();
    changes.len() * OP_OVERHEAD_BYTES > limit || entry_bytes(changes) > limit
}

/// Like [`write_with`](Shard::write_with), but returns as soon as the changes are proposed.
///
/// # Errors
/// Those of [`write_with`](Shard::write_with). Nothing is proposed on error.
pub async fn start_write(
    shard: &Shard,
    context: &kvrpcpb::Context,
    changes: Vec<Modify>,
    options: WriteOptions,
) -> Result<PendingWrite, RegionError> {
    let data_bytes = || changes.iter().map(Modify::data_bytes).sum();
    shard.flow.throttle(&shard.ctx, RegionId(context.region_id), data_bytes, options.deadline).await?;
    if options.range_delete_ts == 0 && is_large_write(shard, &changes) {
        return Box::pin(start_large_write(shard, context, changes, options)).await;
    }
    shard.bulk_lane.note_small_write();
    encode_on_core(shard, context, changes, options).await
}

async fn start_large_write(
    shard: &Shard,
    context: &kvrpcpb::Context,
    changes: Vec<Modify>,
    options: WriteOptions,
) -> Result<PendingWrite, RegionError> {
    let (config, bytes) = (&shard.ctx.config, entry_bytes(&changes));
    let on_core_max = config.entry_cut_bytes * 2;
    // A group of small writes is no bulk write.
    let is_bulk = bytes / (options.grouped as usize + 1) > config.shared_entry_bytes();
    let mut place = None;
    if !is_bulk {
        shard.bulk_lane.note_small_write();
    } else if shard.bulk_lane.is_in_use() {
        let (limit, error) = match options.deadline.map(|deadline| deadline.since(executor::now())) {
            Some(left) if left < config.busy_timeout => (left, RegionError::DeadlineExceeded),
            _ => {
                (config.busy_timeout, RegionError::ServerIsBusy { reason: "raftstore is busy".into(), backoff_ms: 100 })
            }
        };
        let turn = shard.bulk_lane.enter(options.origin, on_core_max);
        place = Some(executor::timeout(limit, turn).await.map_err(|_| error)?);
    }
    let pending = if bytes > on_core_max {
        encode_in_pool(shard, context, changes, options).await?
    } else {
        encode_on_core(shard, context, changes, options).await?
    };
    if let Some(place) = place {
        shard.bulk_lane.leave(place, bytes);
    }
    Ok(pending)
}

async fn encode_on_core(
    shard: &Shard,
    context: &kvrpcpb::Context,
    changes: Vec<Modify>,
    options: WriteOptions,
) -> Result<PendingWrite, RegionError> {
    let mut entries = split_into_entries(&shard.ctx.config, RegionId(context.region_id), changes, options.atomic)?;
    if let Some(ops) = entries.last_mut().filter(|_| options.range_delete_ts != 0) {
        set_range_delete_ts(ops, options);
    }
    shard.wait_for_capacity(options.deadline).await?;
    PendingWrite::of(entries.iter().map(|ops| {
        propose_write(shard, context, ops, options, |peer| Ok(EncodedEntry::new(&peer.meta, &header(peer), ops)))
    }))
}

/// Gives each deleted range one record, by the operations of the last CF.
fn set_range_delete_ts(ops: &mut [command::WriteOp], options: WriteOptions) {
    let Some(&command::WriteOp::DeleteRange { cf: last, .. }) = ops.last() else { return };
    for op in ops {
        if let command::WriteOp::DeleteRange { cf, ts, notify_only, .. } = op
            && *cf == last
        {
            (*ts, *notify_only) = (options.range_delete_ts, options.announces_import);
        }
    }
}

/// Encodes a write in the blocking pool, and proposes it unless the peer's term or epoch has changed meanwhile.
async fn encode_in_pool(
    shard: &Shard,
    context: &kvrpcpb::Context,
    changes: Vec<Modify>,
    options: WriteOptions,
) -> Result<PendingWrite, RegionError> {
    let WriteOptions { atomic, deadline, .. } = options;
    let (region, config) = (RegionId(context.region_id), shard.ctx.config.clone());
    // Waiting writes should not hold a second copy of their data.
    shard.wait_for_capacity(deadline).await?;
    shard.check_accepts_write(context)?;
    let (meta, encoded_for) = shard.peers.find(region).map(|peer| (peer.meta.clone(), header(&peer)))?;
    let encode = move || {
        split_into_entries(&config, region, changes, atomic)
            .map(|entries| (encode_entries(&meta, &encoded_for, entries), encoded_for))
    };
    let (entries, encoded_for) = executor::blocking(Class::Foreground, encode).await?;
    shard.wait_for_capacity(deadline).await?;
    PendingWrite::of(entries.into_iter().map(|(entry, sample)| {
        let if_current =
            |peer: &PeerState| (header(peer) == encoded_for).then_some(entry).ok_or(RegionError::StaleCommand);
        propose_write(shard, context, &sample, options, if_current)
    }))
}

/// Returns whether `changes` can be written atomically.
pub fn fits_one_entry(shard: &Shard, changes: &[Modify]) -> bool {
    let limit = (shard.ctx.config.entry_max_bytes as usize).saturating_sub(HEADER_BYTES_MAX);
    changes.len() * OP_OVERHEAD_BYTES <= limit && entry_bytes(changes) <= limit
}

/// Checks the peer, and queues the entry that `encode` returns for it. `ops` count as its load.
fn propose_write(
    shard: &Shard,
    context: &kvrpcpb::Context,
    ops: &[command::WriteOp],
    WriteOptions { term, has_read, last_flashback_ts, retry, grouped, .. }: WriteOptions,
    encode: impl FnOnce(&PeerState) -> Result<EncodedEntry, RegionError>,
) -> Result<WriteReceiver, RegionError> {
    check_store(shard.ctx.store, context)?;
    let region = RegionId(context.region_id);
    let EncodedEntry { proposal: data, valid_at_version } = {
        let peer = &*shard.peers.find(region)?;
        shard.check_write(term, peer, context)?;
        last_flashback_ts.map_or(Ok(()), |seen| shard.check_no_flashback_since(region, seen))?;
        if peer.activity.load.count_write(has_read) {
            shard.load.sample_write(region, shard.ctx.settings().load_split.sample_num, ops);
        }
        encode(peer)?
    };
    if data.len() as u64 > shard.ctx.config.entry_max_bytes {
        return Err(RegionError::EntryTooLarge { region, entry_bytes: data.len() as u64 });
    }
    Ok(shard.enqueue(region, data, (retry, grouped), valid_at_version))
}
