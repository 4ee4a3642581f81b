//! Transactional gets that share their context, region checks, snapshot and iterator.
//!
//! This path never waits and reports no error. A get that needs either is served individually.

use std::rc::Rc;

use base::{Instant, RegionId};
use bytes::Bytes;
use engine::{RegionView, Tier};
use mvcc::txn::{self, Found, Isolation, ReadOptions, Reader, TimeStamp, key};
use prost::Message as _;
use proto::kvrpcpb::{Context, GetResponse};
use proto::shallow::tag;
use proto::shallow::wire::Fields;
use shard::read::lease_end;
use shard::{InjectedBug, KeyKind, RegionRead, Shard};

use super::gc_horizon;
use super::read::cache_committed;
use super::{check_inside, check_txn, read_options};
use crate::TikvService;
use crate::request::{Request, region_view};
use crate::types::arena::Arena;
use crate::types::details::Details;
use crate::types::response::Encode as _;
use crate::types::tracker::Tracker;

/// Field numbers of `kvrpcpb.GetRequest`.
const CONTEXT: u32 = 1;
const KEY: u32 = 2;
const VERSION: u32 = 3;
/// Field numbers of `kvrpcpb.GetResponse`.
const VALUE: u32 = 3;
const DETAILS: u8 = 6;

/// Write records that one get may visit.
const STEPS_MAX: u64 = 32;
/// By how many the failed lookups may exceed the others before the rest of the group makes none.
const INITIAL_CREDIT: u32 = 3;

/// The state that the gets of a group share. It must not be held across an await: a memory lock could be released
/// meanwhile, and the snapshot would lack its commit.
pub(crate) struct TxnGetGroup {
    request: Request,
    pub(crate) context: Context,
    options: ReadOptions,
    shard: Rc<Shard>,
    read: RegionRead,
    view: RegionView,
    /// The first timestamp that the lease cannot serve.
    lease_end: TimeStamp,
    /// The encoded key of the current get.
    encoded: Vec<u8>,
    credit: u32,
    served: u64,
    /// The keys and bytes that all gets have found.
    pub(crate) found: (u64, u64),
    /// When the last get ended.
    pub(crate) now: Instant,
}

impl TxnGetGroup {
    /// Returns `None` unless the local peer is the leader and can read without waiting.
    pub(crate) fn new(service: &Rc<TikvService>, context: &Bytes, arrived: Instant) -> Option<TxnGetGroup> {
        let (context, now) = (Context::decode(context.clone()).ok()?, executor::now());
        let request = Request::new(service.clone(), None, Tracker { arrived, ..Tracker::default() });
        let shard = request.shard(&context).ok()?;
        if context.replica_read || context.stale_read {
            return None;
        }
        let lease_end = lease_end(&shard, RegionId(context.region_id))?;
        let read = shard.read(&context, TimeStamp::MAX).ok()?;
        let (options, view) = (read_options(&request, &context, 0), region_view(&read, Tier::Cache));
        let (encoded, credit) = (Vec::new(), INITIAL_CREDIT);
        Some(TxnGetGroup {
            request,
            context,
            options,
            shard,
            read,
            view,
            lease_end,
            encoded,
            credit,
            served: 0,
            found: (0, 0),
            now,
        })
    }

    /// Returns the encoded response. `may_copy` is asked with the size of the value.
    pub(crate) fn get(
        &mut self,
        body: &Bytes,
        (arrived, origin): (Instant, shard::Origin),
        arena: &Arena,
        may_copy: impl FnOnce(usize) -> bool,
    ) -> Option<Bytes> {
        self.request.origin = origin;
        self.request.tracker = Tracker {
            arrived,
            started: self.now,
            snapshot: self.now,
            snapshot_wait: Some(std::time::Duration::ZERO),
            ..Tracker::default()
        };
        if self.request.deadline_of(&self.context).is_some_and(|deadline| self.now >= deadline) {
            return None;
        }
        let key = self.check(body)?;
        let shard = self.shard.clone();
        let is_cacheable = self.options.isolation != Isolation::ReadCommittedCheckTs;
        let cached = is_cacheable.then(|| shard.borrow_row(&self.read, KeyKind::Txn, &self.encoded)).flatten();
        // A row's time is the timestamp from which its value is valid.
        let response = match cached.filter(|row| row.time <= self.options.ts.0) {
            Some(row) => self.respond(Some(&row.value), arena, may_copy),
            None => self.find_in_engine(&key).and_then(|found| self.respond(found.value.as_deref(), arena, may_copy)),
        };
        if response.is_none() {
            self.now = executor::now();
        }
        response
    }

    /// Checks a get against its region and the memory locks, and sets `encoded` and the timestamp. Returns its key.
    fn check(&mut self, body: &Bytes) -> Option<Bytes> {
        let (key, ts) =
            parse(body).filter(|(_, ts)| !super::is_no_timestamp(ts.0) && (*ts < self.lease_end || ts.is_max()))?;
        let (concurrency, config) = (&self.request.service.concurrency, &self.shard.ctx.config);
        check_txn(&self.request, &self.context, [&key]).ok().filter(|()| concurrency.is_known_valid(ts))?;
        self.request.check_readable(&self.context, ts).ok()?;
        self.options.ts = ts;
        if !config.is_injected(InjectedBug::ReadSkipsMaxTsUpdate) {
            concurrency.update_max_ts(ts);
        }
        if !config.is_injected(InjectedBug::GroupedGetSkipsMemoryLocks) {
            concurrency.check(&key, &self.options).ok()?;
        }
        self.encoded.clear();
        base::codec::encode_memcomparable(&key, &mut self.encoded);
        check_inside(&self.request, &self.read, [&self.encoded]).ok()?;
        Some(key)
    }

    fn find_in_engine(&mut self, key: &Bytes) -> Option<Found> {
        self.credit = self.credit.checked_sub(1)?;
        let reader = Reader::limited(&self.view, STEPS_MAX);
        let found = engine::rocks::attempt(|| txn::find(&reader, key, &self.options)).0.ok()?;
        self.credit += 2;
        self.request.tracker.entries_visited = reader.stats().entries_visited;
        shard::gc::record_scan(&self.shard, RegionId(self.context.region_id), reader.stats().entries_visited, 1);
        cache_committed(&self.shard, &self.read, &self.encoded, &found);
        Some(found)
    }

    /// Copies the value that was read into its response, unless GC may have removed it or memory is short.
    fn respond(&mut self, value: Option<&[u8]>, arena: &Arena, may_copy: impl FnOnce(usize) -> bool) -> Option<Bytes> {
        let range = std::iter::once_with(|| (self.encoded.clone(), key::after(&self.encoded)));
        gc_horizon::check_read(&self.read, self.options.ts, range.clone()).ok()?;
        self.request.check_history(self.options.ts, range).ok()?;
        let (bytes, Request { service, tracker, origin, .. }) = (value.map_or(0, <[u8]>::len), &mut self.request);
        if !may_copy(bytes) || !service.response_quota.has_space(origin, bytes) {
            self.credit = 0;
            return None;
        }
        self.now = executor::now();
        (tracker.keys, tracker.bytes) = (value.is_some().into(), bytes as u64);
        self.found = (self.found.0 + tracker.keys, self.found.1 + tracker.bytes);
        self.shard.record_read(RegionId(self.context.region_id), tracker.keys, tracker.bytes);
        let (details, quota) = (Details::new(DETAILS, tracker, self.now), &service.response_quota);
        let response = match value {
            Some(value) => arena.encode(VALUE, value, details.as_bytes(), quota, origin),
            None => GetResponse { not_found: true, ..Default::default() }.encode_with(details.as_bytes()).into(),
        };
        self.request.observe(tag::GET, 1, self.now);
        self.served += 1;
        Some(response)
    }
}

impl Drop for TxnGetGroup {
    fn drop(&mut self) {
        let Some(shared) = self.served.checked_sub(1) else {
            return self.shard.forget_read(RegionId(self.context.region_id));
        };
        self.shard.record_shared_reads(RegionId(self.context.region_id), shared);
        self.request.service.metrics.shared_reads.update(|before| before + shared);
    }
}

/// Returns the key and the timestamp of a get, unless it is malformed or has further options.
fn parse(body: &Bytes) -> Option<(Bytes, TimeStamp)> {
    let (mut key, mut ts) = (&[][..], 0);
    for field in Fields::new(body) {
        match field.ok()? {
            (CONTEXT, _) => {}
            (KEY, value) => key = value.message(KEY).ok()?,
            (VERSION, value) => ts = value.varint(VERSION).ok()?,
            _ => return None,
        }
    }
    Some((body.slice_ref(key), TimeStamp(ts)))
}
