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

use super::coprocessor_pool::run_in_pool;
use super::coprocessor_pool::{MAINTENANCE_SLICE, QUERY_SLICE};
use super::gc_horizon;
use super::index_lookup::look_up;
use super::stale_read::admit_read;
use super::{check_txn_range, read_options, record_keys_read, record_visited, snapshot_at};
use crate::request::scan::SCAN_SLICE;
use crate::request::{BYTES_PER_POOL_JOB, Request, region_view};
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

pub(crate) async fn coprocess_region(
    request: &mut Request,
    message: &Arc<PoolDrop<cop::Request>>,
) -> Outcome<cop::Response> {
    let default = Context::default();
    let context = message.context.as_ref().unwrap_or(&default);
    let shared = message.clone();
    let covering = request.for_keys(message.ranges.len(), move || covering_range(&shared.ranges)).await;
    let (start, end) = covering.map_err(|why| CommandError::Request(why.into()))?;
    request.background = request.service.background_limit(context);
    check_txn_range(request, context, &start, &end)?;
    let options = read_options(request, context, message.start_ts);
    let ranges = || {
        let range = |range: &cop::KeyRange| kv::KeyRange { start_key: range.start.clone(), end_key: range.end.clone() };
        super::replica_read::ranges_to_check(message.ranges.iter().map(range))
    };
    let mut read = if message.tp == coprocessor::CHECKSUM && !context.stale_read && !context.replica_read {
        checksum_snapshot(request, context, options.ts).await?
    } else {
        snapshot_at(request, context, &options, ranges).await?
    };
    request.service.metrics.tikv().observe_coprocessor_wait(message.tp, executor::now().since(request.tracker.arrived));
    let (lower, upper) = encode_range(&start, &end);
    check_covers(&read, &lower, &upper)?;
    request.sample_range(&read, &lower, &upper);
    // A checksum must describe the stored data, and ANALYZE reads a range once.
    if message.tp == coprocessor::DAG {
        request.attach_runs(&mut read, RunKind::Txn, (&lower, &upper));
    }
    // One check of the covering range usually suffices. If it finds a lock, that may lie between the ranges.
    if request.service.concurrency.check_range(&lower, &upper, &options).is_err() {
        check_memory_locks(request, &message.ranges, &options)?;
    }
    let ts = options.ts;
    // The applied index is the same on all replicas for the same data, and every write changes it.
    let cache_last_version = read.applied_index;
    let response = if message.is_cache_enabled && message.cache_if_match_version == cache_last_version {
        cop::Response { is_cache_hit: true, ..Default::default() }
    } else {
        run_task(request, context, &read, message, options).await?
    };
    request.check_history(ts, [(&lower, &upper)])?;
    gc_horizon::check_read(&read, ts, [(lower, upper)])?;
    Ok(cop::Response { cache_last_version, ..response })
}

/// Takes a snapshot at the leader for a checksum, which a flashback does not block.
async fn checksum_snapshot(request: &mut Request, context: &Context, ts: TimeStamp) -> Outcome<RegionRead> {
    request.wait_until_readable(context, ts).await?;
    admit_read(request, context, ts).await?;
    // A region in a flashback serves reads from before the flashback, so timestamp zero always passes.
    let (_, read) = request.leader_snapshot_for(context, TimeStamp::ZERO, ts).await?;
    request.service.concurrency.update_max_ts(ts);
    Ok(read)
}

fn check_memory_locks(request: &Request, ranges: &[cop::KeyRange], options: &ReadOptions) -> Result<(), TxnError> {
    ranges.iter().try_for_each(|range| {
        let (lower, upper) = encode_range(&range.start, &range.end);
        request.service.concurrency.check_range(&lower, &upper, options)
    })
}

async fn run_task(
    request: &mut Request,
    context: &Context,
    read: &RegionRead,
    message: &Arc<PoolDrop<cop::Request>>,
    options: ReadOptions,
) -> Outcome<cop::Response> {
    let zone = request.service.time_zones.of_request(message).await.map_err(CommandError::Request)?;
    request.wait_for_quota(base::quota::SMALL_BYTES).await?;
    let read_ts = options.ts.0;
    let (started, seed) = (executor::now(), executor::with_rng(|prng| prng.next_u64()));
    let now = executor::unix_time();
    let is_small = message.data.len() <= PLAN_BYTES_ON_CORE && !request.are_many(message.ranges.len());
    let task = if is_small {
        Task::in_zone(message, zone, options, now, seed)
    } else {
        let message = message.clone();
        request.in_pool(Class::Scan, move || Task::in_zone(&message, zone, options, now, seed)).await
    };
    let mut task = Box::new(task.map_err(|error| CommandError::Request(error.to_string()))?);
    request.service.metrics.count_signatures(task.signatures());
    let view = region_view(read, Tier::Cache).fill_cache(read.fills_cache);
    let (mut is_on_core, mut later) = (is_small && request.background.is_none(), Vec::new());
    for round in 1.. {
        is_on_core = is_on_core && round <= ROUNDS_ON_CORE && step_on_core(request, &mut task, &view).await?;
        if !is_on_core {
            let slice = if message.tp == coprocessor::DAG { QUERY_SLICE } else { MAINTENANCE_SLICE };
            (task, later) = run_in_pool(request, task, view.clone().with_tier(Tier::Disk), slice).await?;
        }
        if task.keys_to_look_up().is_empty() {
            break;
        }
        let at = (read_ts, task.needs_commit_ts());
        let rows = Box::pin(look_up(request, context, at, task.keys_to_look_up())).await?;
        task.supply_rows(rows);
        request.reserve_result(task.bytes())?;
    }
    let mut bytes = 0;
    for part in std::iter::once(&*task).chain(&later) {
        let (rows, stats) = part.stats();
        request.tracker.entries_visited += stats.entries_visited;
        record_visited(request, context, stats.entries_visited, rows);
        record_keys_read(request, context, rows, stats.bytes);
        request.record_run_usage(read, RunKind::Txn, part.run_usage());
        bytes += part.bytes();
    }
    request.reserve_result(bytes)?;
    let (is_large, elapsed) =
        (bytes > BYTES_PER_POOL_JOB || request.are_many(message.ranges.len()), executor::now().since(started));
    let finish = move || task.finish_parts(later, elapsed);
    Ok(if is_large { request.in_pool(Class::Scan, finish).await } else { finish() })
}

/// Runs the first slices while they are cheap and their blocks are cached. Returns whether the task is done.
async fn step_on_core(request: &mut Request, task: &mut Task, view: &RegionView) -> Outcome<bool> {
    let mut cursors = Cursors::default();
    for _ in 0..SLICES_ON_CORE {
        match task.step_if_cheap(view, &mut cursors, SCAN_SLICE as u64) {
            Ok(None) => break,
            Ok(Some(Step::Done)) => return Ok(true),
            Ok(Some(Step::More)) => request.reserve_quota(task.bytes())?,
            Err(TxnError::Read(ReadError::NotCached)) => {
                request.record_cache_miss();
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
