//! One coprocessor request on one region, run in steps.

use std::time::Duration;

use base::UnixTime;
use bytes::Bytes;
use mvcc::ReadView;
use mvcc::raw::Step;
use mvcc::runs::RunUsage;
use mvcc::txn::{Pairs, RangeScan, ReadOptions, ScanRange, Stats, TxnError};
use prost::Message;
use proto::coprocessor::{KeyRange, Request, Response};
use proto::kvrpcpb::ApiVersion;
use proto::tipb::{self, ScalarFuncSig};

use crate::checksum::Checksum;
use crate::dag::{self, Dag};
use crate::handler::Handler;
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
    zone: Option<TimeZone>,
}

impl Plan {
    fn build(&self, cx: &mut EvalContext) -> Result<Box<dyn Handler>> {
        let (data, keyspace_len) = (self.data.clone(), self.keyspace_len);
        Ok(match self.request_type {
            DAG => {
                let request = tipb::DagRequest::decode(data)?;
                cx.time_zone = match &self.zone {
                    Some(zone) => zone.clone(),
                    None => TimeZone::from_request(&request.time_zone_name, request.time_zone_offset)?,
                };
                Box::new(Dag::new(&request, keyspace_len, cx)?)
            }
            ANALYZE => analyze::build(&tipb::AnalyzeReq::decode(data)?, keyspace_len)?,
            CHECKSUM => Box::new(Checksum::new(tipb::ChecksumRequest::decode(data)?, keyspace_len)?),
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
    paging_size: usize,
    pairs: Pairs,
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
        let plan = Plan { request_type: request.tp, data: request.data.clone(), keyspace_len, zone };
        let handler = plan.build(&mut cx)?;
        let mode = handler.scan_mode();
        let range = |KeyRange { start, end }: &KeyRange| ScanRange {
            is_point: mode.points.contains(start, end),
            start: start.clone(),
            end: end.clone(),
        };
        let scan = RangeScan::new(request.ranges.iter().map(range).collect(), options, mode.reverse, mode.key_only);
        Ok(Task::start(cx, handler, plan, scan, request.paging_size as usize))
    }

    fn start(cx: EvalContext, handler: Box<dyn Handler>, plan: Plan, scan: RangeScan, paging_size: usize) -> Task {
        let (origin, pairs) = (scan.position().cloned().unwrap_or_default(), Pairs::default());
        let batch_rows = if cx.signatures.iter().copied().any(functions::is_regexp) { 1 } else { BATCH_ROWS_MIN };
        Task {
            cx,
            handler,
            plan,
            origin,
            scan,
            paging_size,
            pairs,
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
        if self.is_complete() || !self.handler.is_divisible() {
            return Ok(None);
        }
        let mut cx = EvalContext::new(self.cx.now, self.cx.prng.next_u64());
        let Ok(handler) = self.plan.build(&mut cx) else { return Ok(None) };
        Ok(self.scan.split_off(view)?.map(|scan| Task::start(cx, handler, self.plan.clone(), scan, self.paging_size)))
    }

    /// Reads about `entries` engine entries, and processes their rows.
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
        if self.is_complete() {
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
        if self.is_complete() {
            return Ok(Some(Step::Done));
        }
        if self.plan.request_type != DAG || self.cx.signatures.iter().copied().any(functions::is_costly) {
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
        let rows = self.batch_rows.min(self.handler.rows_wanted());
        self.scan.step_with(view, cursors, rows, entries, &mut self.pairs)
    }

    /// Processes the rows that were read. An error of the scan after them counts only if more rows are needed.
    fn process_batch(&mut self, scanned: std::result::Result<(), TxnError>) -> std::result::Result<Step, TxnError> {
        self.batch_rows = BATCH_ROWS_MAX.min(2 * self.batch_rows);
        self.rows += self.pairs.len() as u64;
        self.error = self.handler.push(&mut self.cx, &self.pairs).err();
        if self.is_complete() {
            return Ok(Step::Done);
        }
        scanned?;
        let is_page_full = self.paging_size > 0 && self.handler.is_page_full(self.paging_size);
        Ok(if is_page_full { Step::Done } else { Step::More })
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
        let can_be_cached = is_dag && self.scan.is_latest() && !is_volatile;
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
