//! Gets that share one snapshot. [`TxnGetGroup`] serves the transactional ones.
//!
//! This path never waits for a lease, the disk or the memory quota. A get that must wait is served individually.

use std::rc::Rc;

use base::{Instant, RegionId};
use bytes::Bytes;
use mvcc::raw::{RawMode, RawReader, RawValue};
use mvcc::txn::TimeStamp;
use prost::Message as _;
use proto::kvrpcpb::{Context, RawGetResponse};
use proto::shallow::tag;
use proto::shallow::wire::Fields;

use super::RequestGroup;
use crate::TikvService;
use crate::dispatch::burst::Burst;
use crate::raw::read::cache_row;
use crate::raw::{check_keys, check_raw_keys, check_raw_request};
use crate::request::{Request, region_view};
use crate::shared::Usage;
use crate::state::meter::Marks;
use crate::txn::TxnGetGroup;
use crate::types::tracker::Tracker;
use engine::{RegionView, Tier};
use shard::read::lacks_lease;
use shard::{KeyKind, Origin, RegionRead, Shard};

/// Field numbers of `kvrpcpb.RawGetRequest` (`KEY`, `CF`) and `RawGetResponse` (`VALUE`).
const CONTEXT: u32 = 1;
const KEY: u32 = 2;
const VALUE: u32 = 3;

/// By how many the misses of a group may exceed its hits before the remaining gets are served individually.
const INITIAL_CREDIT: u32 = 3;

impl TikvService {
    /// Returns each get's response in order, or `None` if it must be served individually. `get` extracts the body
    /// and the time of arrival, and `origin` the client.
    pub(crate) fn get_group<T>(
        self: &Rc<Self>,
        tag: u32,
        gets: &RequestGroup<T>,
        get: impl Fn(&T) -> (&Bytes, Instant),
        origin: impl Fn(&T) -> Origin,
        burst: &Burst,
    ) -> Vec<Option<Bytes>> {
        let (first, arrived) = get(&gets.requests[0]);
        // The groups read the clock anyway.
        let charge = |context: &Context,
                      (started, ended): (Instant, Instant),
                      (read_keys, read_bytes),
                      responses: &[Option<Bytes>]| {
            let cpu_nanos = ended.0.saturating_sub(started.0);
            let mut usage = Usage { cpu_nanos, read_keys, read_bytes, ..Usage::default() };
            for (request, response) in gets.requests.iter().zip(responses) {
                if let Some(response) = response {
                    usage.requests += 1;
                    usage.request_bytes += get(request).0.len() as u64;
                    usage.response_bytes += response.len() as u64;
                }
            }
            self.meter.charge_group((Marks::of(tag, context), first), &gets.requests, &origin, &usage);
        };
        if tag == tag::GET {
            let started = executor::now();
            let may_start = burst.may_continue(started);
            let mut group = may_start.then(|| TxnGetGroup::new(self, &gets.context, arrived)).flatten();
            let respond = |request| {
                let (body, arrived) = get(request);
                group.as_mut().filter(|group| burst.may_continue(group.now))?.get(
                    body,
                    (arrived, origin(request)),
                    &burst.arena,
                    |bytes| burst.charge(bytes),
                )
            };
            let responses: Vec<_> = gets.requests.iter().map(respond).collect();
            if let Some(group) = group.as_ref().filter(|_| self.meter.is_on()) {
                charge(&group.context, (started, group.now), group.found, &responses);
            }
            return responses;
        }
        let Some(mut shared_read) = SharedRead::new(self, &gets.context, arrived) else {
            return vec![None; gets.requests.len()];
        };
        let responses: Vec<_> =
            gets.requests.iter().map(|request| shared_read.get(get(request).0, origin(request), burst)).collect();
        let (tracker, region) = (&shared_read.request.tracker, RegionId(shared_read.read.region.id));
        let served = responses.iter().flatten().count();
        let shared = served.saturating_sub(1) as u64;
        shared_read.shard.record_read(region, tracker.keys, tracker.bytes);
        shared_read.shard.record_shared_reads(region, shared);
        self.metrics.shared_reads.update(|before| before + shared);
        let now = executor::now();
        shared_read.request.observe(tag::RAW_GET, served, now);
        if self.meter.is_on() {
            charge(&shared_read.context, (tracker.started, now), (tracker.keys, tracker.bytes), &responses);
        }
        responses
    }
}

/// Returns the key of a get, or `None` if the get is malformed or has another field, such as a CF.
fn key_of(body: &Bytes) -> Option<Bytes> {
    let mut key = &[][..];
    for field in Fields::new(body) {
        match field.ok()? {
            (KEY, value) => key = value.message(KEY).ok()?,
            (CONTEXT, _) => {}
            _ => return None,
        }
    }
    Some(body.slice_ref(key))
}

/// The state that the gets of a group share.
struct SharedRead {
    request: Request,
    context: Context,
    reader: RawReader,
    shard: Rc<Shard>,
    read: RegionRead,
    view: RegionView,
    /// Rises with each engine lookup that succeeds, and falls with each that needs the disk. At zero the lookups stop,
    /// because the individual path repeats those that miss.
    credit: u32,
}

impl SharedRead {
    /// Returns `None` unless the local peer is the leader and can read without waiting.
    fn new(service: &Rc<TikvService>, context: &Bytes, arrived: Instant) -> Option<SharedRead> {
        let context = Context::decode(context.clone()).ok().filter(|_| service.host.node.resources.mirror.is_open())?;
        let request =
            Request::new(service.clone(), None, Tracker { arrived, started: executor::now(), ..Tracker::default() });
        let reader = check_raw_request(&request, &context, "", []).ok()?;
        let shard = request.shard(&context).ok()?;
        if context.replica_read || context.stale_read || lacks_lease(&shard, RegionId(context.region_id)) {
            return None;
        }
        let read = shard.read(&context, TimeStamp::MAX).ok()?;
        let view = region_view(&read, Tier::Cache);
        Some(SharedRead { request, context, reader, shard, read, view, credit: INITIAL_CREDIT })
    }

    fn get(&mut self, body: &Bytes, origin: Origin, burst: &Burst) -> Option<Bytes> {
        self.request.origin = origin;
        let key = key_of(body)?;
        check_raw_keys(&self.request, &self.context, "", [&key]).ok()?;
        check_keys(&self.request, &self.read, [&key]).ok()?;
        self.get_from_row_cache(&key, burst).or_else(|| self.get_from_block_cache(&key, burst))
    }

    fn get_from_row_cache(&mut self, key: &[u8], burst: &Burst) -> Option<Bytes> {
        let row = match self.reader.mode {
            RawMode::V2 => self.shard.borrow_row(&self.read, KeyKind::Raw, &RawMode::V2.prefix(key))?,
            _ => self.shard.borrow_row(&self.read, KeyKind::Raw, key)?,
        };
        let is_alive = RawValue { value: &*row.value, expires: row.time, deleted: false }.is_alive(self.reader.now);
        if is_alive { encode_value(&mut self.request, &row.value, burst) } else { None }
    }

    fn get_from_block_cache(&mut self, key: &[u8], burst: &Burst) -> Option<Bytes> {
        if self.credit == 0 || !burst.has_space() {
            return None;
        }
        let result = mvcc::raw::get(&self.view, self.reader, key);
        self.credit = if result.is_ok() { self.credit + 1 } else { self.credit - 1 };
        let Some(value) = result.ok()? else {
            return Some(proto::rpc::encode(&RawGetResponse { not_found: true, ..Default::default() }));
        };
        cache_row(&self.shard, &self.read, self.reader, key, &value);
        encode_value(&mut self.request, &value.value, burst)
    }
}

/// Encodes the response for `value`, or returns `None` if the burst or the response quota is exhausted.
fn encode_value(request: &mut Request, value: &[u8], burst: &Burst) -> Option<Bytes> {
    let quota = Some(&request.service.response_quota)
        .filter(|quota| burst.charge(value.len()) && quota.has_space(&request.origin, value.len()))?;
    request.tracker.keys += 1;
    request.tracker.bytes += value.len() as u64;
    Some(burst.arena.encode(VALUE, value, &[], quota, &request.origin))
}
