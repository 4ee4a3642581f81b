//! Scans that a request walks through in slices, on the core or a helper.

use executor::Class;
use mvcc::raw::{ScanState, Step};
use mvcc::txn::command::Flashback;
use mvcc::txn::{LockScan, Scan, TimeStamp, TxnError};
use mvcc::{ReadError, ReadView};

use crate::request::{Request, region_view};
use crate::response::Outcome;
use engine::Tier;
use shard::RegionRead;

/// Entries that a scan looks at before it lets others run.
pub(crate) const SCAN_SLICE: usize = 256;

/// The same for a long one while it is on the core, where a whole slice would take several times its share of a turn.
const SHORT_SLICE: usize = 64;

/// Bytes that a scan takes on a helper before it asks its core for more room.
const BYTES_PER_TRIP: u64 = 1 << 20;

/// Whole slices after which a scan leaves the core: it is long, and helpers are there for that.
const SLICES_ON_CORE: usize = 16;

impl Request {
    /// Walks over a range in slices: on the core while it is short and in memory, else on a helper.
    ///
    /// `before` are the bytes of the answer that were gathered by earlier scans of the same request.
    pub(crate) async fn walk<W: Walk>(&mut self, read: &RegionRead, mut scan: W, before: u64) -> Outcome<W> {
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
}

/// A scan under way that holds no view.
pub(crate) trait Walk: Send + 'static {
    /// Takes some `entries` of the view.
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError>;
    /// Bytes of keys and values that are held.
    fn bytes(&self) -> u64;
    /// Entries that were looked at.
    fn stepped(&self) -> u64;
}

impl Walk for ScanState {
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
        ScanState::step(self, view, entries)
    }

    fn bytes(&self) -> u64 {
        ScanState::bytes(self)
    }

    fn stepped(&self) -> u64 {
        ScanState::stepped(self)
    }
}

/// A scan of a transaction, which ends with its first error.
pub(crate) struct TxnWalk {
    pub(crate) scan: Scan,
    pub(crate) error: Option<TxnError>,
}

impl Walk for TxnWalk {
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

    fn stepped(&self) -> u64 {
        self.scan.stats().stepped
    }
}

impl Walk for LockScan {
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
        LockScan::step(self, view, entries as u64)
    }

    fn bytes(&self) -> u64 {
        self.held() as u64 * LOCK_BYTES
    }

    fn stepped(&self) -> u64 {
        LockScan::stepped(self)
    }
}

/// What a found lock takes, roughly.
const LOCK_BYTES: u64 = 512;

/// A search for the oldest transaction that has prewritten something. It keeps no locks.
pub(crate) struct OldestLock {
    pub(crate) scan: LockScan,
    pub(crate) start_ts: TimeStamp,
}

impl Walk for OldestLock {
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
        let step = self.scan.step(view, entries as u64);
        let prewritten = self.scan.drain().filter(|lock| !lock.is_pessimistic() && !lock.is_shared);
        self.start_ts = prewritten.fold(self.start_ts, |oldest, lock| oldest.min(lock.start_ts));
        step
    }

    fn bytes(&self) -> u64 {
        0
    }

    fn stepped(&self) -> u64 {
        self.scan.stepped()
    }
}

impl Walk for mvcc::txn::command::StartTsSearch {
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
        mvcc::txn::command::StartTsSearch::step(self, view, entries as u64)
    }

    fn bytes(&self) -> u64 {
        0
    }

    fn stepped(&self) -> u64 {
        0
    }
}

impl Walk for Flashback {
    fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
        Flashback::step(self, view, entries as u64)
    }

    fn bytes(&self) -> u64 {
        Flashback::bytes(self)
    }

    fn stepped(&self) -> u64 {
        Flashback::stepped(self)
    }
}
