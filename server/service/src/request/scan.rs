//! Runs scans in slices of a bounded number of entries and bytes, on the core or on the blocking pool.

use std::rc::Rc;

use base::RegionId;
use base::quota::SMALL_BYTES;
use executor::Class;
use mvcc::kinds::KindSearch;
use mvcc::raw::{ScanState, Step};
use mvcc::run_loader::RunKind;
use mvcc::runs::RunUsage;
use mvcc::txn::command::{Flashback, StartTsSearch};
use mvcc::txn::{LockScan, Scan, TimeStamp, TxnError};
use mvcc::{ReadError, ReadView};

use crate::TikvService;
use crate::request::cost::JobTimer;
use crate::request::{BYTES_PER_POOL_JOB, Request, region_view};
use crate::types::response::Outcome;
use crate::types::response_quota::Reservation;
use crate::types::stage::Stage;
use engine::rocks::attempt;
use engine::{RegionView, Tier};
use shard::{Origin, RegionRead};

pub(crate) type Cursors = mvcc::Cursors<<RegionView as ReadView>::Cursor>;

/// Entries that a scan visits before it yields. With large entries it yields after 128 KiB.
pub(crate) const SCAN_SLICE: usize = 256;

/// Entries per slice on the core after the first slice. With `SCAN_SLICE` entries, a scan would take several times the
/// CPU share of its scheduling class, `Class::Scan`.
const LONG_SCAN_SLICE: usize = 64;

/// A scan is short for about this many times `SCAN_SLICE` entries, and until it has collected `SHORT_SCAN_BYTES`. Short
/// scans run on the core and fill the block cache, because they are often repeated. A long one would evict useful blocks.
const SHORT_SCAN_SLICES: usize = 16;
const SHORT_SCAN_BYTES: u64 = 1 << 20;

impl Request {
    /// Lets the scans of `read` within an encoded `range` use the range cache. No await may follow the snapshot.
    pub(crate) fn attach_runs(&self, read: &mut RegionRead, kind: RunKind, range: (&[u8], &[u8])) {
        if let Ok(shard) = self.service.host.local(RegionId(read.region.id)) {
            shard::read::attach_runs(&shard, read, kind, range);
        }
    }

    /// Tells the range cache what a scan of `read` has found in it, and what it has missed.
    pub(crate) fn record_run_usage(&self, read: &RegionRead, kind: RunKind, usage: &RunUsage) {
        if (usage.rows > 0 || !usage.misses.is_empty())
            && let Ok(shard) = self.service.host.local(RegionId(read.region.id))
        {
            shard::read::record_run_usage(&shard, read, kind, usage);
        }
    }

    /// Runs `scan` to completion: on the core while it is short and in memory, otherwise in the blocking pool.
    ///
    /// `before` is the size of the results that earlier scans of the same request have collected.
    pub(crate) async fn run_scan<W: Scanner>(&mut self, read: &RegionRead, mut scan: W, before: u64) -> Outcome<W> {
        let skips_raw_keys = scan.skips_raw_keys();
        let view_in = |tier| region_view(read, tier).skip_raw_keys(skips_raw_keys);
        if self.background.is_some() {
            // Only pool jobs count against the limit.
            return Box::pin(self.scan_in_pool(view_in(Tier::Disk), scan, before, false, None))
                .await
                .inspect(|scan| self.tracker.entries_visited += scan.entries_visited());
        }
        // Wait for the quota before collecting anything.
        self.wait_for_quota(SMALL_BYTES).await?;
        let view = view_in(Tier::Cache).fill_cache(read.fills_cache);
        let mut cursors = Cursors::default();
        let (mut step, _) = attempt(|| scan.step(&view, &mut cursors, SCAN_SLICE));
        if step == Ok(Step::More) {
            self.reserve_quota(before + scan.bytes())?;
            let (service, reservation) = (self.service.clone(), std::mem::take(&mut self.reservation));
            let rest =
                ShortScan { service, reservation, origin: self.origin, view: view.clone(), cursors, scan, before };
            (scan, self.reservation, step) = self.in_task(Class::Scan, move || rest.run()).await?;
        }
        match step {
            Ok(Step::Done) => self.reserve_quota(before + scan.bytes())?,
            Ok(Step::More) => scan = self.scan_in_pool(view, scan, before, false, None).await?,
            Err(ReadError::NotCached) => {
                self.record_cache_miss();
                scan = self.scan_in_pool(view, scan, before, read.fills_cache, Some(executor::now())).await?;
            }
            Err(error) => return Err(error.into()),
        }
        self.tracker.entries_visited += scan.entries_visited();
        Ok(scan)
    }

    /// Completes `scan` in the blocking pool. Only the first job, which is as long as a short scan, may fill the cache.
    /// After a cache miss at `missed_at`, that job counts as the wait for the missing blocks.
    pub(crate) async fn scan_in_pool<W: Scanner>(
        &mut self,
        view: RegionView,
        mut scan: W,
        before: u64,
        mut fills_cache: bool,
        mut missed_at: Option<base::Instant>,
    ) -> Outcome<W> {
        let view = view.with_tier(Tier::Disk);
        let mut slices = SHORT_SCAN_SLICES;
        loop {
            self.wait_for_turn().await?;
            let mut job_bytes = BYTES_PER_POOL_JOB;
            if W::USES_QUOTA {
                self.reserve_quota(before + scan.bytes())?;
                job_bytes = self.wait_for_job_quota().await?;
                // Reserve before reading: many scans may be queued for the pool.
                self.reserve_quota(before + scan.bytes() + job_bytes)?;
            }
            let view = view.clone().fill_cache(fills_cache);
            let work = move || {
                let (enough, mut cursors) = (scan.bytes() + job_bytes, Cursors::default());
                let mut timer = JobTimer::start();
                for _ in 0..slices {
                    let step = scan.step(&view, &mut cursors, SCAN_SLICE)?;
                    timer.end_slice();
                    if step == Step::Done || scan.bytes() >= enough || timer.is_spent() {
                        return Ok::<_, ReadError>((scan, step));
                    }
                    executor::yield_cpu();
                }
                Ok((scan, Step::More))
            };
            (fills_cache, slices) = (false, usize::MAX);
            let step;
            (scan, step) = self.in_pool(Class::Scan, work).await?;
            if let Some(since) = missed_at.take() {
                self.tracker.record_wait(Stage::CacheMiss, since);
            }
            if step == Step::Done {
                return Ok(scan);
            }
        }
    }
}

/// A scan after its first slice. One task runs it within the CPU share of the scan class, and holds the request's
/// reservation meanwhile.
struct ShortScan<W> {
    service: Rc<TikvService>,
    reservation: Reservation,
    origin: Origin,
    view: RegionView,
    cursors: Cursors,
    scan: W,
    before: u64,
}

impl<W: Scanner> ShortScan<W> {
    /// Runs slices until the scan is complete, fails or turns out to be long. Also returns the last slice's result.
    async fn run(mut self) -> Outcome<(W, Reservation, Result<Step, ReadError>)> {
        let (quota, mut step) = (&self.service.response_quota, Ok(Step::More));
        for _ in 0..SHORT_SCAN_SLICES * SCAN_SLICE / LONG_SCAN_SLICE {
            quota.wait(&mut self.reservation, &self.origin, SMALL_BYTES).await?;
            (step, _) = attempt(|| self.scan.step(&self.view, &mut self.cursors, LONG_SCAN_SLICE));
            quota.reserve(&mut self.reservation, &self.origin, self.before + self.scan.bytes());
            if step != Ok(Step::More) || self.scan.bytes() >= SHORT_SCAN_BYTES {
                break;
            }
            executor::yield_now().await;
        }
        Ok((self.scan, self.reservation, step))
    }
}

/// A resumable scan. It holds no snapshot between steps.
pub(crate) trait Scanner: Send + 'static {
    /// Whether the scan's pool jobs count against the response quota.
    const USES_QUOTA: bool = true;

    /// Visits about `entries` entries of `view`. It may keep cursors for the next step on the same view.
    fn step(&mut self, view: &RegionView, cursors: &mut Cursors, entries: usize) -> Result<Step, ReadError>;
    /// Returns whether the scan reads locks or write records, and must not see the raw keys among them.
    fn skips_raw_keys(&self) -> bool {
        false
    }
    /// Returns the size of the keys and values collected so far, or 0 if the scan collects none.
    fn bytes(&self) -> u64 {
        0
    }
    /// Returns the number of entries visited so far, or 0 if the scan does not count them.
    fn entries_visited(&self) -> u64 {
        0
    }
}

impl Scanner for ScanState {
    fn step(&mut self, view: &RegionView, cursors: &mut Cursors, entries: usize) -> Result<Step, ReadError> {
        self.step_with(view, cursors, entries)
    }

    fn bytes(&self) -> u64 {
        ScanState::bytes(self)
    }

    fn entries_visited(&self) -> u64 {
        ScanState::entries_visited(self)
    }
}

/// A transactional scan, which stops at its first error.
pub(crate) struct TxnScanner {
    pub(crate) scan: Scan,
    pub(crate) error: Option<TxnError>,
    pub(crate) skips_raw_keys: bool,
}

impl Scanner for TxnScanner {
    fn skips_raw_keys(&self) -> bool {
        self.skips_raw_keys
    }

    fn step(&mut self, view: &RegionView, cursors: &mut Cursors, entries: usize) -> Result<Step, ReadError> {
        match self.scan.step_with(view, cursors, entries as u64) {
            Ok(step) => Ok(step),
            Err(TxnError::Read(error)) => Err(error),
            Err(error) => {
                self.error = Some(error);
                Ok(Step::Done)
            }
        }
    }

    fn bytes(&self) -> u64 {
        self.scan.stats().bytes
    }

    fn entries_visited(&self) -> u64 {
        self.scan.stats().entries_visited
    }
}

impl Scanner for LockScan {
    fn skips_raw_keys(&self) -> bool {
        true
    }

    fn step(&mut self, view: &RegionView, _: &mut Cursors, entries: usize) -> Result<Step, ReadError> {
        LockScan::step(self, view, entries as u64)
    }

    fn bytes(&self) -> u64 {
        self.buffered() as u64 * LOCK_BYTES
    }

    fn entries_visited(&self) -> u64 {
        LockScan::entries_visited(self)
    }
}

/// The approximate size of a collected lock.
const LOCK_BYTES: u64 = 512;

/// Finds the oldest transaction with a prewrite lock, without collecting the locks.
pub(crate) struct OldestLock {
    pub(crate) scan: LockScan,
    pub(crate) start_ts: TimeStamp,
}

impl Scanner for OldestLock {
    fn skips_raw_keys(&self) -> bool {
        true
    }

    fn step(&mut self, view: &RegionView, _: &mut Cursors, entries: usize) -> Result<Step, ReadError> {
        let step = self.scan.step(view, entries as u64);
        let prewritten = self.scan.drain().filter(|lock| !lock.is_pessimistic() && !lock.is_shared);
        self.start_ts = prewritten.fold(self.start_ts, |oldest, lock| oldest.min(lock.start_ts));
        step
    }

    fn entries_visited(&self) -> u64 {
        self.scan.entries_visited()
    }
}

impl Scanner for StartTsSearch {
    fn skips_raw_keys(&self) -> bool {
        true
    }

    fn step(&mut self, view: &RegionView, _: &mut Cursors, entries: usize) -> Result<Step, ReadError> {
        StartTsSearch::step(self, view, entries as u64)
    }
}

impl Scanner for KindSearch {
    const USES_QUOTA: bool = false;

    fn step(&mut self, view: &RegionView, _: &mut Cursors, entries: usize) -> Result<Step, ReadError> {
        KindSearch::step(self, view, entries)
    }
}

impl Scanner for Flashback {
    fn skips_raw_keys(&self) -> bool {
        true
    }

    fn step(&mut self, view: &RegionView, _: &mut Cursors, entries: usize) -> Result<Step, ReadError> {
        Flashback::step(self, view, entries as u64)
    }

    fn bytes(&self) -> u64 {
        Flashback::bytes(self)
    }

    fn entries_visited(&self) -> u64 {
        Flashback::entries_visited(self)
    }
}
