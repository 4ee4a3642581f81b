//! Raw writes: puts, deletes and compare-and-swap. None of them is safe to retry once it may have been applied.

use std::time::Duration;

use bytes::Bytes;
use executor::Class;
use mvcc::Modify;
use mvcc::raw::{RawMode, RawRange, RawReader};
use proto::kvrpcpb::{self as kv, Context};

use super::kinds::{check_beside_transactions, delete_raw_range, detached, may_meet_transactions};
use super::order::Stamp;
use super::order::{check_unversioned_write, keep_turn, stamp_in_order, take_stamp};
use super::read::value_bytes;
use super::{check_keys, check_range, check_raw_request, raw_mode};
use crate::request::Request;
use crate::types::response::{CommandError, Outcome};
use shard::{InjectedBug, LatchSet, RegionError, Retry, WriteIntent, WriteOptions};

/// How long a write without a deadline waits for its result after the leader is lost.
const UNDETERMINED_WAIT_MAX: Duration = Duration::from_secs(60);

/// Like [`check_raw_request`], and also checks the key lengths.
pub(crate) fn check_raw_write<'a>(
    request: &Request,
    context: &Context,
    cf: &str,
    keys: impl IntoIterator<Item = &'a Bytes> + Clone,
) -> Outcome<RawReader> {
    let reader = check_raw_request(request, context, cf, keys.clone())?;
    keys.into_iter().try_for_each(|key| request.check_key_size(key.len()))?;
    Ok(reader)
}

/// Converts a TTL in seconds to an expiry time. 0 means no expiry.
pub(crate) fn expiry_from_ttl(request: &Request, reader: RawReader, ttl: u64) -> Outcome<u64> {
    match ttl {
        0 => Ok(0),
        _ if !reader.mode.has_ttl() => {
            Err(CommandError::Request("ttl is not enabled, but get put request with ttl".into()))
        }
        // TiKV's clients expect this one to be over after 1.1 s, which whole seconds allow only if it may end early.
        1 => Ok(crate::request::ttl_time(&request.service.host)?.ttl_start()),
        ttl => Ok(crate::request::ttl_time(&request.service.host)?.ttl_start().saturating_add(ttl)),
    }
}

/// Writes `changes` under the conditions in `options`. Keeps the turn of `stamp` until they are proposed.
pub(crate) async fn write_with(
    request: &mut Request,
    context: &Context,
    changes: Vec<Modify>,
    options: WriteOptions,
    stamp: Stamp,
) -> Outcome<()> {
    let _pass = (raw_mode(request) == RawMode::V1).then(|| request.service.raw_fences.pass(context.region_id.into()));
    if raw_mode(request) == RawMode::V1 && may_meet_transactions(request, &changes) {
        Box::pin(check_beside_transactions(request, context, &changes)).await?;
    }
    let shard = request.shard(context)?;
    let is_retried = shard.ctx.config.is_injected(InjectedBug::UndecidedWriteRetried);
    let retry = if is_retried { Retry::Safe } else { unsafe_retry_policy(request, context, shard.ctx.config.tick) };
    // A leader change between the entries of one write would leave it half applied.
    let atomic = shard::fits_one_entry(&shard, &changes);
    let options = WriteOptions { atomic, deadline: request.deadline, retry, origin: request.origin, ..options };
    let written = request.account.measure_write(&changes);
    let writing = shard::start_write(&shard, context, changes, options).await?;
    request.account.charge_write(written);
    match stamp.finish(writing).await {
        Ok(done) => request.tracker.record_write(&done),
        Err(RegionError::Undetermined) if is_retried => return Err(RegionError::StaleCommand.into()),
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Returns how long a write that is unsafe to retry waits for its outcome after this peer loses the leadership. A
/// client retries when its deadline passes, so the wait must end before that: by a tenth of the allowed time, and
/// by at least two Raft ticks.
pub(crate) fn unsafe_retry_policy(request: &Request, context: &Context, tick: Duration) -> Retry {
    let arrived = request.tracker.arrived;
    let allowed = request.deadline_of(context).map_or(UNDETERMINED_WAIT_MAX, |deadline| deadline.since(arrived));
    Retry::Unsafe { until: arrived + allowed.saturating_sub((allowed / 10).max(tick * 2)) }
}

pub(super) async fn put(request: &mut Request, message: kv::RawPutRequest) -> Outcome<kv::RawPutResponse> {
    let context = message.context.unwrap_or_default();
    let reader = check_raw_write(request, &context, &message.cf, [&message.key])?;
    let expires = expiry_from_ttl(request, reader, message.ttl)?;
    let latched = message.for_cas.then(|| LatchSet::of([&message.key]));
    let change = move |ts| vec![put_change(reader, &message.key, &message.value, expires, ts)];
    write_changes(request, context, reader, 1, latched, change).await?;
    Ok(kv::RawPutResponse::default())
}

pub(super) async fn batch_put(
    request: &mut Request,
    message: kv::RawBatchPutRequest,
) -> Outcome<kv::RawBatchPutResponse> {
    let context = message.context.unwrap_or_default();
    #[allow(deprecated, reason = "old clients send one TTL in its own field")]
    let ttls = if message.ttls.is_empty() && message.ttl != 0 { vec![message.ttl] } else { message.ttls };
    let pairs = request.pool_dropped(message.pairs);
    let (count, reader) = (pairs.len(), check_raw_request(request, &context, &message.cf, [])?);
    let check = |pairs: &[kv::KvPair]| {
        check_raw_write(request, &context, &message.cf, pairs.iter().map(|pair| &pair.key)).map(drop)
    };
    request.in_slices(&pairs, check).await?;
    if count > 0 && ttls.len() > 1 && ttls.len() != count {
        return Err(CommandError::Request("The length of ttls does not equal to the length of pairs".into()));
    }
    let expires = ttls.into_iter().take(count).map(|ttl| expiry_from_ttl(request, reader, ttl));
    let expires = expires.collect::<Outcome<Vec<u64>>>()?;
    let (latched, pairs) = match message.for_cas {
        true => request.for_keys(count, move || (Some(LatchSet::of(pairs.iter().map(|pair| &pair.key))), pairs)).await,
        false => (None, pairs),
    };
    let changes = move |ts| {
        let put = |(pair, expires): (&kv::KvPair, &u64)| put_change(reader, &pair.key, &pair.value, *expires, ts);
        // One TTL applies to all pairs.
        pairs.iter().zip(expires.iter().cycle().chain(std::iter::repeat(&0))).map(put).collect()
    };
    write_changes(request, context, reader, count, latched, changes).await?;
    Ok(kv::RawBatchPutResponse::default())
}

pub(super) async fn delete(request: &mut Request, message: kv::RawDeleteRequest) -> Outcome<kv::RawDeleteResponse> {
    let context = allow_on_full_disk(message.context);
    let reader = check_raw_write(request, &context, &message.cf, [&message.key])?;
    let key = message.key.clone();
    let change = move |ts| vec![delete_change(reader, &key, ts)];
    write_changes(request, context, reader, 1, message.for_cas.then(|| LatchSet::of([message.key])), change).await?;
    Ok(kv::RawDeleteResponse::default())
}

pub(super) async fn batch_delete(
    request: &mut Request,
    message: kv::RawBatchDeleteRequest,
) -> Outcome<kv::RawBatchDeleteResponse> {
    let context = allow_on_full_disk(message.context);
    let keys = request.pool_dropped(message.keys);
    let (count, reader) = (keys.len(), check_raw_request(request, &context, &message.cf, [])?);
    request.in_slices(&keys, |keys| check_raw_write(request, &context, &message.cf, keys).map(drop)).await?;
    let (latched, keys) = match message.for_cas {
        true => request.for_keys(count, move || (Some(LatchSet::of(&*keys)), keys)).await,
        false => (None, keys),
    };
    let changes = move |ts| keys.iter().map(|key| delete_change(reader, key, ts)).collect();
    write_changes(request, context, reader, count, latched, changes).await?;
    Ok(kv::RawBatchDeleteResponse::default())
}

/// Writes the `count` results of `changes(ts)`. Holds `latched` to serialize with compare-and-swap.
///
/// The timestamp is taken under the latches. With an earlier one, this write would be an older version than a
/// compare-and-swap that it waited for, and reads would not see it.
async fn write_changes(
    request: &mut Request,
    context: Context,
    reader: RawReader,
    count: usize,
    latched: Option<LatchSet>,
    changes: impl FnOnce(u64) -> Vec<Modify> + Send + 'static,
) -> Outcome<()> {
    if count == 0 {
        // There is nothing to replicate, but the region is still checked.
        request.leader_snapshot(&context).await?;
        return Ok(());
    }
    let Some(latches) = latched else {
        return stamp_and_write(request, &context, reader, count, changes).await;
    };
    let (mut inner, account) = (request.fork(), request.account.clone());
    inner.body_bytes = request.body_bytes;
    // Run in a separate task, so that a client disconnect cannot release the latches before the write completes.
    let (result, tracker) = executor::spawn_local(Class::Foreground, async move {
        let write = async {
            let latches = inner.latch(&context, latches).await?;
            let written = stamp_and_write(&mut inner, &context, reader, count, changes).await;
            latches.release().await;
            written
        };
        let result = account.time(std::pin::pin!(write)).await;
        (result, inner.tracker)
    })
    .await;
    request.tracker = tracker;
    result
}

async fn stamp_and_write(
    request: &mut Request,
    context: &Context,
    reader: RawReader,
    count: usize,
    changes: impl FnOnce(u64) -> Vec<Modify> + Send + 'static,
) -> Outcome<()> {
    let mut stamp = take_stamp(request, context, reader).await?;
    let ts = stamp.ts;
    if count > 1 && request.are_large(count) {
        keep_turn(request, context, &mut stamp).await?;
    }
    let mut changes = request.for_pairs(count, move || changes(ts)).await;
    if ts != 0 && count > 1 && !shard::fits_one_entry(&*request.shard(context)?, &changes) {
        // Feeds and logs could not order two values of one version in different entries.
        keep_turn(request, context, &mut stamp).await?;
        changes = Box::pin(executor::blocking(Class::Foreground, move || cdc::last_puts(changes))).await;
    }
    let is_large_batch = count > 1 && shard::is_large_write(&*request.shard(context)?, &changes);
    if is_large_batch {
        keep_turn(request, context, &mut stamp).await?;
    } else {
        stamp = stamp.without_turn();
    }
    write_with(request, context, changes, stamp.options(), stamp).await
}

pub(super) async fn delete_range(
    request: &mut Request,
    message: kv::RawDeleteRangeRequest,
) -> Outcome<kv::RawDeleteRangeResponse> {
    let context = allow_on_full_disk(message.context);
    let reader = check_raw_request(request, &context, &message.cf, [])?;
    check_range(request, &message.start_key, &message.end_key)?;
    [&message.start_key, &message.end_key].into_iter().try_for_each(|key| request.check_key_size(key.len()))?;
    if !message.end_key.is_empty() && message.start_key >= message.end_key {
        request.leader_snapshot(&context).await?;
        return Ok(kv::RawDeleteRangeResponse::default());
    }
    let start = Bytes::from(reader.mode.prefix(&message.start_key));
    let end = if message.end_key.is_empty() { Bytes::new() } else { reader.mode.prefix(&message.end_key).into() };
    if reader.mode == RawMode::V1 {
        check_unversioned_write(request, &context)?;
        let delete =
            async move |inner: &mut Request| delete_raw_range(inner, &context, reader, RawRange { start, end }).await;
        return detached(request, delete).await.map(|()| kv::RawDeleteRangeResponse::default());
    }
    let (service, range) = (request.service.clone(), (start.clone(), end.clone()));
    let changes = vec![Modify::DeleteRange { cf: reader.cf, start, end }];
    if reader.mode != RawMode::V2 {
        check_unversioned_write(request, &context)?;
        Box::pin(write_with(request, &context, changes, WriteOptions::default(), Stamp::default())).await?;
        return Ok(kv::RawDeleteRangeResponse::default());
    }
    Box::pin(service.prepare_range_delete(context.region_id.into(), &range)).await;
    let delete = Box::pin(async {
        let stamp = stamp_in_order(request, &context, reader).await?;
        write_with(request, &context, changes, WriteOptions { range_delete_ts: stamp.ts, ..stamp.options() }, stamp)
            .await
    });
    delete.await.map(|()| kv::RawDeleteRangeResponse::default())
}

pub(super) async fn compare_and_swap(request: &mut Request, message: kv::RawCasRequest) -> Outcome<kv::RawCasResponse> {
    let context = message.context.clone().unwrap_or_default();
    let context = if message.delete { allow_on_full_disk(Some(context)) } else { context };
    let reader = check_raw_write(request, &context, &message.cf, [&message.key])?;
    let expires = if message.delete { 0 } else { expiry_from_ttl(request, reader, message.ttl)? };
    request.region.set(Some(context.region_id.into()));
    let (mut inner, account) = (request.fork(), request.account.clone());
    inner.body_bytes = request.body_bytes;
    // Run in a separate task, so that a client disconnect cannot release the latch between the read and the write.
    let (result, tracker) = executor::spawn_local(Class::Foreground, async move {
        let result = account.time(std::pin::pin!(swap(&mut inner, context, reader, expires, message))).await;
        (result, inner.tracker)
    })
    .await;
    request.tracker = tracker;
    result
}

async fn swap(
    request: &mut Request,
    context: Context,
    reader: RawReader,
    expires: u64,
    message: kv::RawCasRequest,
) -> Outcome<kv::RawCasResponse> {
    let unlatched = request.shard(&context)?.ctx.config.is_injected(InjectedBug::NoLatches);
    let latched = (!unlatched).then_some(&message.key[..]);
    // A standby must not compare with a version above its frontier.
    let _permit = request.admit_write(WriteIntent::New)?;
    let _latches = request.latch(&context, LatchSet::of(latched)).await?;
    let (_, read) = request.leader_snapshot(&context).await?;
    check_keys(request, &read, [&message.key])?;
    let key = message.key.clone();
    let found = request.point_read(&read, 1, value_bytes, move |view| mvcc::raw::get(view, reader, &key)).await?;
    let expected = match &found {
        None => message.previous_not_exist,
        Some(value) => !message.previous_not_exist && value.value == message.previous_value,
    };
    if expected && !(message.delete && found.is_none()) {
        let stamp = take_stamp(request, &context, reader).await?.without_turn();
        let ts = stamp.ts;
        let change = move || match message.delete {
            true => delete_change(reader, &message.key, ts),
            false => put_change(reader, &message.key, &message.value, expires, ts),
        };
        let change = request.for_pairs(1, change).await;
        // Another leader may have written between two terms of this peer.
        let ignores_term = request.shard(&context)?.ctx.config.is_injected(InjectedBug::CasSkipsTermCheck);
        let term = (!ignores_term).then_some(read.term);
        write_with(request, &context, vec![change], WriteOptions { term, has_read: true, ..Default::default() }, stamp)
            .await?;
    }
    Ok(kv::RawCasResponse {
        succeed: expected,
        previous_not_exist: found.is_none(),
        previous_value: found.map(|value| value.value).unwrap_or_default(),
        ..Default::default()
    })
}

pub(crate) fn put_change(reader: RawReader, key: &Bytes, value: &Bytes, expires: u64, ts: u64) -> Modify {
    let RawReader { mode, cf, .. } = reader;
    let key = if mode == RawMode::V2 { mode.encode_key(key, ts) } else { key.clone() };
    Modify::Put { cf, key, value: mode.encode_value(value, expires) }
}

/// Lets a request that eventually frees space through on a full disk.
pub(crate) fn allow_on_full_disk(context: Option<Context>) -> Context {
    let mut context = context.unwrap_or_default();
    context.set_disk_full_opt(kv::DiskFullOpt::AllowedOnAlreadyFull);
    context
}

fn delete_change(reader: RawReader, key: &Bytes, ts: u64) -> Modify {
    let RawReader { mode, cf, .. } = reader;
    match mode {
        RawMode::V2 => Modify::Put { cf, key: mode.encode_key(key, ts), value: RawMode::tombstone() },
        _ => Modify::Delete { cf, key: key.clone() },
    }
}
