//! Runs scans in slices of a bounded number of entries, on the core or on the blocking pool.

use executor::Class;
use mvcc::raw::{ScanState, Step};
use mvcc::txn::command::{Flashback, StartTsSearch};
use mvcc::txn::{LockScan, Scan, TimeStamp, TxnError};
use mvcc::{ReadError, ReadView};

use crate::request::{Request, region_view};
use crate::response::Outcome;
use engine::Tier;
use shard::RegionRead;

/// Entries that a scan visits before it yields.
pub(crate) const SCAN_SLICE: usize = 256;

/// Entries per slice on the core after the first slice. With `SCAN_SLICE` entries, a scan would take several times the
/// CPU share of its scheduling class, `Class::Scan`.
const LONG_SCAN_SLICE: usize = 64;

/// Bytes that a scan collects in the blocking pool before it returns to its core to reserve more quota.
const BYTES_PER_POOL_JOB: u64 = 1 << 20;

/// A scan moves from the core to the blocking pool after about this many times `SCAN_SLICE` entries.
const SLICES_ON_CORE: usize = 16;

impl Request {
    /// Runs `scan` to completion: on the core while it is short and cached, otherwise in the blocking pool.
    ///
    /// `before` is the size of the results that earlier scans of the same request have collected.
    pub(crate) async fn run_scan<W: Scanner>(&mut self, read: &RegionRead, mut scan: W, before: u64) -> Outcome<W> {
        // Wait for the quota before collecting anything.
        self.wait_for_quota().await?;
        let view = region_view(read, Tier::Cache);
        let mut step = scan.step(&view, SCAN_SLICE);
        for left in (0..SLICES_ON_CORE * SCAN_SLICE / LONG_SCAN_SLICE).rev() {
            match step {
                Ok(Step::Done) => {
                    self.reserve_quota(before + scan.bytes())?;
                    self.tracker.entries_visited += scan.entries_visited();
                    return Ok(scan);
                }
                Ok(Step::More) if left == 0 => break,
                Ok(Step::More) => {
                    self.reserve_quota(before + scan.bytes())?;
                    self.wait_for_quota().await?;
                    executor::yield_now().await;
                    // The scan is long, so it continues within the CPU share of the scan class.
                    let view = view.clone();
                    let slice = async move {
                        let step = scan.step(&view, LONG_SCAN_SLICE);
                        (scan, step)
                    };
                    (scan, step) = executor::spawn_local(Class::Scan, slice).await;
                }
                Err(ReadError::NotCached) => {
                    self.record_cache_miss();
                    break;
                }
                Err(error) => return Err(error.into()),
            }
        }
        let view = view.with_tier(Tier::Disk);
        // Short scans are often repeated, so the first pool job may fill the block cache. Later jobs do not, because a
        // long scan would evict useful blocks.
        let (mut fills_cache, mut slices) = (read.fills_cache, SLICES_ON_CORE);
        loop {
            self.wait_for_quota().await?;
            // Reserve before reading: many scans may be queued for the pool.
            self.reserve_quota(before + scan.bytes() + BYTES_PER_POOL_JOB)?;
            let view = view.clone().fill_cache(fills_cache);
            let work = move || {
                let enough = scan.bytes() + BYTES_PER_POOL_JOB;
                for _ in 0..slices {
                    let step = scan.step(&view, SCAN_SLICE)?;
                    if step == Step::Done || scan.bytes() >= enough {
                        return Ok::<_, ReadError>((scan, step));
                    }
                    executor::yield_cpu();
                }
                Ok((scan, Step::More))
            };
            (fills_cache, slices) = (false, usize::MAX);
            let step;
            (scan, step) = executor::blocking(Class::Scan, work).await?;
            if step == Step::Done {
                self.tracker.entries_visited += scan.entries_visited();
                return Ok(scan);
            }
        }
    }
}

/// A resumable scan. It holds no snapshot between steps.
pub(crate) trait Scanner: Send + 'static {
    /// Visits about `entries` entries of `view`.
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError>;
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
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
        ScanState::step(self, view, entries)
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
}

impl Scanner for TxnScanner {
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
        match self.scan.step(view, entries as u64) {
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
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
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
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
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
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
        StartTsSearch::step(self, view, entries as u64)
    }
}

impl Scanner for Flashback {
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
        Flashback::step(self, view, entries as u64)
    }

    fn bytes(&self) -> u64 {
        Flashback::bytes(self)
    }

    fn entries_visited(&self) -> u64 {
        Flashback::entries_visited(self)
    }
}
