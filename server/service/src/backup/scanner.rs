//! Reads one range of a snapshot into pieces, in short jobs on the blocking pool.

use std::sync::Arc;

use bytes::Bytes;
use engine::{RegionCursor, RegionView, Tier};
use executor::Class;
use mvcc::backup::{BackupScan, LockCheck, Selection, TxnSelection};
use mvcc::raw::Step;
use mvcc::txn::ReadOptions;
use proto::kvrpcpb::KeyRange;
use shard::{RangePlan, RegionError, RegionRead};

use super::error::BackupError;
use super::job::Job;
use super::piece::{Chunk, Piece};
use crate::request::priority::{charged, wait_for_limit};
use crate::request::region_view;
use crate::shared::BackgroundLimit;

/// Entries per slice, which takes about 100 µs. After each slice, a job yields its CPU to a core that waits for it.
const SLICE_ENTRIES: u64 = 128;

/// Slices per job. Between jobs, flushes get their turn in the pool, the rate limit applies, and a cancelled call ends.
const SLICES_PER_JOB: usize = 64;

/// Bytes of keys and values after which a job ends early.
const BYTES_PER_JOB: u64 = 1 << 20;

/// What a job has produced.
pub(super) struct Batch {
    pub(super) chunks: Vec<Chunk>,
    pub(super) end: Option<PieceEnd>,
}

/// Where a complete piece ends.
pub(super) enum PieceEnd {
    /// At this user key, with which the next piece starts.
    Before(Bytes),
    /// At the end of the range.
    Range,
}

pub(super) struct Scanner {
    /// Runs before the scan, so that a locked range leaves no files behind.
    locks: Option<LockCheck<RegionCursor>>,
    scan: BackupScan<RegionView>,
    piece: Piece,
    piece_bytes_max: u64,
}

impl Scanner {
    /// Opens the cursors over `range`, and checks that GC has removed no version that they need. The plan ends here,
    /// because no later change of the range reaches an open cursor.
    pub(super) async fn open(
        (job, selection): (&Job, Selection),
        plan: RangePlan,
        read: &RegionRead,
        range: &KeyRange,
        piece_bytes_max: u64,
    ) -> Result<Box<Scanner>, BackupError> {
        let (requested, piece) = (job.selection, Piece::new(job.compression));
        let bound = |key: &Bytes| if key.is_empty() { Vec::new() } else { selection.key_format().prefix(key) };
        let (lower, upper) = (bound(&range.start_key), bound(&range.end_key));
        let (is_txn, is_raw_only) = (matches!(selection, Selection::Txn(_)), job.is_raw_only);
        let view = region_view(read, Tier::Disk).fill_cache(false).skip_raw_keys(is_txn);
        let garbage = read.garbage.clone();
        let options = ReadOptions::from_context(&job.context, job.versions.1);
        let open = move || {
            let scan = BackupScan::new(view.clone(), (&lower, &upper), selection)?;
            let scan = if is_raw_only { scan.without_transactions() } else { scan };
            let mut locks = None;
            if let Selection::Txn(txn) = requested {
                locks = Some(LockCheck::new(&view, (&lower, &upper), options)?);
                // Open cursors keep their files, so later compactions cannot affect them.
                check_horizon(txn, garbage.horizons().max_in_range(&lower, &upper).read_ts)?;
            }
            Ok(Box::new(Scanner { locks, scan, piece, piece_bytes_max }))
        };
        plan.run(open).await.map_err(RegionError::from)?
    }

    /// Runs the next job. The scan is complete after [`PieceEnd::Range`].
    pub(super) async fn next(
        mut self: Box<Self>,
        limit: Option<Arc<BackgroundLimit>>,
    ) -> Result<(Box<Scanner>, Batch), BackupError> {
        if let Some(limit) = &limit {
            wait_for_limit(limit, || false).await;
        }
        executor::blocking(Class::Background, charged(limit, move || self.run_job().map(|batch| (self, batch)))).await.0
    }

    fn run_job(&mut self) -> Result<Batch, BackupError> {
        let enough = self.piece.entry_bytes() + BYTES_PER_JOB;
        for _ in 0..SLICES_PER_JOB {
            if let Some(end) = self.run_slice()? {
                return Ok(Batch { chunks: self.piece.finish()?, end: Some(end) });
            }
            if self.piece.entry_bytes() >= enough {
                break;
            }
            executor::yield_cpu();
        }
        Ok(Batch { chunks: self.piece.take_chunks(), end: None })
    }

    fn run_slice(&mut self) -> Result<Option<PieceEnd>, BackupError> {
        if let Some(mut check) = self.locks.take() {
            if check.step(SLICE_ENTRIES)? == Step::More {
                self.locks = Some(check);
                return Ok(None);
            }
            let locks = check.into_locks();
            if !locks.is_empty() {
                return Err(BackupError::Locked(locks));
            }
        }
        Ok(match self.scan.step(SLICE_ENTRIES, &mut self.piece)? {
            Step::Done => Some(PieceEnd::Range),
            Step::More if self.piece.entry_bytes() < self.piece_bytes_max => None,
            Step::More => Some(self.scan.next_key()?.map_or(PieceEnd::Range, PieceEnd::Before)),
        })
    }
}

/// An incremental backup needs all deletions since its start, so its start must not be below the horizon either.
fn check_horizon(TxnSelection { start_ts, end_ts }: TxnSelection, horizon: u64) -> Result<(), BackupError> {
    let oldest = if start_ts.is_zero() { end_ts.0 } else { start_ts.0 };
    if horizon <= oldest {
        return Ok(());
    }
    Err(BackupError::Failed(format!(
        "GC has passed timestamp {oldest} and removed old versions up to {horizon}; make a full backup at a current \
         timestamp, and hold GC back meanwhile"
    )))
}
