//! Coprocessor requests: the read protocol around a [`Task`], TiDB's result cache, and store batches.

use std::sync::Arc;

use bytes::Bytes;
use coprocessor::Task;
use executor::{Class, PoolDrop};
use mvcc::raw::Step;
use mvcc::run_loader::RunKind;
use mvcc::txn::{ReadOptions, TimeStamp, TxnError, key};
use mvcc::{Cursors, ReadError};
use proto::coprocessor as cop;
use proto::kvrpcpb::{self as kv, Context};

use super::coprocessor_pool::{BYTES_PER_POOL_JOB, MAINTENANCE_SLICE, QUERY_SLICE};
use super::gc_horizon;
use crate::request::scan::SCAN_SLICE;
use crate::request::{Request, region_view};
use crate::types::response::{CommandError, ErrorResponse, Outcome};
use engine::{RegionView, Tier};
use shard::{RegionError, RegionRead};

/// Slices (steps of `SCAN_SLICE` entries) after which a task moves from the core to the blocking pool.
const SLICES_ON_CORE: usize = 8;
/// A task does not yield before it has read one slice, or its bytes times one more than its functions reach this. Most
/// OLTP requests thus finish in one poll, without a task of their own.
const SMALL_TASK_COST: u64 = 64 << 10;

/// An index lookup alternates between entries and rows. It moves to the blocking pool after this many rounds.
const ROUNDS_ON_CORE: usize = 3;

/// The largest plan that starts on the core. A larger one may take long to build, and to evaluate for each row.
const PLAN_BYTES_ON_CORE: usize = 16 << 10;

impl Request {
    pub(crate) async fn coprocess_region(&mut self, message: &Arc<PoolDrop<cop::Request>>) -> Outcome<cop::Response> {
        let default = Context::default();
        let context = message.context.as_ref().unwrap_or(&default);
        let shared = message.clone();
        let covering = self.for_keys(message.ranges.len(), move || covering_range(&shared.ranges)).await;
        let (start, end) = covering.map_err(|why| CommandError::Request(why.into()))?;
        self.background = self.service.background_limit(context);
        self.check_txn_range(context, &start, &end)?;
        let options = self.read_options(context, message.start_ts);
        let ranges = || {
            let range =
                |range: &cop::KeyRange| kv::KeyRange { start_key: range.start.clone(), end_key: range.end.clone() };
            super::replica_read::ranges_to_check(message.ranges.iter().map(range))
        };
        let mut read = if message.tp == coprocessor::CHECKSUM && !context.stale_read && !context.replica_read {
            self.checksum_snapshot(context, options.ts).await?
        } else {
            self.snapshot_at(context, &options, ranges).await?
        };
        self.service.metrics.tikv().observe_coprocessor_wait(message.tp, executor::now().since(self.tracker.arrived));
        let (lower, upper) = encode_range(&start, &end);
        check_covers(&read, &lower, &upper)?;
        self.sample_range(&read, &lower, &upper);
        // A checksum must describe the stored data, and ANALYZE reads a range once.
        if message.tp == coprocessor::DAG {
            self.attach_runs(&mut read, RunKind::Txn, (&lower, &upper));
        }
        // One check of the covering range usually suffices. If it finds a lock, that may lie between the ranges.
        if self.service.concurrency.check_range(&lower, &upper, &options).is_err() {
            self.check_memory_locks(&message.ranges, &options)?;
        }
        let ts = options.ts;
        // The applied index is the same on all replicas for the same data, and every write changes it.
        let cache_last_version = read.applied_index;
        let response = if message.is_cache_enabled && message.cache_if_match_version == cache_last_version {
            cop::Response { is_cache_hit: true, ..Default::default() }
        } else {
            self.run_task(context, &read, message, options).await?
        };
        self.check_history(ts, [(&lower, &upper)])?;
        gc_horizon::check_read(&read, ts, [(lower, upper)])?;
        Ok(cop::Response { cache_last_version, ..response })
    }

    /// Takes a snapshot at the leader for a checksum, which a flashback does not block.
    async fn checksum_snapshot(&mut self, context: &Context, ts: TimeStamp) -> Outcome<RegionRead> {
        self.wait_until_readable(context, ts).await?;
        self.admit_read(context, ts).await?;
        // A region in a flashback serves reads from before the flashback, so timestamp zero always passes.
        let (_, read) = self.leader_snapshot_for(context, TimeStamp::ZERO, ts).await?;
        self.service.concurrency.update_max_ts(ts);
        Ok(read)
    }

    fn check_memory_locks(&self, ranges: &[cop::KeyRange], options: &ReadOptions) -> Result<(), TxnError> {
        ranges.iter().try_for_each(|range| {
            let (lower, upper) = encode_range(&range.start, &range.end);
            self.service.concurrency.check_range(&lower, &upper, options)
        })
    }

    async fn run_task(
        &mut self,
        context: &Context,
        read: &RegionRead,
        message: &Arc<PoolDrop<cop::Request>>,
        options: ReadOptions,
    ) -> Outcome<cop::Response> {
        let zone = self.service.time_zones.of_request(message).await.map_err(CommandError::Request)?;
        self.wait_for_quota().await?;
        let read_ts = options.ts.0;
        let (started, seed) = (executor::now(), executor::with_rng(|prng| prng.next_u64()));
        let now = executor::unix_time();
        let is_small = message.data.len() <= PLAN_BYTES_ON_CORE && !self.are_many(message.ranges.len());
        let task = if is_small {
            Task::in_zone(message, zone, options, now, seed)
        } else {
            let message = message.clone();
            self.in_pool(Class::Scan, move || Task::in_zone(&message, zone, options, now, seed)).await
        };
        let mut task = Box::new(task.map_err(|error| CommandError::Request(error.to_string()))?);
        self.service.metrics.count_signatures(task.signatures());
        let view = region_view(read, Tier::Cache).fill_cache(read.fills_cache);
        let (mut is_on_core, mut later) = (is_small && self.background.is_none(), Vec::new());
        for round in 1.. {
            is_on_core = is_on_core && round <= ROUNDS_ON_CORE && self.step_on_core(&mut task, &view).await?;
            if !is_on_core {
                let slice = if message.tp == coprocessor::DAG { QUERY_SLICE } else { MAINTENANCE_SLICE };
                (task, later) = self.run_in_pool(task, view.clone().with_tier(Tier::Disk), slice).await?;
            }
            if task.keys_to_look_up().is_empty() {
                break;
            }
            let at = (read_ts, task.needs_commit_ts());
            let rows = Box::pin(self.look_up(context, at, task.keys_to_look_up())).await?;
            task.supply_rows(rows);
            self.reserve_result(task.bytes())?;
        }
        let mut bytes = 0;
        for part in std::iter::once(&*task).chain(&later) {
            let (rows, stats) = part.stats();
            self.tracker.entries_visited += stats.entries_visited;
            self.record_visited(context, stats.entries_visited, rows);
            self.record_keys_read(context, rows, stats.bytes);
            self.record_run_usage(read, RunKind::Txn, part.run_usage());
            bytes += part.bytes();
        }
        self.reserve_result(bytes)?;
        let (is_large, elapsed) =
            (bytes > BYTES_PER_POOL_JOB || self.are_many(message.ranges.len()), executor::now().since(started));
        let finish = move || task.finish_parts(later, elapsed);
        Ok(if is_large { self.in_pool(Class::Scan, finish).await } else { finish() })
    }

    /// Runs the first slices while they are cheap and their blocks are cached. Returns whether the task is done.
    async fn step_on_core(&mut self, task: &mut Task, view: &RegionView) -> Outcome<bool> {
        let mut cursors = Cursors::default();
        for _ in 0..SLICES_ON_CORE {
            match task.step_if_cheap(view, &mut cursors, SCAN_SLICE as u64) {
                Ok(None) => break,
                Ok(Some(Step::Done)) => return Ok(true),
                Ok(Some(Step::More)) => self.reserve_quota(task.bytes())?,
                Err(TxnError::Read(ReadError::NotCached)) => {
                    self.record_cache_miss();
                    break;
                }
                Err(error) => return Err(error.into()),
            }
            let (_, stats) = task.stats();
            let cost = stats.bytes * (1 + task.signatures().len() as u64);
            if task.work() >= SCAN_SLICE as u64 || cost >= SMALL_TASK_COST {
                executor::yield_now().await;
            }
        }
        Ok(false)
    }
}

/// Returns the lowest start and the highest end of the ranges. An empty end is unbounded.
fn covering_range(ranges: &[cop::KeyRange]) -> Result<(Bytes, Bytes), &'static str> {
    if ranges.iter().any(|range| !range.end.is_empty() && range.start > range.end) {
        return Err("a key range of the coprocessor request ends before its start");
    }
    let start = ranges.iter().map(|range| &range.start).min();
    let end = ranges.iter().map(|range| &range.end).max_by_key(|end| (end.is_empty(), *end));
    start.cloned().zip(end.cloned()).ok_or("a coprocessor request needs at least one key range")
}

fn encode_range(start: &[u8], end: &[u8]) -> (Bytes, Bytes) {
    (key::encode(start), if end.is_empty() { Bytes::new() } else { key::encode(end) })
}

/// Checks that the region holds all of an encoded range. Otherwise rows would be missing from the result.
fn check_covers(read: &RegionRead, lower: &[u8], upper: &[u8]) -> Result<(), RegionError> {
    let (start, end) = (&read.region.start_key[..], &read.region.end_key[..]);
    let key = match () {
        () if lower < start => lower,
        () if !end.is_empty() && (upper.is_empty() || upper > end) => upper,
        () => return Ok(()),
    };
    Err(RegionError::KeyNotInRegion { key: key.to_vec(), region: Box::new((*read.region).clone()) })
}

impl ErrorResponse for cop::Response {
    const DETAILS_FIELD: Option<u8> = Some(11);

    fn region(error: proto::errorpb::Error) -> Self {
        Self { region_error: Some(error), ..Default::default() }
    }

    fn request(other_error: String) -> Self {
        Self { other_error, ..Default::default() }
    }

    fn key(error: kv::KeyError) -> Self {
        match error {
            kv::KeyError { locked: locked @ Some(_), .. } => Self { locked, ..Default::default() },
            // TiDB recognises the conflict of an RCCheckTS read by these two words.
            kv::KeyError { conflict: Some(conflict), .. } => Self::request(format!("write conflict: {conflict:?}")),
            error => Self::request(super::response::text(error)),
        }
    }
}
