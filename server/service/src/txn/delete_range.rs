//! `KvDeleteRange`. It gets a timestamp above the commits that it removes, and below all later ones in its range.

use std::time::Duration;

use base::RegionId;
use bytes::Bytes;
use mvcc::Modify;
use mvcc::kinds::Kind;
use mvcc::txn::{TimeStamp, command};
use proto::kvrpcpb::{self as kv, Context};
use shard::locks::{remove_memory_locks, with_pessimistic_locks};
use shard::{ApiMode, InjectedBug, RegionError, WriteIntent, WriteOptions, WriteResponse};

use super::{check_length, check_txn_range};
use crate::TikvService;
use crate::raw::kinds::{detached, search_fenced};
use crate::raw::write::allow_on_full_disk;
use crate::raw::write::unsafe_retry_policy;
use crate::request::Request;
use crate::state::pd_clock::{PD_TIMEOUT, busy};
use crate::types::response::{CommandError, Outcome};

pub(crate) async fn kv_delete_range(
    request: &mut Request,
    message: kv::DeleteRangeRequest,
) -> Outcome<kv::DeleteRangeResponse> {
    let context = allow_on_full_disk(message.context.clone());
    check_txn_range(request, &context, &message.start_key, &message.end_key)?;
    check_length(request, &message.start_key)?;
    check_length(request, &message.end_key)?;
    let changes = command::delete_range(&message);
    let Some(Modify::DeleteRange { start, end, .. }) = changes.first().cloned() else {
        request.leader_snapshot(&context).await?;
        return Ok(kv::DeleteRangeResponse::default());
    };
    let retry = unsafe_retry_policy(request, &context, request.shard(&context)?.ctx.config.tick);
    let (options, service) =
        (WriteOptions { deadline: request.deadline, retry, ..Default::default() }, request.service.clone());
    let (region, range) = (RegionId(context.region_id), (start, end));
    let _permit = request.admit_write(WriteIntent::New)?;
    Box::pin(service.prepare_range_delete(region, &range)).await;
    let work = async move |inner: &mut Request| delete_txn_range(inner, context, range, changes, options).await;
    let result = detached(request, work).await;
    request.tracker.record_write(&result?);
    Ok(kv::DeleteRangeResponse::default())
}

/// Deletes the range, unless it has raw keys.
async fn delete_txn_range(
    request: &mut Request,
    context: Context,
    range: (Bytes, Bytes),
    changes: Vec<Modify>,
    options: WriteOptions,
) -> Outcome<WriteResponse> {
    let service = request.service.clone();
    let searched = match service.host.node.api {
        ApiMode::V1 => Some(search_fenced(request, &context, Kind::Raw, &service.raw_fences, range.clone()).await?),
        ApiMode::V1Ttl | ApiMode::V2 => None,
    };
    if let Some(key) = searched.as_ref().and_then(|searched| searched.found.as_ref()) {
        return Err(CommandError::Request(format!(
            "raw keys, such as {}, are stored among the keys of this range; delete its keys in transactions instead",
            shard::hex(key)
        )));
    }
    let term = searched.as_ref().map(|searched| searched.term);
    Ok(delete(&service, context, range, changes, WriteOptions { term, ..options }).await?)
}

async fn delete(
    service: &TikvService,
    context: Context,
    range: (Bytes, Bytes),
    changes: Vec<Modify>,
    options: WriteOptions,
) -> Result<WriteResponse, RegionError> {
    let region = RegionId(context.region_id);
    let shard = service.host.local(region)?;
    // Another leader or core would not respect the fence.
    let term = Some(options.term.unwrap_or(shard.check_accepts_write(&context)?));
    let is_fenced = !shard.ctx.config.is_injected(InjectedBug::RangeDeleteWithoutFence);
    let _fence = is_fenced.then(|| service.fences.close(range, service.concurrency.max_ts()));
    service.fences.drain(region).await?;
    let TimeStamp(range_delete_ts) = timestamp(service).await.inspect_err(|_| service.require_pd(region))?;
    // The in-memory pessimistic locks in the range are not in the engine, so they are removed after the write.
    let replaced = with_pessimistic_locks(&shard, region, |locks| locks.replaced_by(&changes));
    let done = shard.write_with(&context, changes, WriteOptions { term, range_delete_ts, ..options }).await?;
    remove_memory_locks(&shard, region, &replaced);
    shard.record_range_deletion(region);
    Ok(done)
}

/// Returns a timestamp of PD above those that this core has calculated for commits, and below its later ones.
///
/// A client may have raised `max_ts` further ahead of PD than a request can wait. Only a subscriber can have seen the
/// commits up there that the delete removes, so without one any fresh timestamp will do.
async fn timestamp(service: &TikvService) -> Result<TimeStamp, RegionError> {
    let (calculated, deadline) = (service.concurrency.max_ts().0 + 1, executor::now() + PD_TIMEOUT);
    loop {
        let left = deadline.since(executor::now());
        // PD's next timestamp may be that of a commit, as the successor of its start.
        let fresh = service.concurrency.clock.fetch_last_of(2, &service.host, left).await.map_err(busy)?;
        let lead = Duration::from_millis(TimeStamp(calculated).millis().saturating_sub(fresh.millis()));
        let has_subscriber = service.log_follower().is_some() || service.cdc.subscriptions.get() > 0;
        if fresh.0 > calculated || (lead > PD_TIMEOUT / 2 && !has_subscriber) {
            service.concurrency.update_max_ts(fresh);
            return Ok(fresh);
        }
        executor::sleep(lead.min(left)).await;
    }
}
