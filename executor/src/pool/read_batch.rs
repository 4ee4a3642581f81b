//! Batching of one core's point reads that miss the block cache.
//!
//! A read from the page cache takes about as long as the two context switches to a worker and back. One worker
//! therefore runs such reads in sequence and wakes the core once for all of them. Reads from a disk must overlap
//! instead. The average time of recent reads decides between the two: the core's queue of reads gets one worker for
//! each [`BATCH_NANOS`] of expected work.
//!
//! An unexpectedly slow read delays the rest of its batch until it ends, or until the core submits its next read.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::Waker;

use crossbeam_queue::SegQueue;

/// How long a worker runs reads before it wakes their tasks.
const BATCH_NANOS: u64 = 500_000;
/// The weight of the previous average read time, relative to 1 for the newest read.
const HISTORY_WEIGHT: u64 = 15;

#[derive(Default)]
pub(super) struct ReadBatches {
    /// The number of workers that are running a batch for this core.
    workers: AtomicUsize,
    /// The moving average of a read's duration. Concurrent updates may lose a sample.
    read_nanos: AtomicU64,
    /// When a batch last started or a read last finished.
    last_progress: AtomicU64,
    /// Wakers of tasks whose results are ready. Any worker that finishes a batch wakes them all.
    finished: SegQueue<Waker>,
}

impl ReadBatches {
    /// Returns whether `queued` reads need another worker.
    pub(super) fn needs_worker(&self, queued: usize, now: u64) -> bool {
        let workers = self.workers.load(Ordering::SeqCst) as u64;
        let is_stalled = now.saturating_sub(self.last_progress.load(Ordering::Relaxed)) > BATCH_NANOS;
        let expected = (queued as u64 + workers) * self.read_nanos.load(Ordering::Relaxed);
        queued > 0 && (workers == 0 || is_stalled || expected > workers * BATCH_NANOS)
    }

    pub(super) fn start_batch(&self, now: u64) {
        self.last_progress.store(now, Ordering::Relaxed);
        self.workers.fetch_add(1, Ordering::SeqCst);
    }

    /// Records a finished read. Returns whether the batch that started at `batch_start` has time for another.
    pub(super) fn finish_read(&self, waker: Option<Waker>, batch_start: u64, read_start: u64, now: u64) -> bool {
        if let Some(waker) = waker {
            self.finished.push(waker);
        }
        // Capped, so that one preemption of the worker does not look like a slow disk.
        let sample = (now - read_start).min(BATCH_NANOS);
        let average = (self.read_nanos.load(Ordering::Relaxed) * HISTORY_WEIGHT + sample) / (HISTORY_WEIGHT + 1);
        self.read_nanos.store(average, Ordering::Relaxed);
        self.last_progress.store(now, Ordering::Relaxed);
        now - batch_start + average < BATCH_NANOS
    }

    pub(super) fn finish_batch(&self) {
        self.workers.fetch_sub(1, Ordering::SeqCst);
        while let Some(waker) = self.finished.pop() {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state of a running batch after many reads of `nanos` each, and the current time.
    fn after_reads_of(nanos: u64) -> (ReadBatches, u64) {
        let reads = ReadBatches::default();
        reads.start_batch(0);
        for read in 0..200 {
            reads.finish_read(None, 0, read * nanos, (read + 1) * nanos);
        }
        (reads, 200 * nanos)
    }

    #[test]
    fn page_cache_reads_share_a_worker() {
        let (reads, now) = after_reads_of(8_000);
        assert!(!reads.needs_worker(50, now));
        assert!(reads.needs_worker(80, now));
        assert!(reads.finish_read(None, now, now, now + 8_000));
    }

    #[test]
    fn disk_reads_get_a_worker_each_and_return_at_once() {
        let (reads, now) = after_reads_of(1_000_000);
        assert!(reads.needs_worker(1, now));
        assert!(!reads.needs_worker(0, now));
        assert!(!reads.finish_read(None, now, now, now + 1_000_000));
    }

    #[test]
    fn a_stalled_or_absent_worker_is_replaced() {
        let (reads, now) = after_reads_of(8_000);
        assert!(!reads.needs_worker(1, now));
        assert!(reads.needs_worker(1, now + 2 * BATCH_NANOS));
        reads.finish_batch();
        assert!(reads.needs_worker(1, now));
    }
}
