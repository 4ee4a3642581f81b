//! RawKV reads: gets, scans and checksums.

use std::rc::Rc;

use base::{RegionId, TimeStamp};
use bytes::Bytes;
use mvcc::raw::{Checksum, RawMode, RawRange, RawReader, RawValue, ScanOptions, ScanState, Step, batch_ranges};
use mvcc::run_loader::RunKind;
use mvcc::{Cf, EncodedPairs, ReadError};
use proto::command::DIRECT_SOURCE;
use proto::kvrpcpb::{self as kv, Context};

use super::{check_keys, check_range, check_raw_request, raw_mode};
use crate::request::point_read::KEYS_PER_SLICE;
use crate::request::scan::{Cursors, Scanner};
use crate::request::{BYTES_PER_POOL_JOB, Request, region_view};
use crate::types::response::{CommandError, Outcome, ScanResponse, check_response_size};
use engine::{RegionView, Tier};
use shard::{KeyKind, RegionError, RegionRead, Row, Shard};

/// Keys per engine call in a batch get.
const KEYS_PER_CALL: usize = 32;
/// The same while the size of the values is unknown, or large.
const KEYS_PER_CAREFUL_CALL: usize = 4;

/// The pairs that were found among the first so many keys.
type Fetched = (Vec<(Bytes, RawValue)>, usize);

/// Ranges that a batch scan reads before it yields.
const RANGES_PER_SLICE: usize = 8;

/// Takes a snapshot at the leader, or at any peer for a replica read or stale read.
async fn raw_snapshot(request: &mut Request, context: &Context) -> Outcome<(Rc<Shard>, RegionRead)> {
    let ts = request.read_ts(TimeStamp::MAX);
    let (shard, mut read) = if !context.replica_read && !context.stale_read {
        request.leader_snapshot(context).await?
    } else {
        let shard = request.shard(context)?;
        let read = shard::read::replica_read(&shard, context).await?;
        request.tracker.record_snapshot();
        (shard, read)
    };
    request.check_readable(context, ts)?;
    read.raw_ts = Some(ts).filter(|ts| !ts.is_max() && raw_mode(request) == RawMode::V2);
    Ok((shard, read))
}

/// Like [`raw_snapshot`], with the runs of the range cache.
async fn scan_snapshot(
    request: &mut Request,
    context: &Context,
    reader: RawReader,
) -> Outcome<(Rc<Shard>, RegionRead)> {
    let (shard, mut read) = raw_snapshot(request, context).await?;
    if reader.can_use_runs() && read.raw_ts.is_none() {
        request.attach_runs(&mut read, RunKind::Raw(reader.mode), Default::default());
    }
    Ok((shard, read))
}

async fn scan_pairs(
    request: &mut Request,
    context: &Context,
    read: &RegionRead,
    scan: ScanState,
    before: u64,
) -> Outcome<EncodedPairs> {
    let scan = if context.request_source == DIRECT_SOURCE { scan } else { scan.without_transactions() };
    let scan = request.run_scan(read, scan, before).await?;
    request.record_run_usage(read, RunKind::Raw(raw_mode(request)), scan.run_usage());
    Ok(scan.into_pairs())
}

fn record_read(request: &mut Request, shard: &Shard, read: &RegionRead, keys: u64, bytes: u64) {
    request.tracker.keys += keys;
    request.tracker.bytes += bytes;
    request.account.charge_read(keys, bytes);
    shard.record_read(RegionId(read.region.id), keys, bytes);
}

pub(super) async fn get(request: &mut Request, message: kv::RawGetRequest) -> Outcome<kv::RawGetResponse> {
    let context = message.context.unwrap_or_default();
    let reader = check_raw_request(request, &context, &message.cf, [&message.key])?;
    let (shard, read) = raw_snapshot(request, &context).await?;
    check_keys(request, &read, [&message.key])?;
    let key = message.key;
    let found = match cached_value(request, &shard, &read, reader, &key, 0) {
        Some(value) => Some(value),
        None => {
            let owned_key = key.clone();
            let found =
                request.point_get(&read, value_bytes, move |view| mvcc::raw::get(view, reader, &owned_key)).await?;
            found.inspect(|value| cache_row(&shard, &read, reader, &key, value))
        }
    };
    Ok(match found {
        Some(value) => {
            record_read(request, &shard, &read, 1, value.value.len() as u64);
            kv::RawGetResponse { value: value.value, ..Default::default() }
        }
        None => kv::RawGetResponse { not_found: true, ..Default::default() },
    })
}

pub(super) async fn batch_get(
    request: &mut Request,
    message: kv::RawBatchGetRequest,
) -> Outcome<kv::RawBatchGetResponse> {
    let context = message.context.unwrap_or_default();
    let (keys, reader) = (request.pool_dropped(message.keys), check_raw_request(request, &context, &message.cf, [])?);
    request.in_slices(&keys, |keys| check_raw_request(request, &context, &message.cf, keys).map(drop)).await?;
    let (shard, read) = raw_snapshot(request, &context).await?;
    let mut pairs = Vec::with_capacity(keys.len());
    let mut done = 0;
    while done < keys.len() {
        if done > 0 {
            request.yield_between_slices(request.tracker.bytes).await?;
        }
        let slice = &keys[done..keys.len().min(done + KEYS_PER_SLICE)];
        done += get_raw_slice(request, &shard, &read, reader, slice, &mut pairs).await?;
    }
    Ok(kv::RawBatchGetResponse { pairs, ..Default::default() })
}

/// Appends the pairs of one slice of a batch get. Returns how many keys it has read, which is fewer if values are large.
async fn get_raw_slice(
    request: &mut Request,
    shard: &Shard,
    read: &RegionRead,
    reader: RawReader,
    keys: &[Bytes],
    pairs: &mut Vec<kv::KvPair>,
) -> Outcome<usize> {
    check_keys(request, read, keys)?;
    let mut bytes = request.tracker.bytes as usize;
    let mut rows = Vec::with_capacity(keys.len());
    for key in keys {
        let row = cached_value(request, shard, read, reader, key, bytes);
        bytes += row.as_ref().map_or(0, |row| row.value.len());
        rows.push(row);
    }
    let missing = keys.iter().zip(&rows).filter(|(_, row)| row.is_none());
    let missing: Vec<Bytes> = missing.map(|(key, _)| key.clone()).collect();
    let (fetched, mut reads_left) = match missing.len() {
        0 => (Vec::new(), 0),
        keys => {
            request.point_read(read, keys, pairs_bytes, move |view| get_many(view, reader, &missing, bytes)).await?
        }
    };
    let mut fetched = fetched.into_iter().peekable();
    for (index, (key, row)) in keys.iter().zip(rows).enumerate() {
        let Some(left) = reads_left.checked_sub(usize::from(row.is_none())) else { return Ok(index) };
        reads_left = left;
        // `fetched` is in the order of the request and omits the keys that were not found.
        let value = row.or_else(|| {
            let (_, value) = fetched.next_if(|(found, _)| found == key)?;
            cache_row(shard, read, reader, key, &value);
            Some(value)
        });
        let Some(value) = value else { continue };
        record_read(request, shard, read, 1, (key.len() + value.value.len()) as u64);
        pairs.push(kv::KvPair { key: key.clone(), value: value.value, ..Default::default() });
    }
    Ok(keys.len())
}

/// Returns a key's value from the row cache, if it fits in a response that already has `before` bytes.
fn cached_value(
    request: &Request,
    shard: &Shard,
    read: &RegionRead,
    reader: RawReader,
    key: &[u8],
    before: usize,
) -> Option<RawValue> {
    if reader.cf != Cf::Default || read.raw_ts.is_some() {
        return None;
    }
    let row = match reader.mode {
        RawMode::V2 => shard.find_row(read, KeyKind::Raw, &reader.mode.prefix(key)),
        _ => shard.find_row(read, KeyKind::Raw, key),
    }?;
    let fits = request.cached_row_fits(before, &row);
    let found = RawValue { value: row.value, expires: row.time, deleted: false };
    (fits && found.is_alive(reader.now)).then_some(found)
}

pub(super) async fn ttl(request: &mut Request, message: kv::RawGetKeyTtlRequest) -> Outcome<kv::RawGetKeyTtlResponse> {
    let context = message.context.unwrap_or_default();
    let reader = check_raw_request(request, &context, &message.cf, [&message.key])?;
    if !reader.mode.has_ttl() {
        assert!(!request.shard(&context)?.ctx.config.testing.poses_as_tikv, "this request ends a TiKV without TTLs");
        return Err(CommandError::Request("ttl is not enabled, but get ttl request".into()));
    }
    let (_, read) = raw_snapshot(request, &context).await?;
    check_keys(request, &read, [&message.key])?;
    let key = message.key;
    let found = request.point_read(&read, 1, |_| 0, move |view| mvcc::raw::get(view, reader, &key)).await?;
    Ok(match found {
        Some(value) => {
            // TTLs count from the next whole second. 0 means that the value has none.
            let ttl = if value.expires == 0 { 0 } else { value.expires.saturating_sub(reader.now + 1).max(1) };
            kv::RawGetKeyTtlResponse { ttl, ..Default::default() }
        }
        None => kv::RawGetKeyTtlResponse { not_found: true, ..Default::default() },
    })
}

pub(super) async fn scan(
    request: &mut Request,
    message: kv::RawScanRequest,
) -> Outcome<ScanResponse<kv::RawScanResponse>> {
    let context = message.context.unwrap_or_default();
    let reader = check_raw_request(request, &context, &message.cf, [])?;
    let range = if message.reverse {
        RawRange { start: message.end_key, end: message.start_key }
    } else {
        RawRange { start: message.start_key, end: message.end_key }
    };
    check_range(request, &range.start, &range.end)?;
    let options = ScanOptions { reverse: message.reverse, key_only: message.key_only, limit: message.limit as usize };
    let (shard, read) = scan_snapshot(request, &context, reader).await?;
    check_reverse_start(request, &read, options, &range)?;
    if shard.ctx.config.testing.poses_as_tikv && reader.mode == RawMode::V2 {
        // TiKV refuses such a scan if it ends beyond the region.
        check_reverse_start(request, &read, ScanOptions { reverse: true, ..options }, &range)?;
    }
    request.sample_key(&read, || reader.mode.prefix(if options.reverse { &range.end } else { &range.start }));
    let scan = ScanState::new(reader, options, &range, &read.region.start_key, &read.region.end_key);
    let pairs = scan_pairs(request, &context, &read, scan, 0).await?;
    record_read(request, &shard, &read, pairs.len() as u64, pairs.bytes());
    Ok(pairs.into())
}

/// A reverse scan must start in the region or at its end. Otherwise it would not return the highest keys.
fn check_reverse_start(request: &Request, read: &RegionRead, options: ScanOptions, range: &RawRange) -> Outcome<()> {
    if !options.reverse || options.limit == 0 {
        return Ok(());
    }
    let (start, end) = (&read.region.start_key, &read.region.end_key);
    let from = raw_mode(request).prefix(&range.end);
    let is_inside = match range.end.is_empty() {
        true => end.is_empty(),
        false => from == *end || base::keys::contains(start, end, &from),
    };
    if is_inside {
        return Ok(());
    }
    Err(RegionError::KeyNotInRegion { key: range.end.to_vec(), region: Box::new((*read.region).clone()) }.into())
}

pub(super) async fn batch_scan(
    request: &mut Request,
    message: kv::RawBatchScanRequest,
) -> Outcome<ScanResponse<kv::RawBatchScanResponse>> {
    let context = message.context.unwrap_or_default();
    let reader = check_raw_request(request, &context, &message.cf, [])?;
    let (count, requested) = (message.ranges.len(), message.ranges.into_iter());
    let bounds = requested.map(|range| (range.start_key, range.end_key));
    let ranges = request.for_keys(count, move || batch_ranges(&Vec::from_iter(bounds), message.reverse)).await;
    let ranges = request.pool_dropped(ranges.map_err(CommandError::Request)?);
    request
        .in_slices(&ranges, |ranges| ranges.iter().try_for_each(|range| check_range(request, &range.start, &range.end)))
        .await?;
    let options =
        ScanOptions { reverse: message.reverse, key_only: message.key_only, limit: message.each_limit as usize };
    let (shard, read) = scan_snapshot(request, &context, reader).await?;
    let mut all = EncodedPairs::default();
    for (index, range) in ranges.iter().enumerate() {
        if index > 0 && index % RANGES_PER_SLICE == 0 {
            request.yield_between_slices(all.bytes()).await?;
        }
        check_reverse_start(request, &read, options, range)?;
        request.sample_key(&read, || reader.mode.prefix(if options.reverse { &range.end } else { &range.start }));
        let scan = ScanState::new(reader, options, range, &read.region.start_key, &read.region.end_key);
        let pairs = scan_pairs(request, &context, &read, scan, all.bytes()).await?;
        record_read(request, &shard, &read, pairs.len() as u64, pairs.bytes());
        let cost = all.append_cost(&pairs);
        let append = move || {
            all.append(pairs);
            all
        };
        all = request.for_bytes(cost, append).await;
    }
    Ok(all.into())
}

pub(super) async fn checksum(
    request: &mut Request,
    message: kv::RawChecksumRequest,
) -> Outcome<kv::RawChecksumResponse> {
    let context = message.context.unwrap_or_default();
    let reader = check_raw_request(request, &context, "", [])?;
    if message.algorithm != kv::ChecksumAlgorithm::Crc64Xor as i32 {
        return Err(CommandError::Request(format!("unknown checksum algorithm {}", message.algorithm)));
    }
    let (_, read) = raw_snapshot(request, &context).await?;
    let mut sum = Checksum::default();
    for range in message.ranges {
        check_range(request, &range.start_key, &range.end_key)?;
        let range = RawRange { start: range.start_key, end: range.end_key };
        let options = ScanOptions { reverse: false, key_only: false, limit: usize::MAX };
        let scan = ScanState::new(reader, options, &range, &read.region.start_key, &read.region.end_key);
        let view = region_view(&read, Tier::Disk);
        sum = request.scan_in_pool(view, ChecksumScan { scan, sum }, 0, false, None).await?.sum;
    }
    let Checksum { checksum, pairs, bytes } = sum;
    Ok(kv::RawChecksumResponse { checksum, total_kvs: pairs, total_bytes: bytes, ..Default::default() })
}

pub(super) async fn coprocessor(
    _: &mut Request,
    message: kv::RawCoprocessorRequest,
) -> Outcome<kv::RawCoprocessorResponse> {
    Err(CommandError::Request(format!("Coprocessor plugin '{}' not found", message.copr_name)))
}

/// A scan that adds its pairs to a checksum.
struct ChecksumScan {
    scan: ScanState,
    sum: Checksum,
}

impl Scanner for ChecksumScan {
    const USES_QUOTA: bool = false;

    fn step(&mut self, view: &RegionView, cursors: &mut Cursors, entries: usize) -> Result<Step, ReadError> {
        let step = self.scan.step_with(view, cursors, entries)?;
        for pair in self.scan.drain_pairs().decode() {
            self.sum.add(&pair.key, &pair.value);
        }
        Ok(step)
    }
}

pub(crate) fn cache_row(shard: &Shard, read: &RegionRead, reader: RawReader, key: &[u8], found: &RawValue) {
    if reader.cf == Cf::Default && read.raw_ts.is_none() {
        let row = Row { value: found.value.clone(), time: found.expires };
        shard.cache_row(read, KeyKind::Raw, &reader.mode.prefix(key), &row);
    }
}

/// Reads many keys for a response that already has `before` bytes. The pool reads unversioned keys in batches.
/// It stops once it has collected [`BYTES_PER_POOL_JOB`], so that the quota can count that.
fn get_many(view: &RegionView, reader: RawReader, keys: &[Bytes], before: usize) -> Result<Fetched, ReadError> {
    let (mut out, mut bytes, mut done) = (Vec::with_capacity(keys.len()), 0, 0);
    let mut keep = |key: &Bytes, value: RawValue| {
        let bytes = key.len() + value.value.len();
        out.push((key.clone(), value));
        bytes
    };
    while done < keys.len() && (bytes as u64) < BYTES_PER_POOL_JOB {
        if reader.mode == RawMode::V2 || view.tier() == engine::Tier::Cache {
            bytes += mvcc::raw::get(view, reader, &keys[done])?.map_or(0, |value| keep(&keys[done], value));
            done += 1;
        } else {
            let are_small = ((bytes * KEYS_PER_CALL) as u64) < BYTES_PER_POOL_JOB * done as u64;
            let count = if are_small { KEYS_PER_CALL } else { KEYS_PER_CAREFUL_CALL };
            let keys = &keys[done..keys.len().min(done + count)];
            for (key, stored) in keys.iter().zip(view.get_many(reader.cf, keys)) {
                let Some(stored) = stored? else { continue };
                let value = reader.mode.decode_value(stored).map_err(|error| ReadError::Failed(error.to_string()))?;
                bytes += if value.is_alive(reader.now) { keep(key, value) } else { 0 };
            }
            done += keys.len();
        }
        check_response_size(before + bytes)?;
    }
    Ok((out, done))
}

pub(super) fn value_bytes(found: &Option<RawValue>) -> usize {
    found.as_ref().map_or(0, |value| value.value.len())
}

fn pairs_bytes((found, _): &Fetched) -> usize {
    found.iter().map(|(key, value)| key.len() + value.value.len()).sum()
}
