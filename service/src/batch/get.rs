//! Gets that share a read view.
//!
//! Nothing here waits: not for a lease, a disk, or room for an answer. A get that would have to is left to be served by itself.

use std::rc::Rc;

use base::{Instant, RegionId};
use bytes::Bytes;
use mvcc::raw::{RawMode, RawReader, RawValue};
use mvcc::txn::TimeStamp;
use prost::Message as _;
use proto::kvrpcpb::{Context, RawGetResponse};
use proto::shallow::tag;
use proto::shallow::wire::{Fields, bytes_len, put_bytes};

use super::Together;
use crate::TikvService;
use crate::raw::read::keep_row;
use crate::request::{Request, region_view};
use crate::tracker::Ledger;
use engine::{RegionView, Tier};
use shard::{KeyKind, RegionRead, Row, Shard};

/// Fields of `kvrpcpb.RawGetRequest`, and one of `RawGetResponse`.
const KEY: u32 = 2;
const CF: u32 = 3;
const VALUE: u32 = 3;

impl TikvService {
    /// The answer to each of these gets, in their order; nothing for one that is to be served by itself. `get`: the body of a request.
    pub(crate) fn get_together<T>(
        self: &Rc<Self>,
        gets: &Together<T>,
        get: impl Fn(&T) -> &Bytes,
        arrived: Instant,
    ) -> Vec<Option<Bytes>> {
        let Some(mut reading) = Reading::begin(self, &gets.context, arrived) else {
            return vec![None; gets.requests.len()];
        };
        let answers: Vec<_> = gets.requests.iter().map(|request| reading.answer(get(request))).collect();
        let (ledger, region) = (&reading.request.ledger, RegionId(reading.read.region.id));
        let answered = answers.iter().flatten().count();
        let shared = answered.saturating_sub(1) as u64;
        reading.shard.note_read(region, ledger.keys, ledger.bytes);
        reading.shard.note_shared(region, shared);
        self.metrics.shared_reads.update(|before| before + shared);
        self.metrics.done(tag::RAW_GET, answered, ledger, executor::now());
        answers
    }
}

/// The key of a get, unless that is malformed or names a family.
fn key_of(body: &Bytes) -> Option<Bytes> {
    let mut key = &[][..];
    for field in Fields::of(body) {
        match field.ok()? {
            (KEY, value) => key = value.message(KEY).ok()?,
            (CF, _) => return None,
            _ => {}
        }
    }
    Some(body.slice_ref(key))
}

/// What the gets share.
struct Reading {
    request: Request,
    context: Context,
    reader: RawReader,
    shard: Rc<Shard>,
    read: RegionRead,
    /// Until a block is missing: then others may be, and whoever goes alone would look for them a second time.
    view: Option<RegionView>,
}

impl Reading {
    /// If the region's leader is here, and may read now.
    fn begin(service: &Rc<TikvService>, context: &Bytes, arrived: Instant) -> Option<Reading> {
        let context = Context::decode(context.clone()).ok()?;
        let request =
            Request::new(service.clone(), None, Ledger { arrived, started: executor::now(), ..Ledger::default() });
        let reader = request.reader(&context, "", []).ok()?;
        let shard = request.shard(&context).ok()?;
        if context.replica_read || context.stale_read || shard.lacks_lease(RegionId(context.region_id)) {
            return None;
        }
        let read = shard.read(&context, TimeStamp::MAX).ok()?;
        Some(Reading { request, context, reader, shard, view: Some(region_view(&read, Tier::Cache)), read })
    }

    fn answer(&mut self, body: &Bytes) -> Option<Bytes> {
        let key = key_of(body)?;
        self.request.reader(&self.context, "", [&key]).ok()?;
        self.request.check_keys(&self.read, [&key]).ok()?;
        self.answer_by_row(&key).or_else(|| self.answer_by_engine(&key))
    }

    fn answer_by_row(&mut self, key: &[u8]) -> Option<Bytes> {
        let answer = |row: Row<&[u8]>| {
            let is_alive = RawValue { value: row.value, expires: row.time, deleted: false }.is_alive(self.reader.now);
            if is_alive { found(&mut self.request, row.value) } else { None }
        };
        match self.reader.mode {
            RawMode::V2 => self.shard.with_row(&self.read, KeyKind::Raw, &RawMode::V2.prefix(key), answer)?,
            _ => self.shard.with_row(&self.read, KeyKind::Raw, key, answer)?,
        }
    }

    /// If the engine has the key's blocks in memory.
    fn answer_by_engine(&mut self, key: &[u8]) -> Option<Bytes> {
        let miss_rate = &self.request.service.miss_rate;
        let looked = mvcc::raw::get(self.view.as_ref().filter(|_| !miss_rate.is_high())?, self.reader, key);
        miss_rate.record(&looked);
        let Some(value) = looked.inspect_err(|_| self.view = None).ok()? else {
            return Some(proto::rpc::encode(&RawGetResponse { not_found: true, ..Default::default() }));
        };
        keep_row(&self.shard, &self.read, self.reader, key, &value);
        found(&mut self.request, &value.value)
    }
}

/// The answer with this value, if there is room for it.
fn found(request: &mut Request, value: &[u8]) -> Option<Bytes> {
    let room = Some(&request.service.room).filter(|room| room.has_room(value.len()))?;
    request.ledger.keys += 1;
    request.ledger.bytes += value.len() as u64;
    let mut answer = Vec::with_capacity(bytes_len(VALUE, value));
    put_bytes(VALUE, value, &mut answer);
    Some(room.answer(answer))
}
