//! One coprocessor request on one region, run in steps.

use std::time::Duration;

use base::UnixTime;
use bytes::Bytes;
use mvcc::ReadView;
use mvcc::raw::Step;
use mvcc::runs::RunUsage;
use mvcc::txn::{Isolation, Pairs, RangeScan, ReadOptions, ScanRange, Stats, TxnError};
use prost::Message;
use proto::coprocessor::{KeyRange, Request, Response};
use proto::kvrpcpb::ApiVersion;
use proto::tipb::{self, ScalarFuncSig};

use crate::checksum::Checksum;
use crate::dag::{self, Dag};
use crate::handler::Handler;
use crate::lookup::{FoundRow, Lookup};
use crate::page::PageLimits;
use crate::types::TimeZone;
use crate::{Error, EvalContext, Interrupt, Result, analyze, functions, parts};

/// The request type of a plan of executors.
pub const DAG: i64 = 103;
/// The request type of ANALYZE.
pub const ANALYZE: i64 = 104;
/// The request type of ADMIN CHECKSUM.
pub const CHECKSUM: i64 = 105;

/// Batches start small, because a LIMIT after a filter may need few rows. They double up to the maximum.
const BATCH_ROWS_MIN: usize = 32;
const BATCH_ROWS_MAX: usize = 1024;

/// Batches shrink if a step takes longer than this.
const STEP_TIME: Duration = Duration::from_millis(2);

/// The most that a cheap batch costs: its bytes, times one more than the number of the plan's functions.
const CHEAP_BATCH_COST: usize = 256 << 10;

/// The length of a key's mode byte and keyspace id under API V2.
const KEYSPACE_LEN: usize = 4;

/// Functions whose results must not be cached.
const VOLATILE: [ScalarFuncSig; 3] =
    [ScalarFuncSig::Uuid, ScalarFuncSig::SysDateWithFsp, ScalarFuncSig::SysDateWithoutFsp];

/// The part of a request from which its handler is built.
#[derive(Clone)]
struct Plan {
    request_type: i64,
    data: Bytes,
    keyspace_len: usize,
    has_start_ts: bool,
    zone: Option<TimeZone>,
    /// The start of the ranges, unless an index lookup must leave all rows to the client.
    lookup_start: Option<Bytes>,
}

impl Plan {
    fn build(&self, cx: &mut EvalContext) -> Result<Box<dyn Handler>> {
        let (data, keyspace_len) = (self.data.clone(), self.keyspace_len);
        // The read and its authorization have used the request's timestamp.
        let check_fallback = |start_ts: u64| match self.has_start_ts || start_ts == 0 {
            true => Ok(()),
            false => Err(Error::plan("start_ts_fallback is not supported; set the request's start_ts")),
        };
        Ok(match self.request_type {
            DAG => {
                let request = tipb::DagRequest::decode(data)?;
                check_fallback(request.start_ts_fallback)?;
                cx.time_zone = match &self.zone {
                    Some(zone) => zone.clone(),
                    None => TimeZone::from_request(&request.time_zone_name, request.time_zone_offset)?,
                };
                Box::new(Dag::new(&request, keyspace_len, self.lookup_start.as_deref(), cx)?)
            }
            ANALYZE => {
                let request = tipb::AnalyzeReq::decode(data)?;
                check_fallback(request.start_ts_fallback)?;
                analyze::build(&request, keyspace_len)?
            }
            CHECKSUM => {
                let request = tipb::ChecksumRequest::decode(data)?;
                check_fallback(request.start_ts_fallback)?;
                Box::new(Checksum::new(request, keyspace_len)?)
            }
            other => return Err(Error::plan(format!("unknown coprocessor request type {other}"))),
        })
    }
}

/// A request in progress. It holds no view, so it can continue on another thread.
pub struct Task {
    cx: EvalContext,
    handler: Box<dyn Handler>,
    plan: Plan,
    scan: RangeScan,
    /// Where the scan started.
    origin: Bytes,
    limits: PageLimits,
    pairs: Pairs,
    /// Whether `pairs` are the rows of a lookup.
    has_found_rows: bool,
    /// Whether the scan has reached the end of the response.
    is_scan_over: bool,
    /// Whether `pairs` have been read but not processed.
    is_deferred: bool,
    batch_rows: usize,
    rows: u64,
    error: Option<Error>,
}

impl Task {
    /// Builds the request's plan. `now` and `seed` serve SYSDATE, UUID and sampling.
    ///
    /// # Errors
    /// If the plan is malformed or uses something unsupported.
    pub fn new(request: &Request, options: ReadOptions, now: UnixTime, seed: u64) -> Result<Task> {
        Task::in_zone(request, None, options, now, seed)
    }

    /// Like [`new`](Self::new). `zone` replaces the bundled rules of the time zone that the plan names.
    pub fn in_zone(
        request: &Request,
        zone: Option<TimeZone>,
        options: ReadOptions,
        now: UnixTime,
        seed: u64,
    ) -> Result<Task> {
        let mut cx = EvalContext::new(now, seed);
        let is_v2 = request.context.as_ref().is_some_and(|context| context.api_version() == ApiVersion::V2);
        let keyspace_len = if is_v2 { KEYSPACE_LEN } else { 0 };
        // Rows are read at their leaders, and would not count toward the limit on keys.
        let is_at_leader = request.context.as_ref().is_none_or(|context| !context.stale_read && !context.replica_read);
        let may_look_up = is_at_leader && options.isolation == Isolation::Snapshot && request.max_keys_read == 0;
        let lookup_start = request.ranges.first().filter(|_| may_look_up).map(|range| range.start.clone());
        let (request_type, data, has_start_ts) = (request.tp, request.data.clone(), request.start_ts != 0);
        let plan = Plan { request_type, data, keyspace_len, has_start_ts, zone, lookup_start };
        let handler = plan.build(&mut cx)?;
        let mode = handler.scan_mode();
        let range = |KeyRange { start, end }: &KeyRange| ScanRange {
            is_point: mode.points.contains(start, end),
            start: start.clone(),
            end: end.clone(),
        };
        let scan = RangeScan::new(request.ranges.iter().map(range).collect(), options, mode.reverse, mode.key_only);
        let scan = if mode.needs_commit_ts { scan.with_commit_ts() } else { scan };
        let limits = if request.tp == DAG { PageLimits::of(request) } else { PageLimits::default() };
        Ok(Task::start(cx, handler, plan, scan, limits))
    }

    fn start(cx: EvalContext, handler: Box<dyn Handler>, plan: Plan, scan: RangeScan, limits: PageLimits) -> Task {
        let (origin, pairs) = (scan.position().cloned().unwrap_or_default(), Pairs::default());
        let batch_rows = if cx.signatures.iter().copied().any(functions::is_regexp) { 1 } else { BATCH_ROWS_MIN };
        Task {
            cx,
            handler,
            plan,
            origin,
            scan,
            limits,
            pairs,
            has_found_rows: false,
            is_scan_over: false,
            is_deferred: false,
            batch_rows,
            rows: 0,
            error: None,
        }
    }

    /// Moves about the second half of the remaining rows to a new task, if the plan aggregates them into few groups.
    /// TiDB merges the partial results of the two as it merges those of two regions. Cursors of earlier steps must not
    /// be used afterwards, and [`finish_parts`](Self::finish_parts) builds the response.
    ///
    /// # Errors
    /// If the view fails.
    pub fn split_off(&mut self, view: &impl ReadView) -> std::result::Result<Option<Task>, TxnError> {
        if self.is_complete() || !self.handler.is_divisible() || self.limits.limit_the_scan() {
            return Ok(None);
        }
        let mut cx = EvalContext::new(self.cx.now, self.cx.prng.next_u64());
        let Ok(handler) = self.plan.build(&mut cx) else { return Ok(None) };
        Ok(self.scan.split_off(view)?.map(|scan| Task::start(cx, handler, self.plan.clone(), scan, self.limits)))
    }

    /// Reads about `entries` engine entries, and processes their rows. After [`Step::Done`], the task is finished unless
    /// it has [`keys_to_look_up`](Self::keys_to_look_up).
    ///
    /// # Errors
    /// After [`mvcc::ReadError::NotCached`], the task can continue on another view of the same engine snapshot. A lock
    /// or any other error ends it. An error in the evaluation is part of the response.
    pub fn step(&mut self, view: &impl ReadView, entries: u64) -> std::result::Result<Step, TxnError> {
        self.step_with(view, &mut mvcc::Cursors::default(), entries)
    }

    /// Like [`step`](Self::step), but continues with the cursors of the previous step, and leaves its own.
    pub fn step_with<V: ReadView>(
        &mut self,
        view: &V,
        cursors: &mut mvcc::Cursors<V::Cursor>,
        entries: u64,
    ) -> std::result::Result<Step, TxnError> {
        if !self.has_work() {
            return Ok(Step::Done);
        }
        let scanned = self.read_batch(view, cursors, entries);
        self.process_batch(scanned)
    }

    /// Like [`step_with`](Self::step_with), for a thread that must not be held up. Returns `None` if the step may take
    /// long. The task then continues with `step_with`, on any view of the same engine snapshot.
    pub fn step_if_cheap<V: ReadView>(
        &mut self,
        view: &V,
        cursors: &mut mvcc::Cursors<V::Cursor>,
        entries: u64,
    ) -> std::result::Result<Option<Step>, TxnError> {
        if !self.has_work() {
            return Ok(Some(Step::Done));
        }
        let is_costly = self.plan.request_type != DAG || self.handler.scan_mode().needs_commit_ts;
        if is_costly || self.cx.signatures.iter().copied().any(functions::is_costly) {
            return Ok(None);
        }
        let scanned = self.read_batch(view, cursors, entries);
        if self.pairs.bytes() * (1 + self.cx.signatures.len()) > CHEAP_BATCH_COST {
            // A scan does not advance past an error, so a later step meets it again.
            self.is_deferred = true;
            return Ok(None);
        }
        self.process_batch(scanned).map(Some)
    }

    /// Returns the user keys of the rows that an index lookup needs. The caller reads those that it can, at the task's
    /// timestamp, passes them to [`supply_rows`](Self::supply_rows), and continues with further steps.
    pub fn keys_to_look_up(&self) -> &[Bytes] {
        self.handler.lookup().filter(|_| self.error.is_none()).map_or(&[], Lookup::keys)
    }

    /// Returns whether the rows of the lookup must have their commit timestamps.
    pub fn needs_commit_ts(&self) -> bool {
        self.handler.lookup().is_some_and(Lookup::needs_commit_ts)
    }

    /// Takes a row, or `None`, for each of the [`keys_to_look_up`](Self::keys_to_look_up).
    pub fn supply_rows(&mut self, rows: Vec<Option<FoundRow>>) {
        if let Some(Err(error)) = self.handler.lookup_mut().map(|lookup| lookup.supply(&mut self.cx, rows)) {
            self.error = Some(error);
        }
    }

    /// Makes the task fail as soon as `interrupt` is set, even within a step.
    pub fn set_interrupt(&mut self, interrupt: Interrupt) {
        self.cx.interrupt = interrupt;
    }

    /// Sizes the next batch by the CPU time that the last step took.
    pub fn pace(&mut self, step_time: Duration) {
        if step_time > STEP_TIME {
            self.batch_rows = ((self.pairs.len() as f64 * STEP_TIME.div_duration_f64(step_time)) as usize).max(1);
        }
    }

    fn read_batch<V: ReadView>(
        &mut self,
        view: &V,
        cursors: &mut mvcc::Cursors<V::Cursor>,
        entries: u64,
    ) -> std::result::Result<(), TxnError> {
        if std::mem::take(&mut self.is_deferred) {
            return Ok(());
        }
        self.pairs.truncate(0);
        let lookup = self.handler.lookup_mut().filter(|lookup| lookup.has_rows());
        self.has_found_rows = lookup.is_some();
        if let Some(lookup) = lookup {
            lookup.take_rows(self.batch_rows, &mut self.pairs);
            return Ok(());
        }
        let rows = self.batch_rows.min(self.handler.rows_wanted()).min(self.keys_left());
        self.scan.step_with(view, cursors, rows, entries, &mut self.pairs)
    }

    /// Processes the rows that were read. An error of the scan after them counts only if more rows are needed.
    fn process_batch(&mut self, scanned: std::result::Result<(), TxnError>) -> std::result::Result<Step, TxnError> {
        self.batch_rows = BATCH_ROWS_MAX.min(2 * self.batch_rows);
        if self.has_found_rows {
            self.error = self.handler.push_rows(&mut self.cx, &self.pairs).err();
        } else {
            self.rows += self.pairs.len() as u64;
            self.error = self.handler.push(&mut self.cx, &self.pairs).err();
        }
        if !self.is_complete() {
            scanned?;
        }
        let is_page_full =
            || self.keys_left() == 0 || (self.limits.rows > 0 && self.handler.is_page_full(self.limits.rows));
        if !self.is_scan_over && self.error.is_none() && (self.is_complete() || is_page_full()) {
            self.is_scan_over = true;
            self.error = self.handler.end_entries(&mut self.cx).err();
        }
        Ok(if self.has_work() { Step::More } else { Step::Done })
    }

    /// Returns how many more keys the scan may read for this response.
    fn keys_left(&self) -> usize {
        let looked_up = self.handler.lookup().map_or(0, Lookup::supplied_bytes);
        self.limits.keys_left(self.rows, self.scan.stats().bytes + looked_up)
    }

    /// Returns whether a step can do anything.
    fn has_work(&self) -> bool {
        let lookup = self.handler.lookup();
        let may_scan = || !self.is_scan_over && !self.is_complete() && !lookup.is_some_and(Lookup::is_round_full);
        self.error.is_none() && (self.is_deferred || lookup.is_some_and(Lookup::has_rows) || may_scan())
    }

    fn is_complete(&self) -> bool {
        let is_exhausted = self.scan.position().is_none() && !self.is_deferred;
        self.error.is_some() || is_exhausted || self.handler.rows_wanted() == 0
    }

    /// Returns the approximate memory that the task holds.
    pub fn bytes(&self) -> u64 {
        (self.handler.bytes() + self.pairs.bytes()) as u64
    }

    /// Returns the number of scanned rows, and the work of reading them.
    pub fn stats(&self) -> (u64, Stats) {
        (self.rows, self.scan.stats())
    }

    /// Returns the scan's use of cached runs.
    pub fn run_usage(&self) -> &RunUsage {
        self.scan.run_usage()
    }

    /// Returns the work of the scan, in the unit of a step's `entries`.
    pub fn work(&self) -> u64 {
        self.scan.work()
    }

    /// Returns the signature numbers of the plan's scalar functions.
    pub fn signatures(&self) -> &[i32] {
        &self.cx.signatures
    }

    /// Returns the response after the last step. `elapsed` is the time since the first one.
    pub fn finish(mut self, elapsed: Duration) -> Response {
        let range = self.scan.position().filter(|_| !self.is_complete()).map(|position| {
            let (origin, position) = (self.origin.clone(), position.clone());
            let (start, end) = if self.handler.scan_mode().reverse { (position, origin) } else { (origin, position) };
            KeyRange { start, end }
        });
        let is_volatile = VOLATILE.iter().any(|sig| self.cx.signatures.contains(&(*sig as i32)));
        let is_dag = self.plan.request_type == DAG;
        // The key of TiDB's cache has neither the versions of other regions nor the limits on the scan.
        let is_reusable = self.handler.lookup().is_none() && !(range.is_some() && self.limits.limit_the_scan());
        let can_be_cached = is_dag && self.scan.is_latest() && !is_volatile && is_reusable;
        match self.error.map_or_else(|| self.handler.finish(&mut self.cx, elapsed), Err) {
            Ok(data) => Response { data: data.into(), range, can_be_cached, ..Default::default() },
            Err(error) if is_dag && error.code().is_some() => {
                Response { data: dag::encode_error(&self.cx, &error).into(), ..Default::default() }
            }
            Err(error) => Response { other_error: error.to_string(), ..Default::default() },
        }
    }

    /// Like [`finish`](Self::finish), for a task and the parts that were split off from it, in scan order.
    pub fn finish_parts(self, later: impl IntoIterator<Item = Task>, elapsed: Duration) -> Response {
        let (origin, warnings_max) = (self.origin.clone(), self.cx.warnings_max);
        let later = later.into_iter().map(|part| part.finish(elapsed));
        parts::merge(self.finish(elapsed), later, origin, warnings_max)
    }
}
