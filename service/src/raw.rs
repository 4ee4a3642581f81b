//! A request at the core of its region (decode, check, encode), and the raw reads.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::{Instant, RegionId};
use bytes::Bytes;
use executor::Class;
use mvcc::raw::{Checksum, RawMode, RawRange, RawReader, RawValue, ScanOptions, ScanState, Step, batch_ranges};
use mvcc::txn::TimeStamp;
use mvcc::{Cf, ReadError};
use proto::kvrpcpb::{self as kv, Context};
use proto::rpc::LocalFuture;
use proto::shallow::tag;

use super::errors::region_error;
use super::ledger::Ledger;
use super::room::{ANSWER_BYTES_MAX, Share};
use super::walk::Walk;
use super::{TikvService, command};
use engine::{RegionView, Tier};
use shard::{
    Answered, ApiMode, KeyKind, RegionError, RegionRead, Row, Shard, SplitError, check_store, cuts_inside, split_at,
};

/// How long a request waits for a merge of its region to be over. Most take some milliseconds, and a client that is refused
/// pauses for longer, or gives up: stock Rust clients do so after ten refusals.
const MERGE_WAIT: Duration = Duration::from_millis(800);

/// Entries that a scan looks at before it lets others run.
const SCAN_SLICE: usize = 256;

/// The same for a long one while it is on the core, where a whole slice would take several times its share of a turn.
const SHORT_SLICE: usize = 64;

/// Bytes that a scan takes on a helper before it asks its core for more room.
const BYTES_PER_TRIP: u64 = 1 << 20;

/// Keys of a batch that are read at once.
const KEYS_AT_ONCE: usize = 32;

/// Most bytes of an answer that come from rows in memory. What else it has is counted as it is read.
const ROWS_BYTES_MAX: usize = 1 << 20;

/// Whole slices after which a scan leaves the core: it is long, and helpers are there for that.
const SLICES_ON_CORE: usize = 16;

/// Why a command did not do what it was asked.
pub(super) enum Refusal {
    /// The region.
    Region(RegionError),
    /// The request itself; the text for its `error` field.
    Request(String),
    /// A valid read that the engine failed, or whose answer is too large.
    Read(String),
    /// A key, for a transaction.
    Key(Box<kv::KeyError>),
    /// The region, in the words of its leader on another store.
    Relayed(Box<proto::errorpb::Error>),
}

impl From<RegionError> for Refusal {
    fn from(error: RegionError) -> Self {
        Refusal::Region(error)
    }
}

impl From<ReadError> for Refusal {
    fn from(error: ReadError) -> Self {
        Refusal::Read(error.to_string())
    }
}

/// An answer that can say no.
pub(super) trait Refuse: Default + prost::Message {
    /// An answer with only a region error.
    fn region(error: proto::errorpb::Error) -> Self;
    /// An answer with only an error text.
    fn request(error: String) -> Self;
    /// An answer to a read that has failed.
    fn read(error: String) -> Self {
        Self::request(error)
    }
    /// An answer with only a key error, which no raw command meets.
    fn key(error: kv::KeyError) -> Self {
        Self::request(format!("{error:?}"))
    }
    /// Where it says what it took, if it can.
    fn exec_details(&mut self) -> Option<&mut Option<kv::ExecDetailsV2>> {
        None
    }
}

macro_rules! refuse {
    ($($answer:ty: $text:expr $(, $read:ident)?;)+) => {$(
        impl Refuse for $answer {
            fn region(error: proto::errorpb::Error) -> Self {
                Self { region_error: Some(error), ..Default::default() }
            }
            fn request(error: String) -> Self {
                let fill: fn(&mut Self, String) = $text;
                let mut answer = Self::default();
                fill(&mut answer, error);
                answer
            }
            $(fn read(error: String) -> Self {
                $read(error)
            })?
        }
    )+};
}

refuse! {
    kv::RawGetResponse: |answer, error| answer.error = error;
    kv::RawBatchGetResponse: |answer, error| answer.pairs = vec![abort(error)], list_failure;
    kv::RawPutResponse: |answer, error| answer.error = error;
    kv::RawBatchPutResponse: |answer, error| answer.error = error;
    kv::RawDeleteResponse: |answer, error| answer.error = error;
    kv::RawBatchDeleteResponse: |answer, error| answer.error = error;
    kv::RawScanResponse: |answer, error| answer.kvs = vec![abort(error)], list_failure;
    kv::RawBatchScanResponse: |answer, error| answer.kvs = vec![abort(error)], list_failure;
    kv::RawDeleteRangeResponse: |answer, error| answer.error = error;
    kv::RawGetKeyTtlResponse: |answer, error| answer.error = error;
    kv::RawCasResponse: |answer, error| answer.error = error;
    kv::RawChecksumResponse: |answer, error| answer.error = error;
    kv::RawCoprocessorResponse: |answer, error| answer.error = error;
    kv::SplitRegionResponse: |answer, error| answer.region_error = Some(message(error));
    kv::ReadIndexResponse: |answer, error| answer.region_error = Some(message(error));
}

/// The failure of a command whose response has only a region error and a list of pairs.
///
/// TiKV reports it in a pair, which client-go's raw client takes for data, so here it is a region error. Clients retry most region
/// errors until their backoff ends and then lose the text. `RaftEntryTooLarge` is the kind that they return at once, with the message.
fn list_failure<A: Refuse>(error: String) -> A {
    let raft_entry_too_large = Some(proto::errorpb::RaftEntryTooLarge::default());
    A::region(proto::errorpb::Error { raft_entry_too_large, ..message(error) })
}

fn answer_too_large() -> String {
    format!("the answer is larger than {} MiB: lower the limit or ask for fewer keys", ANSWER_BYTES_MAX >> 20)
}

fn abort(error: String) -> kv::KvPair {
    kv::KvPair { error: Some(Box::new(kv::KeyError { abort: error, ..Default::default() })), ..Default::default() }
}

fn message(text: String) -> proto::errorpb::Error {
    proto::errorpb::Error { message: text, ..Default::default() }
}

pub(super) type Outcome<T> = Result<T, Refusal>;

/// One request at the core of its region.
pub(super) struct Request {
    pub(super) service: Rc<TikvService>,
    pub(super) deadline: Option<Instant>,
    pub(super) ledger: Ledger,
    /// What the answer takes while it is made.
    pub(super) share: Share,
    /// The region that it has looked up.
    pub(super) region: Cell<Option<RegionId>>,
}

/// Serves one encoded request on this core.
pub(super) fn execute(request: Request, number: u32, body: Bytes) -> LocalFuture<Answered> {
    use command as own;
    match number {
        tag::RAW_GET => request.serve(number, body, async |r, m: kv::RawGetRequest| r.get(m).await),
        tag::RAW_BATCH_GET => request.serve(number, body, async |r, m| r.batch_get(m).await),
        tag::RAW_PUT => request.serve(number, body, async |r, m| r.put(m).await),
        tag::RAW_BATCH_PUT => request.serve(number, body, async |r, m| r.batch_put(m).await),
        tag::RAW_DELETE => request.serve(number, body, async |r, m| r.delete(m).await),
        tag::RAW_BATCH_DELETE => request.serve(number, body, async |r, m| r.batch_delete(m).await),
        tag::RAW_SCAN => request.serve(number, body, async |r, m| r.scan(m).await),
        tag::RAW_BATCH_SCAN => request.serve(number, body, async |r, m| r.batch_scan(m).await),
        tag::RAW_DELETE_RANGE => request.serve(number, body, async |r, m| r.delete_range(m).await),
        tag::RAW_COPROCESSOR => request.serve(number, body, async |r, m| r.coprocessor(m).await),
        own::RAW_GET_KEY_TTL => request.serve(number, body, async |r, m| r.ttl(m).await),
        own::RAW_COMPARE_AND_SWAP => request.serve(number, body, async |r, m| r.compare_and_swap(m).await),
        own::RAW_CHECKSUM => request.serve(number, body, async |r, m| r.checksum(m).await),
        own::SPLIT_REGION => request.serve(number, body, async |r, m| r.split_region(m).await),
        other => Box::pin(std::future::ready(Answered::Malformed(format!("command {other} is not served")))),
    }
}

impl Request {
    pub(super) fn new(service: Rc<TikvService>, deadline: Option<Instant>, ledger: Ledger) -> Request {
        Request { service, deadline, ledger, share: Share::default(), region: Cell::new(None) }
    }

    /// The work of one request. Each command has a future of its own size: those of reads take half of what those of
    /// transactions do.
    pub(super) fn serve<M, A>(
        mut self,
        number: u32,
        body: Bytes,
        handler: impl AsyncFnOnce(&mut Request, M) -> Outcome<A> + 'static,
    ) -> LocalFuture<Answered>
    where
        M: prost::Message + Default + 'static,
        A: Refuse + 'static,
    {
        // Room first: what is made before there is room is made on the stack, and copied with all that it will ever hold.
        let future = Box::write(Box::new_uninit(), async move { self.answer(number, body, handler).await });
        Box::into_pin(future)
    }

    async fn answer<M, A>(
        &mut self,
        number: u32,
        body: Bytes,
        handler: impl AsyncFnOnce(&mut Request, M) -> Outcome<A>,
    ) -> Answered
    where
        M: prost::Message + Default,
        A: Refuse,
    {
        let bytes = body.len();
        let message = match M::decode(body) {
            Ok(message) => message,
            Err(error) => return Answered::Malformed(error.to_string()),
        };
        self.ledger.started = executor::now();
        let service = self.service.clone();
        let outcome = match service.requests.enter(bytes).await {
            Ok(_entered) => handler(self, message).await,
            Err(error) => Err(error.into()),
        };
        let now = executor::now();
        let answer = match outcome {
            Ok(mut answer) => {
                if let Some(details) = answer.exec_details() {
                    *details = Some(self.ledger.details(now));
                }
                answer
            }
            Err(Refusal::Region(RegionError::Moving(region))) => return Answered::Moving(region),
            Err(Refusal::Region(RegionError::Merging(region))) if now.since(self.ledger.arrived) < MERGE_WAIT => {
                return Answered::Moving(region);
            }
            // It has left for another core since it was looked up here; nothing was proposed.
            Err(Refusal::Region(RegionError::RegionNotFound(region)))
                if self.service.host.route(region) != self.service.host.core =>
            {
                return Answered::Moving(region);
            }
            Err(Refusal::Region(RegionError::Undetermined)) => {
                super::ledger::count(&self.service.metrics.undetermined);
                self.service.metrics.done(number, 1, &self.ledger, now);
                return Answered::Undetermined;
            }
            Err(Refusal::Region(error)) => {
                super::ledger::count(&self.service.metrics.region_errors);
                A::region(region_error(error))
            }
            Err(Refusal::Relayed(error)) => {
                super::ledger::count(&self.service.metrics.region_errors);
                A::region(*error)
            }
            Err(Refusal::Request(error)) => A::request(error),
            Err(Refusal::Read(error)) => self.read_failure(error),
            Err(Refusal::Key(error)) => A::key(*error),
        };
        self.service.metrics.done(number, 1, &self.ledger, now);
        Answered::Bytes(self.service.room.answer(answer.encode_to_vec()))
    }

    /// The earlier of the call's deadline and the command's own.
    pub(super) fn deadline_of(&self, context: &Context) -> Option<Instant> {
        let longest = context.max_execution_duration_ms;
        let own = (longest > 0).then(|| self.ledger.arrived + Duration::from_millis(longest));
        [self.deadline, own].into_iter().flatten().min()
    }

    pub(super) fn shard(&self, context: &Context) -> Result<Rc<Shard>, RegionError> {
        if self.deadline_of(context).is_some_and(|deadline| executor::now() >= deadline) {
            return Err(RegionError::DeadlineExceeded);
        }
        // Before the look-up: a region that this store never had is of no interest to a client that means another.
        check_store(self.service.host.node.store, context)?;
        self.region.set(Some(RegionId(context.region_id)));
        self.service.host.local(RegionId(context.region_id))
    }

    /// The response to a failed read. Where this replica is corrupt and others exist, clients retry and reach one of them.
    fn read_failure<A: Refuse>(&self, error: String) -> A {
        let is_replicated =
            |region: &RegionId| self.service.host.local(*region).is_ok_and(|shard| shard.begin_repair(*region));
        match self.region.get().filter(|_| error.contains("Corruption")).filter(is_replicated) {
            Some(region) => {
                let not_leader = region_error(RegionError::NotLeader { region, leader: None });
                A::region(proto::errorpb::Error { message: error, ..not_leader })
            }
            None => A::read(error),
        }
    }

    fn mode(&self) -> RawMode {
        match self.service.host.node.api {
            ApiMode::V1 => RawMode::V1,
            ApiMode::V1Ttl => RawMode::V1Ttl,
            ApiMode::V2 => RawMode::V2,
        }
    }

    /// The checks of `compat/4-store.md` 4.2: API version, family, and the mode byte of every key.
    pub(super) fn reader<'a>(
        &self,
        context: &Context,
        cf: &str,
        keys: impl IntoIterator<Item = &'a Bytes>,
    ) -> Outcome<RawReader> {
        let mode = self.mode();
        self.check_api(context)?;
        let cf = match (mode, cf) {
            (RawMode::V2, "") => Cf::Default,
            (RawMode::V2, other) => {
                return Err(Refusal::Request(format!("cf is deprecated in API V2, cf name: {other}")));
            }
            (_, name) => match Cf::from_name(name) {
                Some(Cf::Raft) | None => return Err(Refusal::Request(format!("invalid cf name: {name}"))),
                Some(cf) => cf,
            },
        };
        for key in keys {
            if mode == RawMode::V2 && key.first() != Some(&b'r') {
                let (storage, key) = (self.storage_version(), shard::hex(key));
                return Err(Refusal::Request(format!(
                    "invalid key mode, command: raw, storage_api_version: {storage}, key: {key}"
                )));
            }
        }
        // Where nothing expires, nobody asks for the time.
        let now = if mode.has_ttl() { executor::unix_time().seconds() } else { 0 };
        Ok(RawReader { mode, cf, now })
    }

    pub(super) fn storage_version(&self) -> &'static str {
        match self.service.host.node.api {
            ApiMode::V1 => "V1",
            ApiMode::V1Ttl => "V1ttl",
            ApiMode::V2 => "V2",
        }
    }

    fn check_api(&self, context: &Context) -> Outcome<()> {
        let expected = match self.service.host.node.api {
            ApiMode::V1 | ApiMode::V1Ttl => kv::ApiVersion::V1,
            ApiMode::V2 => kv::ApiVersion::V2,
        };
        if context.api_version == expected as i32 {
            return Ok(());
        }
        let asked = kv::ApiVersion::try_from(context.api_version).map_or("unknown", |version| version.as_str_name());
        let storage = self.storage_version();
        Err(Refusal::Request(format!(
            "api version does not match, command: raw, storage_api_version: {storage}, req_api_version: {asked}"
        )))
    }

    /// A range of API V2 must lie within the raw keys of one keyspace byte.
    pub(super) fn check_range(&self, start: &[u8], end: &[u8]) -> Outcome<()> {
        let raw = |key: &[u8]| key.first() == Some(&b'r');
        if self.mode() != RawMode::V2 || (raw(start) && (raw(end) || end == b"s")) {
            return Ok(());
        }
        Err(Refusal::Request(format!(
            "invalid key range mode, command: raw, storage_api_version: V2, range: ({}, {})",
            shard::hex(start),
            shard::hex(end)
        )))
    }

    /// A client's keys as the region's bounds know them.
    pub(super) fn check_keys<'a>(&self, read: &RegionRead, keys: impl IntoIterator<Item = &'a Bytes>) -> Outcome<()> {
        let mode = self.mode();
        for key in keys {
            let (start, end) = (&read.region.start_key, &read.region.end_key);
            let inside = match mode {
                RawMode::V2 => base::keys::contains(start, end, &mode.prefix(key)),
                _ => base::keys::contains(start, end, key),
            };
            if !inside {
                let (key, region) = (key.to_vec(), Box::new((*read.region).clone()));
                return Err(RegionError::KeyNotInRegion { key, region }.into());
            }
        }
        Ok(())
    }

    /// A view for a read, which any peer may serve if the client says so.
    async fn view(&mut self, context: &Context) -> Result<(Rc<Shard>, RegionRead), RegionError> {
        if !context.replica_read && !context.stale_read {
            return self.view_of_leader(context).await;
        }
        let shard = self.shard(context)?;
        let read = shard.read_at_any_peer(context).await?;
        self.ledger.snapshot = executor::now();
        Ok((shard, read))
    }

    /// A view for what only a leader does.
    pub(super) fn view_of_leader(
        &mut self,
        context: &Context,
    ) -> impl Future<Output = Result<(Rc<Shard>, RegionRead), RegionError>> {
        self.view_of_leader_at(context, TimeStamp::MAX)
    }

    /// The same for a read at `ts`: a region in a flashback serves those of before.
    pub(super) async fn view_of_leader_at(
        &mut self,
        context: &Context,
        ts: TimeStamp,
    ) -> Result<(Rc<Shard>, RegionRead), RegionError> {
        let shard = self.shard(context)?;
        shard.lease(RegionId(context.region_id)).await?;
        let read = shard.read(context, ts)?;
        self.ledger.snapshot = executor::now();
        Ok((shard, read))
    }

    pub(super) fn missed(&mut self) {
        self.ledger.cache_misses += 1;
        super::ledger::count(&self.service.metrics.cache_misses);
    }

    fn found(&mut self, shard: &Shard, read: &RegionRead, keys: u64, bytes: u64) {
        self.ledger.keys += keys;
        self.ledger.bytes += bytes;
        shard.note_read(RegionId(read.region.id), keys, bytes);
    }

    async fn get(&mut self, message: kv::RawGetRequest) -> Outcome<kv::RawGetResponse> {
        let context = message.context.unwrap_or_default();
        let reader = self.reader(&context, &message.cf, [&message.key])?;
        let (shard, read) = self.view(&context).await?;
        self.check_keys(&read, [&message.key])?;
        let key = message.key;
        let found = match self.find_row(&shard, &read, reader, &key, 0) {
            Some(value) => Some(value),
            None => {
                let wanted = key.clone();
                let found =
                    self.look_one(&read, value_bytes, move |view| mvcc::raw::get(view, reader, &wanted)).await?;
                found.inspect(|value| keep_row(&shard, &read, reader, &key, value))
            }
        };
        Ok(match found {
            Some(value) => {
                self.found(&shard, &read, 1, value.value.len() as u64);
                kv::RawGetResponse { value: value.value, ..Default::default() }
            }
            None => kv::RawGetResponse { not_found: true, ..Default::default() },
        })
    }

    async fn batch_get(&mut self, message: kv::RawBatchGetRequest) -> Outcome<kv::RawBatchGetResponse> {
        let context = message.context.unwrap_or_default();
        let reader = self.reader(&context, &message.cf, &message.keys)?;
        let (shard, read) = self.view(&context).await?;
        self.check_keys(&read, &message.keys)?;
        let mut bytes = 0;
        let mut rows = Vec::with_capacity(message.keys.len());
        for key in &message.keys {
            let row = self.find_row(&shard, &read, reader, key, bytes);
            bytes += row.as_ref().map_or(0, |row| row.value.len());
            rows.push(row);
        }
        let missing = message.keys.iter().zip(&rows).filter(|(_, row)| row.is_none());
        let missing: Vec<Bytes> = missing.map(|(key, _)| key.clone()).collect();
        let mut looked = match missing.is_empty() {
            true => Vec::new(),
            false => self.look(&read, missing.len(), pairs_bytes, move |view| get_many(view, reader, &missing)).await?,
        }
        .into_iter()
        .peekable();
        let mut pairs = Vec::with_capacity(rows.len());
        for (key, row) in message.keys.into_iter().zip(rows) {
            // Those that were looked for come in the order of the keys, without those that are not there.
            let value = row.or_else(|| {
                let (_, value) = looked.next_if(|(found, _)| *found == key)?;
                keep_row(&shard, &read, reader, &key, &value);
                Some(value)
            });
            let Some(value) = value else { continue };
            self.found(&shard, &read, 1, (key.len() + value.value.len()) as u64);
            pairs.push(kv::KvPair { key, value: value.value, ..Default::default() });
        }
        Ok(kv::RawBatchGetResponse { pairs, ..Default::default() })
    }

    /// The value of a raw key, if it was read lately and there is room for it beside `before` bytes of the same answer.
    fn find_row(
        &self,
        shard: &Shard,
        read: &RegionRead,
        reader: RawReader,
        key: &[u8],
        before: usize,
    ) -> Option<RawValue> {
        if reader.cf != Cf::Default {
            return None;
        }
        let row = match reader.mode {
            RawMode::V2 => shard.find_row(read, KeyKind::Raw, &reader.mode.prefix(key)),
            _ => shard.find_row(read, KeyKind::Raw, key),
        }?;
        let has_room = self.has_room_for_row(before, &row);
        let found = RawValue { value: row.value, expires: row.time, deleted: false };
        (has_room && found.is_alive(reader.now)).then_some(found)
    }

    /// Whether an answer may have `row` beside `before` bytes without being counted.
    pub(super) fn has_room_for_row(&self, before: usize, row: &Row) -> bool {
        let bytes = before + row.value.len();
        bytes <= ROWS_BYTES_MAX && self.service.room.has_room(bytes)
    }

    async fn ttl(&mut self, message: kv::RawGetKeyTtlRequest) -> Outcome<kv::RawGetKeyTtlResponse> {
        let context = message.context.unwrap_or_default();
        let reader = self.reader(&context, &message.cf, [&message.key])?;
        if !reader.mode.has_ttl() {
            return Err(Refusal::Request("ttl is not enabled, but get ttl request".into()));
        }
        let (_, read) = self.view(&context).await?;
        self.check_keys(&read, [&message.key])?;
        let key = message.key;
        let found = self.look(&read, 1, |_| 0, move |view| mvcc::raw::get(view, reader, &key)).await?;
        Ok(match found {
            Some(value) => {
                let ttl = value.expires.saturating_sub(reader.now);
                kv::RawGetKeyTtlResponse { ttl, ..Default::default() }
            }
            None => kv::RawGetKeyTtlResponse { not_found: true, ..Default::default() },
        })
    }

    /// Walks over a range in slices: on the core while it is short and in memory, else on a helper.
    ///
    /// `before` are the bytes of the answer that were gathered by earlier scans of the same request.
    pub(super) async fn walk<W: Walk>(&mut self, read: &RegionRead, mut scan: W, before: u64) -> Outcome<W> {
        // Whoever must wait does so with empty hands.
        self.room().await?;
        let view = region_view(read, Tier::Cache);
        let mut step = scan.step(&view, SCAN_SLICE);
        for left in (0..SLICES_ON_CORE * SCAN_SLICE / SHORT_SLICE).rev() {
            match step {
                Ok(Step::Done) => {
                    self.hold(before + scan.bytes())?;
                    self.ledger.stepped += scan.stepped();
                    return Ok(scan);
                }
                Ok(Step::More) if left == 0 => break,
                Ok(Step::More) => {
                    self.hold(before + scan.bytes())?;
                    self.room().await?;
                    executor::yield_now().await;
                    // From here on it is a long one, and has what the class of those has of a turn.
                    let view = view.clone();
                    let slice = async move {
                        let step = scan.step(&view, SHORT_SLICE);
                        (scan, step)
                    };
                    (scan, step) = executor::spawn_local(Class::Scan, slice).await;
                }
                Err(ReadError::NotCached) => {
                    self.missed();
                    break;
                }
                Err(error) => return Err(error.into()),
            }
        }
        let view = view.at(Tier::Disk);
        // What a short scan reads is often read again, and stays in the block cache. A long one would push out what others need.
        let (mut fills, mut slices) = (read.fills_cache, SLICES_ON_CORE);
        loop {
            self.room().await?;
            // Counted ahead: many may stand in line for the helpers.
            self.hold(before + scan.bytes() + BYTES_PER_TRIP)?;
            let view = view.clone().fill_cache(fills);
            let work = move || {
                let enough = scan.bytes() + BYTES_PER_TRIP;
                for _ in 0..slices {
                    let step = scan.step(&view, SCAN_SLICE)?;
                    if step == Step::Done || scan.bytes() >= enough {
                        return Ok::<_, ReadError>((scan, step));
                    }
                    executor::give_way();
                }
                Ok((scan, Step::More))
            };
            (fills, slices) = (false, usize::MAX);
            let step;
            (scan, step) = executor::blocking(Class::Scan, work).await?;
            if step == Step::Done {
                self.ledger.stepped += scan.stepped();
                return Ok(scan);
            }
        }
    }

    /// Waits until there is room for more of the answer.
    pub(super) async fn room(&mut self) -> Outcome<()> {
        Ok(self.service.room.wait(&mut self.share).await?)
    }

    /// Counts what the answer takes so far.
    fn hold(&mut self, bytes: u64) -> Outcome<()> {
        if bytes > ANSWER_BYTES_MAX {
            return Err(Refusal::Read(answer_too_large()));
        }
        self.service.room.count(&mut self.share, bytes);
        Ok(())
    }

    async fn scan(&mut self, message: kv::RawScanRequest) -> Outcome<kv::RawScanResponse> {
        let context = message.context.unwrap_or_default();
        let reader = self.reader(&context, &message.cf, [])?;
        let range = if message.reverse {
            RawRange { start: message.end_key, end: message.start_key }
        } else {
            RawRange { start: message.start_key, end: message.end_key }
        };
        self.check_range(&range.start, &range.end)?;
        let options =
            ScanOptions { reverse: message.reverse, key_only: message.key_only, limit: message.limit as usize };
        let (shard, read) = self.view(&context).await?;
        self.check_reverse_start(&read, options, &range)?;
        let scan = ScanState::new(reader, options, &range, &read.region.start_key, &read.region.end_key);
        let pairs = self.walk(&read, scan, 0).await?.into_pairs();
        Ok(kv::RawScanResponse { kvs: self.pairs(&shard, &read, pairs), ..Default::default() })
    }

    /// A reverse scan must start in the region or at its end. From anywhere else it would return keys that are not the highest.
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

    fn pairs(&mut self, shard: &Shard, read: &RegionRead, pairs: Vec<(Bytes, RawValue)>) -> Vec<kv::KvPair> {
        let bytes = pairs.iter().map(|(key, value)| (key.len() + value.value.len()) as u64).sum();
        self.found(shard, read, pairs.len() as u64, bytes);
        pairs.into_iter().map(|(key, value)| kv::KvPair { key, value: value.value, ..Default::default() }).collect()
    }

    async fn batch_scan(&mut self, message: kv::RawBatchScanRequest) -> Outcome<kv::RawBatchScanResponse> {
        let context = message.context.unwrap_or_default();
        let reader = self.reader(&context, &message.cf, [])?;
        let asked: Vec<(Bytes, Bytes)> =
            message.ranges.into_iter().map(|range| (range.start_key, range.end_key)).collect();
        let ranges = batch_ranges(&asked, message.reverse).map_err(Refusal::Request)?;
        for range in &ranges {
            self.check_range(&range.start, &range.end)?;
        }
        let options =
            ScanOptions { reverse: message.reverse, key_only: message.key_only, limit: message.each_limit as usize };
        let (shard, read) = self.view(&context).await?;
        let mut kvs = Vec::new();
        let mut bytes = 0;
        for range in &ranges {
            self.check_reverse_start(&read, options, range)?;
            let scan = ScanState::new(reader, options, range, &read.region.start_key, &read.region.end_key);
            let scan = self.walk(&read, scan, bytes).await?;
            bytes += scan.bytes();
            let pairs = scan.into_pairs();
            kvs.extend(self.pairs(&shard, &read, pairs));
        }
        Ok(kv::RawBatchScanResponse { kvs, ..Default::default() })
    }

    async fn checksum(&mut self, message: kv::RawChecksumRequest) -> Outcome<kv::RawChecksumResponse> {
        let context = message.context.unwrap_or_default();
        let reader = self.reader(&context, "", [])?;
        if message.algorithm != kv::ChecksumAlgorithm::Crc64Xor as i32 {
            return Err(Refusal::Request(format!("unknown checksum algorithm {}", message.algorithm)));
        }
        let (_, read) = self.view(&context).await?;
        let mut sum = Checksum::default();
        for range in message.ranges {
            self.check_range(&range.start_key, &range.end_key)?;
            let range = RawRange { start: range.start_key, end: range.end_key };
            let options = ScanOptions { reverse: false, key_only: false, limit: usize::MAX };
            let mut scan = ScanState::new(reader, options, &range, &read.region.start_key, &read.region.end_key);
            let view = region_view(&read, Tier::Disk).fill_cache(false);
            let work = move || {
                let mut sum = Checksum::default();
                loop {
                    let step = scan.step(&view, SCAN_SLICE)?;
                    for (key, value) in scan.drain_pairs() {
                        sum.add(&key, &value.value);
                    }
                    if step == Step::Done {
                        return Ok::<_, ReadError>(sum);
                    }
                    executor::give_way();
                }
            };
            let part = executor::blocking(Class::Scan, work).await?;
            sum.checksum ^= part.checksum;
            sum.pairs += part.pairs;
            sum.bytes += part.bytes;
        }
        let Checksum { checksum, pairs, bytes } = sum;
        Ok(kv::RawChecksumResponse { checksum, total_kvs: pairs, total_bytes: bytes, ..Default::default() })
    }

    async fn coprocessor(&mut self, message: kv::RawCoprocessorRequest) -> Outcome<kv::RawCoprocessorResponse> {
        Err(Refusal::Request(format!("Coprocessor plugin '{}' not found", message.copr_name)))
    }

    async fn split_region(&mut self, message: kv::SplitRegionRequest) -> Outcome<kv::SplitRegionResponse> {
        let context = message.context.unwrap_or_default();
        let (shard, read) = self.view_of_leader(&context).await?;
        #[allow(deprecated, reason = "old clients send one key in its own field")]
        let asked = if message.split_keys.is_empty() { vec![message.split_key] } else { message.split_keys };
        let encoded = !message.is_raw_kv || self.mode() == RawMode::V2;
        let key = |key: &Bytes| if encoded { base::codec::memcomparable(key) } else { key.to_vec() };
        let bounds = shard.safe_bounds(self.service.host.node.api, &read.region, asked.iter().map(key).collect()).await;
        let keys = cuts_inside(&read.region, bounds.map_err(Refusal::Request)?);
        if keys.is_empty() {
            return Err(Refusal::Request("no split key lies inside the region".into()));
        }
        let region = (*read.region).clone();
        let regions = split_at(&self.service.host, shard.id, region, keys).await.map_err(|error| match error {
            SplitError::Region(error) => Refusal::Region(error),
            SplitError::Pd(why) => Refusal::Request(why),
        })?;
        let (left, right) = match regions.as_slice() {
            [left, right] => (Some(left.clone()), Some(right.clone())),
            _ => (None, None),
        };
        #[allow(deprecated, reason = "client-java reads left and right")]
        Ok(kv::SplitRegionResponse { left, right, regions, ..Default::default() })
    }
}

pub(super) fn region_view(read: &RegionRead, tier: Tier) -> RegionView {
    RegionView::new(read.snapshot.clone(), tier, read.region.start_key.clone(), read.region.end_key.clone())
}

pub(super) fn keep_row(shard: &Shard, read: &RegionRead, reader: RawReader, key: &[u8], found: &RawValue) {
    if reader.cf == Cf::Default {
        let row = Row { value: found.value.clone(), time: found.expires };
        shard.keep_row(read, KeyKind::Raw, &reader.mode.prefix(key), &row);
    }
}

/// Gets of one region in one pass: few calls of the engine where keys have one version.
fn get_many(view: &RegionView, reader: RawReader, keys: &[Bytes]) -> Result<Vec<(Bytes, RawValue)>, ReadError> {
    let mut out = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    if reader.mode == RawMode::V2 {
        for key in keys {
            if let Some(value) = mvcc::raw::get(view, reader, key)? {
                bytes += key.len() + value.value.len();
                check_answer(bytes)?;
                out.push((key.clone(), value));
            }
        }
        return Ok(out);
    }
    for keys in keys.chunks(KEYS_AT_ONCE) {
        for (key, stored) in keys.iter().zip(view.get_many(reader.cf, keys)) {
            let Some(stored) = stored? else { continue };
            let value = reader.mode.decode_value(stored).map_err(|error| ReadError::Failed(error.to_string()))?;
            if value.is_alive(reader.now) {
                bytes += key.len() + value.value.len();
                out.push((key.clone(), value));
            }
        }
        check_answer(bytes)?;
    }
    Ok(out)
}

/// A batch may name a large value a thousand times.
pub(super) fn check_answer(bytes: usize) -> Result<(), ReadError> {
    if bytes as u64 <= ANSWER_BYTES_MAX {
        return Ok(());
    }
    Err(ReadError::Failed(answer_too_large()))
}

pub(super) fn value_bytes(found: &Option<RawValue>) -> usize {
    found.as_ref().map_or(0, |value| value.value.len())
}

#[allow(clippy::ptr_arg, reason = "what a look gives is a vector, and this is what measures it")]
fn pairs_bytes(found: &Vec<(Bytes, RawValue)>) -> usize {
    found.iter().map(|(key, value)| key.len() + value.value.len()).sum()
}
