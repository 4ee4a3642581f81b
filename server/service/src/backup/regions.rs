//! Finds the regions that a request covers on this node, and takes their snapshots.

use std::rc::Rc;

use base::{CoreId, RegionId, first_key_from};
use bytes::Bytes;
use mvcc::backup::Selection;
use mvcc::raw::RawMode;
use mvcc::txn::TimeStamp;
use proto::kvrpcpb::{self as kv, Context, KeyRange};
use proto::{metapb, rpc};
use shard::import::{leader_read, on_shard};
use shard::read::{read_applied, remote_leader, replica_read};
use shard::{CoreHost, RangePlan, RegionError, RegionRead, Shard};

use super::error::BackupError;
use super::job::Job;
use crate::TikvService;
use crate::txn::request_read_index;
use crate::types::command;

/// Regions that a core lists before it yields.
const REGIONS_PER_SLICE: usize = 256;

/// A range of user keys within one region.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Part {
    pub(super) region: RegionId,
    pub(super) range: KeyRange,
}

/// Returns the regions that this node can serve for `job`, in key order: its leaders, or all peers for a replica read.
pub(super) async fn list(host: &CoreHost, job: &Job) -> Result<Vec<Part>, RegionError> {
    let (format, is_replica_read) = (job.selection.key_format(), job.context.replica_read);
    let list_core = async move |host: Rc<CoreHost>| {
        let mut parts = Vec::new();
        for shard in host.shards() {
            for ids in shard.region_ids().chunks(REGIONS_PER_SLICE) {
                let served = ids.iter().filter(|id| is_replica_read || shard.is_leader(**id));
                let part =
                    |id: &RegionId| Some(Part { region: *id, range: user_range(&*shard.region_by_id(*id)?, format)? });
                parts.extend(served.filter_map(part));
                executor::yield_now().await;
            }
        }
        parts
    };
    let mut parts = Vec::new();
    for core in 0..host.node.mailboxes.len() {
        parts.extend(host.run_on(CoreId(core as u16), list_core).await.ok_or(RegionError::Closing)?);
    }
    parts.sort_by(|a, b| a.range.start_key.cmp(&b.range.start_key));
    // A region that migrates is on two shards.
    parts.dedup();
    Ok(parts)
}

/// Returns the overlaps of `ranges` with `regions`, which must be in key order.
pub(super) fn parts<'a>(regions: &'a [Part], ranges: &'a [KeyRange]) -> impl Iterator<Item = Part> + 'a {
    ranges.iter().flat_map(move |range| {
        let first = regions.partition_point(|part| part.range.start_key <= range.start_key).saturating_sub(1);
        let starts_before_end = |part: &&Part| range.end_key.is_empty() || part.range.start_key < range.end_key;
        let candidates = regions[first..].iter().take_while(starts_before_end);
        candidates.filter_map(|part| Some(Part { region: part.region, range: overlap(&part.range, range)? }))
    })
}

/// Takes the snapshot for `part`. Also returns how much of its range the region still has, or `None` if it has nothing.
///
/// After a transactional snapshot, only transactions whose locks it contains can commit at or below the backup's
/// timestamp.
pub(super) async fn snapshot(
    service: &Rc<TikvService>,
    job: &Job,
    Part { region: id, range }: &Part,
) -> Result<Option<(RangePlan, RegionRead, KeyRange)>, BackupError> {
    let (host, id, requested) = (&service.host, *id, job.context.clone());
    let locate = async move |shard: Rc<Shard>| {
        let found = shard.context_of(id).zip(shard.region_by_id(id));
        let ((Context { region_id, region_epoch, peer, .. }, _), region) =
            found.ok_or(RegionError::RegionNotFound(id))?;
        let context = Context { region_id, region_epoch, peer, ..requested };
        let leader = if context.replica_read { remote_leader(&shard, &context)? } else { None };
        Ok((RangePlan::for_backup(&shard, id)?, context, region, leader))
    };
    let (plan, context, region, leader) = on_shard(host, id, RegionError::Closing, locate).await?;
    let current = user_range(&region, job.selection.key_format());
    let Some(range) = current.and_then(|current| overlap(&current, range)) else { return Ok(None) };
    let read = match job.selection {
        Selection::Raw(_) if context.replica_read => {
            on_shard(host, id, RegionError::Closing, async move |shard| replica_read(&shard, &context).await).await?
        }
        Selection::Raw(_) => leader_read(host, context).await?,
        Selection::Txn(txn) => {
            let index = read_index(service, leader, context.clone(), txn.end_ts, range.clone()).await?;
            let read = async move |shard: Rc<Shard>| read_applied(&shard, &context, index, txn.end_ts).await;
            on_shard(host, id, RegionError::Closing, read).await?
        }
    };
    Ok(Some((plan, read, range)))
}

/// Has the leader raise its `max_ts` and check its memory locks. Returns the index that the snapshot must contain.
/// `leader` is `None` if it is on this node.
async fn read_index(
    service: &Rc<TikvService>,
    leader: Option<metapb::Peer>,
    context: Context,
    ts: TimeStamp,
    range: KeyRange,
) -> Result<u64, BackupError> {
    let (id, ranges) = (RegionId(context.region_id), vec![range]);
    if let Some(leader) = leader {
        let ask = async move |shard: Rc<Shard>| Ok(request_read_index(&shard, leader, &context, ts, ranges).await);
        return Ok(on_shard(&service.host, id, RegionError::Closing, ask).await??);
    }
    let context = Context { request_source: proto::command::DIRECT_SOURCE.into(), ..context };
    let request = rpc::encode(&kv::ReadIndexRequest { context: Some(context), start_ts: ts.0, ranges });
    let call = service.call(command::READ_INDEX, request, executor::now(), None, shard::Origin::default());
    let response = call.await.and_then(rpc::decode);
    // A call fails only if the region's core has stopped.
    match response.map_err(|_| RegionError::Closing)? {
        kv::ReadIndexResponse { region_error: Some(error), .. } => Err(BackupError::Region(Box::new(error))),
        kv::ReadIndexResponse { locked: Some(lock), .. } => Err(BackupError::Locked(vec![lock])),
        kv::ReadIndexResponse { read_index, .. } => Ok(read_index),
    }
}

/// Returns the user keys that `region` stores in `format`, or `None` if no key falls into it.
fn user_range(region: &metapb::Region, format: RawMode) -> Option<KeyRange> {
    let user_key = |bound: &Bytes| if format == RawMode::V2 { first_key_from(bound).into() } else { bound.clone() };
    let (start_key, end_key) = (user_key(&region.start_key), user_key(&region.end_key));
    (region.end_key.is_empty() || start_key < end_key).then_some(KeyRange { start_key, end_key })
}

fn overlap(a: &KeyRange, b: &KeyRange) -> Option<KeyRange> {
    let [a, b] = [a, b].map(|range| base::KeyRange { start: range.start_key.clone(), end: range.end_key.clone() });
    a.intersect(&b).map(|both| KeyRange { start_key: both.start, end_key: both.end })
}

#[cfg(test)]
mod tests {
    use mvcc::txn::key::encode;

    use super::*;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange { start_key: start.into(), end_key: end.into() }
    }

    #[test]
    fn ranges_are_clipped_to_the_local_regions() {
        let part = |id, start, end| Part { region: RegionId(id), range: range(start, end) };
        let regions = [part(1, "", "c"), part(2, "c", "f"), part(3, "m", "")];
        for (ranges, expected) in [
            (vec![range("", "")], regions.to_vec()),
            (vec![range("c", "f")], vec![part(2, "c", "f")]),
            (vec![range("f", "m"), range("d", "d")], vec![]),
            (vec![range("x", ""), range("a", "d")], vec![part(3, "x", ""), part(1, "a", "c"), part(2, "c", "d")]),
        ] {
            assert_eq!(parts(&regions, &ranges).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn region_bounds_become_user_keys() {
        let region = |start_key, end_key| metapb::Region { start_key, end_key, ..Default::default() };
        for (region, format, expected) in [
            (region(encode(b"a"), Bytes::new()), RawMode::V2, Some(range("a", ""))),
            (region("a".into(), "b\0".into()), RawMode::V1, Some(range("a", "b\0"))),
            (region("a".into(), "b\0".into()), RawMode::V2, Some(range("a", "b"))),
            (region("a".into(), "a\0".into()), RawMode::V2, None),
            (region(Bytes::new(), "\0".into()), RawMode::V2, None),
        ] {
            assert_eq!(user_range(&region, format), expected);
        }
    }
}
