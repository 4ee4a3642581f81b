//! Runs a coprocessor task in the blocking pool. A long aggregation is divided among the pool's idle threads.

use std::ops::Range;

use coprocessor::{Interrupt, Task};
use engine::RegionView;
use executor::Class;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mvcc::Cursors;
use mvcc::raw::Step;
use mvcc::txn::TxnError;

use crate::request::cost::JobTimer;
use crate::request::running_jobs::RunningJobs;
use crate::request::{CANCELLATION_POLL, Request};
use crate::types::response::Outcome;

/// Entries per slice of a query. The thread yields its CPU after each slice.
pub(super) const QUERY_SLICE: u64 = 1024;
/// The same for ANALYZE and checksums, which take longer per row and are less urgent than other requests.
pub(super) const MAINTENANCE_SLICE: u64 = 64;
/// The most entries of one job, which also ends when its CPU time is spent.
const ENTRIES_PER_POOL_JOB: u64 = 64 << 10;
/// Entries that a part reads before it is divided. A query that is slow over few rows thus takes only one thread.
const ENTRIES_PER_SPLIT: u64 = 48 << 10;
/// No task is divided while its core has this many scans in the pool, whichever requests they belong to.
const SCANS_PER_CORE: u64 = 4;
/// The most parts of one task.
const PARTS_MAX: u32 = 64;

/// A task over a part of a request's ranges.
struct Part {
    task: Box<Task>,
    /// The positions in scan order that belong to this part and to those that will be split off from it.
    positions: Range<u32>,
    /// The entries that the task had read at the last attempt to divide it.
    split_at_entries: u64,
}

impl Part {
    /// Runs one job, which adds about `bytes`, or divides a long part if `may_split`. Blocks.
    fn run(
        &mut self,
        view: &RegionView,
        slice: u64,
        bytes: u64,
        may_split: bool,
    ) -> Result<(Step, Option<Part>), TxnError> {
        let (enough, mut cursors) = (self.task.bytes() + bytes, Cursors::default());
        if may_split
            && self.entries() >= self.split_at_entries + ENTRIES_PER_SPLIT
            && let Some(rest) = self.split_off(view)?
        {
            return Ok((Step::More, Some(rest)));
        }
        let mut timer = JobTimer::start();
        for _ in 0..ENTRIES_PER_POOL_JOB / slice {
            let step = self.task.step_with(view, &mut cursors, slice)?;
            self.task.pace(timer.end_slice());
            if step == Step::Done || self.task.bytes() >= enough || timer.is_spent() {
                return Ok((step, None));
            }
            executor::yield_cpu();
        }
        Ok((Step::More, None))
    }

    fn entries(&self) -> u64 {
        let (rows, stats) = self.task.stats();
        rows.max(stats.entries_visited)
    }

    fn split_off(&mut self, view: &RegionView) -> Result<Option<Part>, TxnError> {
        self.split_at_entries = self.entries();
        let Range { start, end } = self.positions;
        if end - start < 2 {
            return Ok(None);
        }
        Ok(self.task.split_off(view)?.map(|task| {
            self.positions.end = start.midpoint(end);
            Part { task: Box::new(task), positions: self.positions.end..end, split_at_entries: 0 }
        }))
    }
}

/// Runs `task` to its end. Returns it, and the parts that were split off from it in scan order.
pub(super) async fn run_in_pool(
    request: &mut Request,
    task: Box<Task>,
    view: RegionView,
    slice: u64,
) -> Outcome<(Box<Task>, Vec<Task>)> {
    let mut waiting = vec![Part { task, positions: 0..PARTS_MAX, split_at_entries: 0 }];
    let (mut running, mut done, mut reserved) = (FuturesUnordered::new(), Vec::new(), 0);
    let (interrupt, mut jobs) = (base::CancelOnDrop::default(), RunningJobs::new(request.account.clone()));
    loop {
        for mut part in waiting.drain(..) {
            request.wait_for_turn().await?;
            request.reserve_result(reserved + part.task.bytes())?;
            let job_bytes = request.wait_for_job_quota().await?;
            // Reserve before reading: many tasks may be queued for the pool.
            let share = part.task.bytes() + job_bytes;
            reserved += share;
            request.reserve_result(reserved)?;
            let scans = executor::metrics().blocking_queued[Class::Scan.index()].get();
            let (may_split, view) = (scans + 1 < SCANS_PER_CORE && request.background.is_none(), view.clone());
            part.task.set_interrupt(Interrupt(Some(interrupt.0.clone()), jobs.observer()));
            let job =
                move || part.run(&view, slice, job_bytes, may_split).map(|(step, rest)| (part, step, rest, share));
            running.push(request.scan_job(job));
        }
        let Ok(next) = executor::timeout(CANCELLATION_POLL, running.next()).await else {
            jobs.poll();
            request.check_deadline()?;
            continue;
        };
        let Some((finished, cpu)) = next else { break };
        request.tracker.offloaded += cpu;
        jobs.finish(cpu);
        let (mut part, step, rest, share) = finished?;
        reserved -= share;
        if step == Step::Done {
            reserved += part.task.bytes();
            // The task is finished after `interrupt` has been dropped.
            part.task.set_interrupt(Interrupt::default());
            done.push(part);
        } else {
            waiting.push(part);
            waiting.extend(rest);
        }
    }
    done.sort_unstable_by_key(|part| part.positions.start);
    let first = done.remove(0).task;
    Ok((first, done.into_iter().map(|part| *part.task).collect()))
}
