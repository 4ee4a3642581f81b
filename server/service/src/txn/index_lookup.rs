//! Reads the rows of an index lookup from the regions that this node leads.
//!
//! Each region gets a batch get, on its own core and with all checks of one. A row that is not returned, for whatever
//! reason, is left to TiDB, which knows how to resolve locks and to find leaders.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use base::RegionId;
use bytes::Bytes;
use coprocessor::FoundRow;
use futures_util::StreamExt as _;
use mvcc::txn::{TimeStamp, key};
use proto::kvrpcpb::{self as kv, Context};
use proto::rpc;

use super::read::batch_get_up_to;
use crate::request::{CANCELLATION_POLL, Request};
use crate::types::command;
use crate::types::response::Outcome;

/// The most regions that one lookup reads at a time.
const REGIONS_AT_ONCE: usize = 8;

/// A region reads no further row once it has this many bytes, and a round then asks no further region.
const ROUND_BYTES: usize = 2 << 20;

/// Returns the row of each user key at `ts`, as far as this node can read it.
pub(super) async fn look_up(
    request: &mut Request,
    context: &Context,
    (version, need_commit_ts): (u64, bool),
    keys: &[Bytes],
) -> Outcome<Vec<Option<FoundRow>>> {
    let (service, deadline, origin) = (request.service.clone(), request.deadline_of(context), request.origin.nested());
    let regions = service.host.node.resources.region_directory.find_all(keys.iter().map(|key| key::encode(key)));
    let mut groups = BTreeMap::<RegionId, Vec<usize>>::new();
    for (position, region) in regions.into_iter().enumerate() {
        if let Some(region) = region {
            groups.entry(region).or_default().push(position);
        }
    }
    let received = Cell::new(0);
    let read = async |(region, positions): (RegionId, Vec<usize>)| {
        let context = Some(Context { region_id: region.0, peer: None, term: 0, ..context.clone() });
        let keys = positions.iter().map(|position| keys[*position].clone()).collect();
        let encoded = rpc::encode(&kv::BatchGetRequest { context, keys, version, need_commit_ts });
        let response = service.call(command::LOOK_UP_ROWS, encoded, executor::now(), deadline, origin).await;
        // A copy, because the response quota expects a response to be freed without waiting for that quota.
        let response = response.map(|response| Bytes::copy_from_slice(&response)).unwrap_or_default();
        received.update(|bytes| bytes + response.len());
        (region, positions, rpc::decode::<kv::BatchGetResponse>(response).unwrap_or_default())
    };
    let groups = groups.into_iter().take_while(|_| received.get() < ROUND_BYTES);
    let mut reads = futures_util::stream::iter(groups).map(&read).buffer_unordered(REGIONS_AT_ONCE);
    let mut rows = vec![None; keys.len()];
    loop {
        request.check_deadline()?;
        let Ok(next) = executor::timeout(CANCELLATION_POLL, reads.next()).await else { continue };
        let Some((region, positions, response)) = next else { return Ok(rows) };
        let is_remote = service.host.route(region) != service.host.core;
        add_work_of(request, response.exec_details_v2.unwrap_or_default(), is_remote);
        // The pairs have the order of the keys.
        let mut pairs = response.pairs.into_iter().filter(|pair| pair.error.is_none()).peekable();
        for position in positions {
            let pair = pairs.next_if(|pair| pair.key == keys[position]);
            rows[position] = pair.map(|pair| FoundRow { value: pair.value, commit_ts: TimeStamp(pair.commit_ts) });
        }
    }
}

/// Counts the work of a read as this request's, so that TiDB shows it and charges it to the resource group.
fn add_work_of(request: &mut Request, details: kv::ExecDetailsV2, is_remote: bool) {
    let (scan, time) = (details.scan_detail_v2.unwrap_or_default(), details.time_detail_v2.unwrap_or_default());
    request.tracker.keys += scan.processed_versions;
    request.tracker.bytes += scan.processed_versions_size;
    request.tracker.entries_visited += scan.total_versions;
    request.tracker.cache_misses += scan.rocksdb_block_read_count;
    // The time of a read on this core is part of the request's own.
    if is_remote {
        request.tracker.offloaded += Duration::from_nanos(time.process_wall_time_ns);
    }
}

/// Serves [`command::LOOK_UP_ROWS`]: a batch get at the region's current epoch. A follower finds nothing, and stays
/// hibernated.
pub(crate) async fn look_up_rows(
    request: &mut Request,
    mut message: kv::BatchGetRequest,
) -> Outcome<kv::BatchGetResponse> {
    let context = message.context.get_or_insert_default();
    context.region_epoch = request.shard(context)?.epoch_as_leader(RegionId(context.region_id));
    if context.region_epoch.is_none() {
        return Ok(kv::BatchGetResponse::default());
    }
    request.is_nested = true;
    batch_get_up_to(request, message, ROUND_BYTES).await
}
