//! Transactional reads, lock scans and the MVCC debug RPCs.

use base::RegionId;
use bytes::Bytes;
use mvcc::ReadError;
use mvcc::run_loader::RunKind;
use mvcc::txn::command::{StartTsSearch, mvcc_by_key};
use mvcc::txn::{self, Isolation, LockFilter, LockScan, ReadOptions, Scan, ScanRequest, TimeStamp, TxnError, key};
use proto::kvrpcpb as kv;

use super::response::pair;
use super::timestamps::check_resolver_ts;
use super::{
    any_snapshot_at, check_inside, check_txn, check_txn_api, check_txn_range, read_options, record_keys_read,
    record_visited, snapshot_at,
};
use super::{encode_all, gc_horizon, ranges_of, reader};
use crate::request::Request;
use crate::request::point_read::KEYS_PER_SLICE;
use crate::request::scan::TxnScanner;
use crate::types::response::{Outcome, ScanResponse, check_response_size};
use engine::RegionView;
use shard::locks::with_pessimistic_locks;
use shard::{KeyKind, LatchSet, RegionRead, Row};

/// The result of reading one key.
type Found = Result<txn::Found, TxnError>;

pub(crate) async fn kv_get(request: &mut Request, message: kv::GetRequest) -> Outcome<kv::GetResponse> {
    let context = message.context.unwrap_or_default();
    let key = message.key;
    check_txn(request, &context, [&key])?;
    super::check_is_set("version", message.version)?;
    let options = get_options(request, &context, message.version, message.need_commit_ts);
    let read = snapshot_at(request, &context, &options, || ranges_of(std::slice::from_ref(&key))).await?;
    request.service.concurrency.check(&key, &options)?;
    let encoded = key::encode(&key);
    check_inside(request, &read, [&encoded])?;
    let ts = options.ts;
    let found = match cached_value_at(request, &read, &encoded, &options, 0) {
        Some(found) => found,
        None => {
            let work = move |view: &RegionView| {
                let reader = reader(view);
                Ok((lift_read_error(txn::find(&reader, &key, &options))?, reader.stats().entries_visited))
            };
            let (found, entries_visited) = request.point_get(&read, |(found, _)| value_bytes(found), work).await?;
            request.tracker.entries_visited += entries_visited;
            record_visited(request, &context, entries_visited, 1);
            let found = found?;
            cache_found(request, &read, &encoded, &found);
            found
        }
    };
    let keys = [encoded];
    gc_horizon::check_read(&read, ts, gc_horizon::ranges_of(&keys))?;
    request.check_history(ts, gc_horizon::ranges_of(&keys))?;
    let commit_ts = if message.need_commit_ts { found.commit_ts.0 } else { 0 };
    Ok(match found.value {
        Some(value) => {
            record_keys_read(request, &context, 1, value.len() as u64);
            kv::GetResponse { value, commit_ts, ..Default::default() }
        }
        None => kv::GetResponse { not_found: true, ..Default::default() },
    })
}

pub(crate) fn kv_batch_get(
    request: &mut Request,
    message: kv::BatchGetRequest,
) -> impl Future<Output = Outcome<kv::BatchGetResponse>> {
    batch_get_up_to(request, message, usize::MAX)
}

/// Serves a batch get, but reads no further key once the pairs have `enough` bytes.
pub(super) async fn batch_get_up_to(
    request: &mut Request,
    message: kv::BatchGetRequest,
    enough: usize,
) -> Outcome<kv::BatchGetResponse> {
    let context = message.context.unwrap_or_default();
    let keys = request.pool_dropped(message.keys);
    request.in_slices(&keys, |keys| check_txn(request, &context, keys)).await?;
    super::check_is_set("version", message.version)?;
    let options = get_options(request, &context, message.version, message.need_commit_ts);
    let read = snapshot_at(request, &context, &options, || ranges_of(&keys)).await?;
    let mut lock_checks = request.service.concurrency.check_each(&keys, &options);
    let mut pairs = Vec::with_capacity(keys.len());
    for (index, keys) in keys.chunks(KEYS_PER_SLICE).enumerate() {
        if index > 0 {
            request.yield_between_slices(request.tracker.bytes).await?;
        }
        let lock_checks = lock_checks.by_ref().take(keys.len());
        let before = pairs.len();
        get_txn_slice(request, &context, &read, &options, (keys, enough), lock_checks, &mut pairs).await?;
        if !message.need_commit_ts {
            pairs[before..].iter_mut().for_each(|pair| pair.commit_ts = 0);
        }
        if request.tracker.bytes >= enough as u64 {
            break;
        }
    }
    Ok(kv::BatchGetResponse { pairs, ..Default::default() })
}

/// Appends the pairs of one slice of a batch get. `lock_checks` has each key's memory lock at the time of `read`.
async fn get_txn_slice(
    request: &mut Request,
    context: &kv::Context,
    read: &RegionRead,
    options: &ReadOptions,
    (keys, enough): (&[Bytes], usize),
    lock_checks: impl Iterator<Item = Result<(), TxnError>>,
    pairs: &mut Vec<kv::KvPair>,
) -> Outcome<()> {
    let encoded = encode_all(keys);
    check_inside(request, read, &encoded)?;
    let before = request.tracker.bytes as usize;
    let mut bytes = before;
    let mut cached: Vec<Option<Found>> = Vec::with_capacity(keys.len());
    for (encoded, lock_check) in encoded.iter().zip(lock_checks) {
        cached.push(match lock_check {
            Ok(()) => cached_value_at(request, read, encoded, options, bytes).map(|found| {
                bytes += found.value.as_ref().map_or(0, Bytes::len);
                Ok(found)
            }),
            Err(error) => Some(Err(error)),
        });
    }
    let (owned_keys, owned_options) = (keys.to_vec(), options.clone());
    let work = move |view: &RegionView| {
        let reader = reader(view);
        let mut bytes = before;
        let mut out: Vec<Found> = Vec::with_capacity(cached.len());
        for (key, cached) in owned_keys.iter().zip(&cached) {
            let found = match cached {
                Some(cached) => cached.clone(),
                None => lift_read_error(txn::find(&reader, key, &owned_options))?,
            };
            bytes += key.len() + value_bytes(&found);
            check_response_size(bytes)?;
            out.push(found);
            if bytes >= enough {
                break;
            }
        }
        Ok((out, reader.stats().entries_visited))
    };
    let bytes = |(found, _): &(Vec<Found>, u64)| found.iter().map(value_bytes).sum::<usize>();
    let (found, entries_visited) = request.point_read(read, keys.len(), bytes, work).await?;
    request.tracker.entries_visited += entries_visited;
    record_visited(request, context, entries_visited, found.len() as u64);
    gc_horizon::check_read(read, options.ts, gc_horizon::ranges_of(&encoded))?;
    request.check_history(options.ts, gc_horizon::ranges_of(&encoded))?;
    for ((key, encoded), found) in keys.iter().cloned().zip(encoded).zip(found) {
        if let Ok(found) = &found {
            cache_found(request, read, &encoded, found);
        }
        match found {
            Ok(txn::Found { value: None, .. }) => {}
            Ok(txn::Found { value: Some(value), commit_ts, .. }) => {
                record_keys_read(request, context, 1, (key.len() + value.len()) as u64);
                pairs.push(kv::KvPair { key, value, commit_ts: commit_ts.0, ..Default::default() });
            }
            Err(error @ TxnError::KeyIsLocked(_)) => pairs.push(pair(error.key_error())),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

pub(crate) async fn kv_scan(
    request: &mut Request,
    message: kv::ScanRequest,
) -> Outcome<ScanResponse<kv::ScanResponse>> {
    let context = message.context.unwrap_or_default();
    let (start, end) = match message.reverse {
        true => (message.end_key, message.start_key),
        false => (message.start_key, message.end_key),
    };
    request.background = request.service.background_limit(&context);
    check_txn_range(request, &context, &start, &end)?;
    super::check_is_set("version", message.version)?;
    let options = read_options(request, &context, message.version);
    let range = || vec![kv::KeyRange { start_key: start.clone(), end_key: end.clone() }];
    let mut read = snapshot_at(request, &context, &options, range).await?;
    request.sample_key(&read, || key::encode(if message.reverse { &end } else { &start }));
    let selection = ScanRequest {
        start,
        end,
        reverse: message.reverse,
        key_only: message.key_only,
        limit: message.limit as usize,
        sample_step: message.sample_step as usize,
    };
    let scan = Scan::new(selection, options.clone(), &read.region.start_key, &read.region.end_key);
    let (lower, upper) = scan.bounds();
    request.service.concurrency.check_range(lower, upper, &options)?;
    request.attach_runs(&mut read, RunKind::Txn, (lower, upper));
    let range = (lower.to_vec(), upper.to_vec());
    let skips_raw_keys = context.request_source != proto::command::DIRECT_SOURCE;
    let scanner = request.run_scan(&read, TxnScanner { scan, error: None, skips_raw_keys }, 0).await?;
    request.record_run_usage(&read, RunKind::Txn, scanner.scan.run_usage());
    request.check_history(options.ts, [(&range.0, &range.1)])?;
    gc_horizon::check_read(&read, options.ts, [range])?;
    if let Some(error) = scanner.error {
        return Err(error.into());
    }
    let txn::Stats { bytes, entries_visited, .. } = scanner.scan.stats();
    let pairs = scanner.scan.into_pairs();
    record_visited(request, &context, entries_visited, pairs.len() as u64);
    record_keys_read(request, &context, pairs.len() as u64, bytes);
    Ok(pairs.into())
}

pub(crate) async fn kv_scan_lock(request: &mut Request, message: kv::ScanLockRequest) -> Outcome<kv::ScanLockResponse> {
    let context = message.context.unwrap_or_default();
    let max = TimeStamp(message.max_version);
    check_resolver_ts(request, &context, max).await?;
    // The API version is not checked, because GC scans all locks.
    let context = kv::Context { replica_read: false, stale_read: false, ..context };
    let read = any_snapshot_at(request, &context, &ReadOptions::from_context(&context, max.0), Vec::new).await?;
    let (start, end) = (&read.region.start_key, &read.region.end_key);
    let limit = message.limit as usize;
    let mut scan = LockScan::new(LockFilter::UpTo(max), &message.start_key, &message.end_key, start, end, limit);
    let (lower, upper) = scan.bounds();
    request.service.concurrency.check_scan_lock(lower, upper, max)?;
    with_pessimistic_locks(&*request.shard(&context)?, RegionId(read.region.id), |locks| {
        scan.include_pessimistic_locks(locks)
    })?;
    let locks = request.run_scan(&read, scan, 0).await?.into_locks();
    let keys =
        locks.iter().take(request.service.keys_on_core_max + 1).map(|(_, lock)| 1 + lock.secondaries.len()).sum();
    let locks = request.for_keys(keys, move || txn::lock_infos(&locks)).await;
    Ok(kv::ScanLockResponse { locks, ..Default::default() })
}

pub(crate) async fn mvcc_get_by_key(
    request: &mut Request,
    message: kv::MvccGetByKeyRequest,
) -> Outcome<kv::MvccGetByKeyResponse> {
    let context = message.context.unwrap_or_default();
    check_txn_api(request, &context)?;
    let encoded = encode_all([&message.key]);
    // A pipelined lock is granted before it is applied; its latch is held until then.
    let _latches = request.latch(&context, LatchSet::of(&encoded)).await?;
    let read = request.leader_snapshot(&context).await?.1;
    check_inside(request, &read, &encoded)?;
    let info = mvcc_info(request, &read, message.key).await?;
    Ok(kv::MvccGetByKeyResponse { info: Some(info), ..Default::default() })
}

pub(crate) async fn mvcc_get_by_start_ts(
    request: &mut Request,
    message: kv::MvccGetByStartTsRequest,
) -> Outcome<kv::MvccGetByStartTsResponse> {
    let context = message.context.unwrap_or_default();
    check_txn_api(request, &context)?;
    let read = request.leader_snapshot(&context).await?.1;
    let (start, end) = (&read.region.start_key, &read.region.end_key);
    let mut search = StartTsSearch::new(TimeStamp(message.start_ts), start, end);
    with_pessimistic_locks(&*request.shard(&context)?, RegionId(read.region.id), |locks| {
        search.include_pessimistic_locks(locks)
    })?;
    let Some(key) = request.run_scan(&read, search, 0).await?.into_key() else {
        return Ok(kv::MvccGetByStartTsResponse::default());
    };
    let info = Some(mvcc_info(request, &read, key.clone()).await?);
    Ok(kv::MvccGetByStartTsResponse { key, info, ..Default::default() })
}

fn get_options(request: &Request, context: &kv::Context, ts: u64, need_commit_ts: bool) -> ReadOptions {
    let options = read_options(request, context, ts);
    if need_commit_ts { options.needing_commit_ts() } else { options }
}

/// Returns an encoded key's value from the row cache, if it fits in a response that already has `before` bytes. The
/// caller must have checked the memory locks.
fn cached_value_at(
    request: &Request,
    read: &RegionRead,
    encoded: &Bytes,
    options: &ReadOptions,
    before: usize,
) -> Option<txn::Found> {
    if options.isolation == Isolation::ReadCommittedCheckTs {
        return None;
    }
    let shard = request.service.host.local(RegionId(read.region.id)).ok()?;
    let row = shard.find_row(read, KeyKind::Txn, encoded)?;
    // `row.time` is the timestamp from which the cached value is valid.
    let is_usable = row.time <= options.ts.0 && request.cached_row_fits(before, &row);
    is_usable.then(|| txn::Found { value: Some(row.value), commit_ts: TimeStamp(row.time), ..Default::default() })
}

fn cache_found(request: &Request, read: &RegionRead, encoded: &Bytes, found: &txn::Found) {
    if let Ok(shard) = request.service.host.local(RegionId(read.region.id)) {
        cache_committed(&shard, read, encoded, found);
    }
}

async fn mvcc_info(request: &mut Request, read: &RegionRead, key: Bytes) -> Outcome<kv::MvccInfo> {
    let shard = request.service.host.local(RegionId(read.region.id))?;
    let locks = with_pessimistic_locks(&shard, RegionId(read.region.id), |locks| locks.get_all([&key::encode(&key)]));
    let work = move |view: &RegionView| mvcc_by_key(&reader(view).with_pessimistic_locks(&locks), &key);
    request.point_read(read, usize::MAX, prost::Message::encoded_len, work).await
}

/// Offers the value of an encoded key to the row cache, if it stays valid until the key's next write.
pub(super) fn cache_committed(shard: &shard::Shard, read: &RegionRead, encoded: &[u8], found: &txn::Found) {
    if let txn::Found { value: Some(value), valid_from: Some(since), .. } = found {
        shard.cache_newest_ts(read, encoded, found.newest_ts);
        shard.cache_row(read, KeyKind::Txn, encoded, &Row { value, time: since.0 });
    }
}

/// Moves engine errors to the outer result, where a cache miss causes a retry.
fn lift_read_error(found: Found) -> Result<Found, ReadError> {
    match found {
        Err(TxnError::Read(error)) => Err(error),
        found => Ok(found),
    }
}

fn value_bytes(found: &Found) -> usize {
    found.as_ref().map_or(0, |found| found.value.as_ref().map_or(0, Bytes::len))
}
