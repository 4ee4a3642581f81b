//! RawKV reads: gets, scans and checksums.

use std::rc::Rc;

use base::{RegionId, TimeStamp};
use bytes::Bytes;
use mvcc::raw::{Checksum, RawMode, RawRange, RawReader, RawValue, ScanOptions, ScanState, Step, batch_ranges};
use mvcc::run_loader::RunKind;
use mvcc::{Cf, EncodedPairs, ReadError};
use proto::command::DIRECT_SOURCE;
use proto::kvrpcpb::{self as kv, Context};

use crate::request::point_read::KEYS_PER_SLICE;
use crate::request::scan::{Cursors, Scanner};
use crate::request::{Request, region_view};
use crate::types::response::{CommandError, Outcome, ScanResponse, check_response_size};
use engine::{RegionView, Tier};
use shard::{KeyKind, RegionError, RegionRead, Row, Shard};

/// Keys per engine call in a batch get.
const KEYS_PER_CALL: usize = 32;

/// Ranges that a batch scan reads before it yields.
const RANGES_PER_SLICE: usize = 8;

impl Request {
    /// Takes a snapshot at the leader, or at any peer for a replica read or stale read.
    async fn raw_snapshot(&mut self, context: &Context) -> Outcome<(Rc<Shard>, RegionRead)> {
        let ts = self.read_ts(TimeStamp::MAX);
        let (shard, mut read) = if !context.replica_read && !context.stale_read {
            self.leader_snapshot(context).await?
        } else {
            let shard = self.shard(context)?;
            let read = shard::read::replica_read(&shard, context).await?;
            self.tracker.record_snapshot();
            (shard, read)
        };
        self.check_readable(context, ts)?;
        read.raw_ts = Some(ts).filter(|ts| !ts.is_max() && self.mode() == RawMode::V2);
        Ok((shard, read))
    }

    /// Like [`raw_snapshot`](Self::raw_snapshot), with the runs of the range cache.
    async fn scan_snapshot(&mut self, context: &Context, reader: RawReader) -> Outcome<(Rc<Shard>, RegionRead)> {
        let (shard, mut read) = self.raw_snapshot(context).await?;
        if reader.can_use_runs() && read.raw_ts.is_none() {
            self.attach_runs(&mut read, RunKind::Raw(reader.mode), Default::default());
        }
        Ok((shard, read))
    }

    async fn scan_pairs(
        &mut self,
        context: &Context,
        read: &RegionRead,
        scan: ScanState,
        before: u64,
    ) -> Outcome<EncodedPairs> {
        let scan = if context.request_source == DIRECT_SOURCE { scan } else { scan.without_transactions() };
        let scan = self.run_scan(read, scan, before).await?;
        self.record_run_usage(read, RunKind::Raw(self.mode()), scan.run_usage());
        Ok(scan.into_pairs())
    }

    fn record_read(&mut self, shard: &Shard, read: &RegionRead, keys: u64, bytes: u64) {
        self.tracker.keys += keys;
        self.tracker.bytes += bytes;
        self.account.charge_read(keys, bytes);
        shard.record_read(RegionId(read.region.id), keys, bytes);
    }

    pub(super) async fn get(&mut self, message: kv::RawGetRequest) -> Outcome<kv::RawGetResponse> {
        let context = message.context.unwrap_or_default();
        let reader = self.check_raw_request(&context, &message.cf, [&message.key])?;
        let (shard, read) = self.raw_snapshot(&context).await?;
        self.check_keys(&read, [&message.key])?;
        let key = message.key;
        let found = match self.cached_value(&shard, &read, reader, &key, 0) {
            Some(value) => Some(value),
            None => {
                let owned_key = key.clone();
                let found =
                    self.point_get(&read, value_bytes, move |view| mvcc::raw::get(view, reader, &owned_key)).await?;
                found.inspect(|value| cache_row(&shard, &read, reader, &key, value))
            }
        };
        Ok(match found {
            Some(value) => {
                self.record_read(&shard, &read, 1, value.value.len() as u64);
                kv::RawGetResponse { value: value.value, ..Default::default() }
            }
            None => kv::RawGetResponse { not_found: true, ..Default::default() },
        })
    }

    pub(super) async fn batch_get(&mut self, message: kv::RawBatchGetRequest) -> Outcome<kv::RawBatchGetResponse> {
        let context = message.context.unwrap_or_default();
        let (keys, reader) = (self.pool_dropped(message.keys), self.check_raw_request(&context, &message.cf, [])?);
        self.in_slices(&keys, |keys| self.check_raw_request(&context, &message.cf, keys).map(drop)).await?;
        let (shard, read) = self.raw_snapshot(&context).await?;
        let mut pairs = Vec::with_capacity(keys.len());
        for (index, keys) in keys.chunks(KEYS_PER_SLICE).enumerate() {
            if index > 0 {
                self.yield_between_slices(self.tracker.bytes).await?;
            }
            self.get_raw_slice(&shard, &read, reader, keys, &mut pairs).await?;
        }
        Ok(kv::RawBatchGetResponse { pairs, ..Default::default() })
    }

    /// Appends the pairs of one slice of a batch get.
    async fn get_raw_slice(
        &mut self,
        shard: &Shard,
        read: &RegionRead,
        reader: RawReader,
        keys: &[Bytes],
        pairs: &mut Vec<kv::KvPair>,
    ) -> Outcome<()> {
        self.check_keys(read, keys)?;
        let mut bytes = self.tracker.bytes as usize;
        let mut rows = Vec::with_capacity(keys.len());
        for key in keys {
            let row = self.cached_value(shard, read, reader, key, bytes);
            bytes += row.as_ref().map_or(0, |row| row.value.len());
            rows.push(row);
        }
        let missing = keys.iter().zip(&rows).filter(|(_, row)| row.is_none());
        let missing: Vec<Bytes> = missing.map(|(key, _)| key.clone()).collect();
        let fetched = match missing.len() {
            0 => Vec::new(),
            keys => {
                self.point_read(read, keys, pairs_bytes, move |view| get_many(view, reader, &missing, bytes)).await?
            }
        };
        let mut fetched = fetched.into_iter().peekable();
        for (key, row) in keys.iter().zip(rows) {
            // `fetched` is in the order of the request and omits the keys that were not found.
            let value = row.or_else(|| {
                let (_, value) = fetched.next_if(|(found, _)| found == key)?;
                cache_row(shard, read, reader, key, &value);
                Some(value)
            });
            let Some(value) = value else { continue };
            self.record_read(shard, read, 1, (key.len() + value.value.len()) as u64);
            pairs.push(kv::KvPair { key: key.clone(), value: value.value, ..Default::default() });
        }
        Ok(())
    }

    /// Returns a key's value from the row cache, if it fits in a response that already has `before` bytes.
    fn cached_value(
        &self,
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
        let fits = self.cached_row_fits(before, &row);
        let found = RawValue { value: row.value, expires: row.time, deleted: false };
        (fits && found.is_alive(reader.now)).then_some(found)
    }

    pub(super) async fn ttl(&mut self, message: kv::RawGetKeyTtlRequest) -> Outcome<kv::RawGetKeyTtlResponse> {
        let context = message.context.unwrap_or_default();
        let reader = self.check_raw_request(&context, &message.cf, [&message.key])?;
        if !reader.mode.has_ttl() {
            assert!(!self.shard(&context)?.ctx.config.testing.poses_as_tikv, "this request ends a TiKV without TTLs");
            return Err(CommandError::Request("ttl is not enabled, but get ttl request".into()));
        }
        let (_, read) = self.raw_snapshot(&context).await?;
        self.check_keys(&read, [&message.key])?;
        let key = message.key;
        let found = self.point_read(&read, 1, |_| 0, move |view| mvcc::raw::get(view, reader, &key)).await?;
        Ok(match found {
            Some(value) => {
                // TTLs count from the next whole second. 0 means that the value has none.
                let ttl = if value.expires == 0 { 0 } else { value.expires.saturating_sub(reader.now + 1).max(1) };
                kv::RawGetKeyTtlResponse { ttl, ..Default::default() }
            }
            None => kv::RawGetKeyTtlResponse { not_found: true, ..Default::default() },
        })
    }

    pub(super) async fn scan(&mut self, message: kv::RawScanRequest) -> Outcome<ScanResponse<kv::RawScanResponse>> {
        let context = message.context.unwrap_or_default();
        let reader = self.check_raw_request(&context, &message.cf, [])?;
        let range = if message.reverse {
            RawRange { start: message.end_key, end: message.start_key }
        } else {
            RawRange { start: message.start_key, end: message.end_key }
        };
        self.check_range(&range.start, &range.end)?;
        let options =
            ScanOptions { reverse: message.reverse, key_only: message.key_only, limit: message.limit as usize };
        let (shard, read) = self.scan_snapshot(&context, reader).await?;
        self.check_reverse_start(&read, options, &range)?;
        if shard.ctx.config.testing.poses_as_tikv && reader.mode == RawMode::V2 {
            // TiKV refuses such a scan if it ends beyond the region.
            self.check_reverse_start(&read, ScanOptions { reverse: true, ..options }, &range)?;
        }
        self.sample_key(&read, || reader.mode.prefix(if options.reverse { &range.end } else { &range.start }));
        let scan = ScanState::new(reader, options, &range, &read.region.start_key, &read.region.end_key);
        let pairs = self.scan_pairs(&context, &read, scan, 0).await?;
        self.record_read(&shard, &read, pairs.len() as u64, pairs.bytes());
        Ok(pairs.into())
    }

    /// A reverse scan must start in the region or at its end. Otherwise it would not return the highest keys.
    fn check_reverse_start(&self, read: &RegionRead, options: ScanOptions, range: &RawRange) -> Outcome<()> {
        if !options.reverse || options.limit == 0 {
            return Ok(());
        }
        let (start, end) = (&read.region.start_key, &read.region.end_key);
        let from = self.mode().prefix(&range.end);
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
        &mut self,
        message: kv::RawBatchScanRequest,
    ) -> Outcome<ScanResponse<kv::RawBatchScanResponse>> {
        let context = message.context.unwrap_or_default();
        let reader = self.check_raw_request(&context, &message.cf, [])?;
        let (count, requested) = (message.ranges.len(), message.ranges.into_iter());
        let bounds = requested.map(|range| (range.start_key, range.end_key));
        let ranges = self.for_keys(count, move || batch_ranges(&Vec::from_iter(bounds), message.reverse)).await;
        let ranges = self.pool_dropped(ranges.map_err(CommandError::Request)?);
        self.in_slices(&ranges, |ranges| {
            ranges.iter().try_for_each(|range| self.check_range(&range.start, &range.end))
        })
        .await?;
        let options =
            ScanOptions { reverse: message.reverse, key_only: message.key_only, limit: message.each_limit as usize };
        let (shard, read) = self.scan_snapshot(&context, reader).await?;
        let mut all = EncodedPairs::default();
        for (index, range) in ranges.iter().enumerate() {
            if index > 0 && index % RANGES_PER_SLICE == 0 {
                self.yield_between_slices(all.bytes()).await?;
            }
            self.check_reverse_start(&read, options, range)?;
            self.sample_key(&read, || reader.mode.prefix(if options.reverse { &range.end } else { &range.start }));
            let scan = ScanState::new(reader, options, range, &read.region.start_key, &read.region.end_key);
            let pairs = self.scan_pairs(&context, &read, scan, all.bytes()).await?;
            self.record_read(&shard, &read, pairs.len() as u64, pairs.bytes());
            let cost = all.append_cost(&pairs);
            let append = move || {
                all.append(pairs);
                all
            };
            all = self.for_bytes(cost, append).await;
        }
        Ok(all.into())
    }

    pub(super) async fn checksum(&mut self, message: kv::RawChecksumRequest) -> Outcome<kv::RawChecksumResponse> {
        let context = message.context.unwrap_or_default();
        let reader = self.check_raw_request(&context, "", [])?;
        if message.algorithm != kv::ChecksumAlgorithm::Crc64Xor as i32 {
            return Err(CommandError::Request(format!("unknown checksum algorithm {}", message.algorithm)));
        }
        let (_, read) = self.raw_snapshot(&context).await?;
        let mut sum = Checksum::default();
        for range in message.ranges {
            self.check_range(&range.start_key, &range.end_key)?;
            let range = RawRange { start: range.start_key, end: range.end_key };
            let options = ScanOptions { reverse: false, key_only: false, limit: usize::MAX };
            let scan = ScanState::new(reader, options, &range, &read.region.start_key, &read.region.end_key);
            let view = region_view(&read, Tier::Disk);
            sum = self.scan_in_pool(view, ChecksumScan { scan, sum }, 0, false, None).await?.sum;
        }
        let Checksum { checksum, pairs, bytes } = sum;
        Ok(kv::RawChecksumResponse { checksum, total_kvs: pairs, total_bytes: bytes, ..Default::default() })
    }

    pub(super) async fn coprocessor(
        &mut self,
        message: kv::RawCoprocessorRequest,
    ) -> Outcome<kv::RawCoprocessorResponse> {
        Err(CommandError::Request(format!("Coprocessor plugin '{}' not found", message.copr_name)))
    }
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

/// Reads many keys for a response that already has `bytes`. The pool reads unversioned keys in batches.
fn get_many(
    view: &RegionView,
    reader: RawReader,
    keys: &[Bytes],
    mut bytes: usize,
) -> Result<Vec<(Bytes, RawValue)>, ReadError> {
    let mut out = Vec::with_capacity(keys.len());
    if reader.mode == RawMode::V2 || view.tier() == engine::Tier::Cache {
        for key in keys {
            if let Some(value) = mvcc::raw::get(view, reader, key)? {
                bytes += key.len() + value.value.len();
                check_response_size(bytes)?;
                out.push((key.clone(), value));
            }
        }
        return Ok(out);
    }
    for keys in keys.chunks(KEYS_PER_CALL) {
        for (key, stored) in keys.iter().zip(view.get_many(reader.cf, keys)) {
            let Some(stored) = stored? else { continue };
            let value = reader.mode.decode_value(stored).map_err(|error| ReadError::Failed(error.to_string()))?;
            if value.is_alive(reader.now) {
                bytes += key.len() + value.value.len();
                out.push((key.clone(), value));
            }
        }
        check_response_size(bytes)?;
    }
    Ok(out)
}

pub(super) fn value_bytes(found: &Option<RawValue>) -> usize {
    found.as_ref().map_or(0, |value| value.value.len())
}

#[allow(clippy::ptr_arg, reason = "`point_read` passes a reference to its result type")]
fn pairs_bytes(found: &Vec<(Bytes, RawValue)>) -> usize {
    found.iter().map(|(key, value)| key.len() + value.value.len()).sum()
}
