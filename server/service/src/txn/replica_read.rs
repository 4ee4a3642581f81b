//! Transactional reads at followers and learners.
//!
//! ```text
//!  follower or learner                   leader
//!  ── ReadIndex: ts, ranges ──────────▶  check the lease, raise max_ts, check memory locks
//!  ◀── index, or a blocking lock ──────
//!  apply up to the index, take a snapshot, read
//! ```
//!
//! All writes that the leader has acknowledged are at or below the read index. A later async commit or 1PC gets a
//! commit timestamp above the read. An earlier one holds memory locks until its entry is at or below the index.

use std::time::Duration;

use base::StoreId;
use bytes::Bytes;
use mvcc::txn::{MemoryLocks, ReadOptions, TimeStamp, TxnError, key};
use proto::kvrpcpb::{self as kv, Context};
use proto::metapb;
use proto::rpc::{CallContext, Status};
use proto::tikvpb::TikvClient;

use super::fault::has_bug;
use super::stale_read::admit_read;
use crate::request::Request;
use crate::state::pd_clock::SHORT_PD_TIMEOUT;
use crate::types::response::{CommandError, Outcome};
use shard::{InjectedBug, RegionError, RegionRead, Shard};

/// How long a read waits for the leader's response.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);
/// A read of more ranges has the leader check its whole region. It may then wait for a write to a key that it does not read.
const RANGES_MAX: usize = 8192;
/// The same for the bytes of the ranges, which share a connection with the heartbeats of all regions.
const RANGES_BYTES_MAX: usize = 1 << 20;

/// Returns the ranges in which the leader must look for memory locks.
pub(super) fn ranges_to_check(ranges: impl ExactSizeIterator<Item = kv::KeyRange>) -> Vec<kv::KeyRange> {
    if ranges.len() > RANGES_MAX { vec![kv::KeyRange::default()] } else { ranges.collect() }
}

/// Takes a snapshot for a replica read of `ranges`. Returns `None` if this peer is the leader.
pub(super) async fn replica_snapshot(
    request: &mut Request,
    context: &Context,
    options: &ReadOptions,
    ranges: Vec<kv::KeyRange>,
) -> Outcome<Option<RegionRead>> {
    let shard = request.shard(context)?;
    let Some(leader) = shard::read::remote_leader(&shard, context)? else { return Ok(None) };
    let is_injected = |fault| shard.ctx.config.is_injected(fault);
    let skips_read_index =
        is_injected(InjectedBug::ReplicaReadWithoutReadIndex) || is_injected(InjectedBug::TxnReadWithoutReadIndex);
    let index =
        if skips_read_index { 0 } else { request_read_index(&shard, leader, context, options.ts, ranges).await? };
    Ok(Some(shard::read::read_applied(&shard, context, index, options.ts).await?))
}

/// Serves `ReadIndex`: returns the index that a replica must apply before it reads, or a blocking memory lock.
pub(crate) async fn read_index(request: &mut Request, message: kv::ReadIndexRequest) -> Outcome<kv::ReadIndexResponse> {
    let context = message.context.unwrap_or_default();
    super::check_isolation(&context)?;
    // For backups. Other readers check their own node's role.
    if !TimeStamp(message.start_ts).is_max() {
        request.wait_until_readable(&context, TimeStamp(message.start_ts)).await?;
    }
    let options = ReadOptions::from_context(&context, message.start_ts);
    let service = request.service.clone();
    admit_read(request, &context, options.ts).await?;
    if context.request_source == proto::command::DIRECT_SOURCE {
        let reached = service.concurrency.clock.confirm(&service.host, options.ts, SHORT_PD_TIMEOUT).await;
        service.late_commits.record_copy(reached.unwrap_or_default().min(options.ts));
    }
    // A backup must lack the keys of every range delete below its timestamp.
    let is_read = |start: &[u8], end: &[u8]| {
        let mut ranges = message.ranges.iter().map(|range| clip_to_region(&Default::default(), range));
        ranges.any(|(lower, upper)| base::keys::overlaps(start, end, &lower, &upper))
    };
    service.fences.wait_for(is_read).await?;
    let (_, read) = request.leader_snapshot_at(&context, options.ts).await?;
    if !has_bug(request, &context, InjectedBug::ReadSkipsMaxTsUpdate) {
        service.concurrency.update_max_ts(options.ts);
    }
    let (ranges, region) = (message.ranges, read.region.clone());
    let count = ranges.len();
    let check = move |locks: &MemoryLocks| {
        let mut clipped = ranges.iter().map(|range| clip_to_region(&region, range));
        clipped.try_for_each(|(start, end)| locks.check_range(&start, &end, &options))
    };
    let checked = if request.are_many(count) {
        // The copy has the locks as of the read index.
        let locks = service.concurrency.with_locks(MemoryLocks::clone);
        request.for_keys(count, move || check(&locks)).await
    } else {
        service.concurrency.with_locks(check)
    };
    match checked {
        Ok(()) => Ok(kv::ReadIndexResponse { read_index: read.applied_index, ..Default::default() }),
        Err(TxnError::KeyIsLocked(info)) => Ok(kv::ReadIndexResponse { locked: Some(*info), ..Default::default() }),
        Err(error) => Err(error.into()),
    }
}

/// Encodes a range of user keys and clips it to the region. An empty bound means unbounded.
fn clip_to_region(region: &metapb::Region, range: &kv::KeyRange) -> (Bytes, Bytes) {
    let encoded = |bound: &Bytes| if bound.is_empty() { Bytes::new() } else { key::encode(bound) };
    let ends = [encoded(&range.end_key), region.end_key.clone()].into_iter().filter(|end| !end.is_empty());
    (encoded(&range.start_key).max(region.start_key.clone()), ends.min().unwrap_or_default())
}

/// Asks the leader which index a replica must apply for a read at `ts`. Afterwards, only transactions with locks in the
/// log up to that index can commit at or below `ts`.
pub(crate) async fn request_read_index(
    shard: &Shard,
    leader: metapb::Peer,
    context: &Context,
    ts: TimeStamp,
    ranges: Vec<kv::KeyRange>,
) -> Outcome<u64> {
    let bytes: usize = ranges.iter().map(|range| range.start_key.len() + range.end_key.len()).sum();
    let ranges = if bytes > RANGES_BYTES_MAX { vec![kv::KeyRange::default()] } else { ranges };
    // Under `RCCheckTS` even later locks conflict, so a check of the whole region might never pass.
    if context.isolation_level() == kv::IsolationLevel::RcCheckTs && ranges == [kv::KeyRange::default()] {
        return Err(RegionError::NotLeader { region: context.region_id.into(), leader: Some(leader) }.into());
    }
    let leader_context = Context { peer: Some(leader), replica_read: true, stale_read: false, ..context.clone() };
    let request = kv::ReadIndexRequest { context: Some(leader_context), start_ts: ts.0, ranges };
    let store = StoreId(leader.store_id);
    let no_leader = || RegionError::NotLeader { region: context.region_id.into(), leader: None };
    let call = async {
        let channel = shard.ctx.transport.channel(store).await;
        let channel = channel.ok_or_else(|| Status::unavailable("the store's address is unknown"))?;
        let deadline = Some(executor::now() + READ_INDEX_TIMEOUT);
        TikvClient::new(channel).read_index(CallContext { deadline, ..Default::default() }, &request).await
    };
    let response = match executor::timeout(READ_INDEX_TIMEOUT, call).await {
        Ok(Ok(response)) => response,
        Ok(Err(status)) => {
            tracing::debug!(%store, %status, "failed to get a read index from the leader");
            return Err(no_leader().into());
        }
        Err(_) => return Err(no_leader().into()),
    };
    if let Some(error) = response.region_error {
        // Relay only errors about the region. Errors about the leader's own store or peer do not apply to this peer.
        let is_about_region = error.not_leader.is_some()
            || error.epoch_not_match.is_some()
            || error.server_is_busy.is_some()
            || error.flashback_in_progress.is_some();
        return Err(if is_about_region { CommandError::Relayed(Box::new(error)) } else { no_leader().into() });
    }
    match response.locked {
        Some(info) => Err(TxnError::KeyIsLocked(Box::new(info)).into()),
        None => Ok(response.read_index),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_encoded_and_clipped_to_the_region() {
        let range =
            |start: &'static str, end: &'static str| kv::KeyRange { start_key: start.into(), end_key: end.into() };
        let (b, d) = (key::encode(b"b"), key::encode(b"d"));
        let region = metapb::Region { start_key: b.clone(), end_key: d.clone(), ..Default::default() };
        assert_eq!(clip_to_region(&region, &range("", "")), (b.clone(), d.clone()));
        assert_eq!(clip_to_region(&region, &range("a", "c")), (b, key::encode(b"c")));
        assert_eq!(clip_to_region(&region, &range("c", "e")), (key::encode(b"c"), d));
        assert_eq!(clip_to_region(&metapb::Region::default(), &range("c", "")), (key::encode(b"c"), Bytes::new()));
    }

    #[test]
    fn very_many_ranges_become_one_without_bounds() {
        let range = kv::KeyRange { start_key: "a".into(), end_key: "b".into() };
        let checked = |count| ranges_to_check(std::iter::repeat_n(range.clone(), count));
        assert_eq!(checked(RANGES_MAX).len(), RANGES_MAX);
        assert_eq!(checked(RANGES_MAX + 1), [kv::KeyRange::default()]);
    }
}
