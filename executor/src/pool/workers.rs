//! The pool's threads.
//!
//! No job waits while a worker is idle. The thread that marks a queue ready wakes a worker. A worker that starts a job
//! wakes another if more can be claimed. A worker checks the ready lists again after it marks itself idle.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::thread::{JoinHandle, Thread};

use super::lane::{Lane, StrideScheduler};
use super::queues::{Claim, Queues};
use super::read_batch::ReadBatches;
use super::waiters::Waiters;
use crate::system::affinity::CpuSet;
use crate::system::clock::monotonic_nanos;
use crate::system::cpu_share::IN_BACKGROUND_JOB;
use crate::system::panic::ABORT_ON_PANIC;
use crate::types::Class;

/// The blocking pool of one process.
pub(crate) struct Pool {
    pub(super) queues: Queues,
    /// One per core.
    reads: Vec<ReadBatches>,
    workers: Vec<Worker>,
    pub(super) waiters: Waiters,
    is_stopping: AtomicBool,
}

#[derive(Default)]
struct Worker {
    thread: OnceLock<Thread>,
    is_idle: AtomicBool,
}

/// The pool's threads. Dropping this lets them finish the queued jobs, and joins them.
pub(crate) struct PoolThreads {
    pool: Arc<Pool>,
    threads: Vec<JoinHandle<()>>,
}

impl Pool {
    /// Starts `count` workers (at least 1) for `cores` cores on `cpus`. If `fatal`, a worker's panic aborts the
    /// process.
    pub(crate) fn start(count: usize, cores: usize, name: &str, cpus: &CpuSet, fatal: bool) -> io::Result<PoolThreads> {
        let count = count.max(1);
        let pool = Arc::new(Pool {
            queues: Queues::new(cores, count),
            reads: (0..cores).map(|_| ReadBatches::default()).collect(),
            workers: (0..count).map(|_| Worker::default()).collect(),
            waiters: Waiters::default(),
            is_stopping: AtomicBool::new(false),
        });
        let mut started = PoolThreads { pool: Arc::clone(&pool), threads: Vec::new() };
        for number in 0..count {
            let (pool, cpus) = (Arc::clone(&pool), cpus.clone());
            started.threads.push(std::thread::Builder::new().name(format!("{name}-h{number}")).spawn(move || {
                ABORT_ON_PANIC.set(fatal);
                // If this fails, the worker runs on the CPUs that it inherited.
                let _ = cpus.apply();
                pool.serve(&pool.workers[number]);
            })?);
        }
        Ok(started)
    }

    /// Ensures that a worker will run the jobs in a queue.
    pub(super) fn schedule(&self, lane: Lane, core: usize) {
        fence(Ordering::SeqCst);
        let queued = || self.queues.queue(lane, core).receiver.len();
        let needs_worker = lane != Lane::Reads || self.reads[core].needs_worker(queued(), monotonic_nanos());
        if needs_worker && self.queues.mark_ready(lane, core) {
            self.wake_one(core);
        }
    }

    /// Wakes an idle worker, if there is one. Each core starts its search at a different worker, so that it mostly
    /// reuses a few workers with warm caches.
    fn wake_one(&self, core: usize) {
        fence(Ordering::SeqCst);
        let (before, after) = self.workers.split_at(core * self.workers.len() / self.reads.len());
        let take = |is_idle: &AtomicBool| is_idle.load(Ordering::Relaxed) && is_idle.swap(false, Ordering::SeqCst);
        if let Some(worker) = after.iter().chain(before).find(|worker| take(&worker.is_idle)) {
            worker.thread.get().expect("set before the worker is first idle").unpark();
        }
    }

    fn serve(&self, worker: &Worker) {
        worker.thread.get_or_init(std::thread::current);
        let mut strides = StrideScheduler::default();
        loop {
            // Load before checking the ready lists, so that no job queued before the shutdown is missed.
            let is_stopping = self.is_stopping.load(Ordering::SeqCst);
            match self.queues.claim(&mut strides) {
                Some(Claim { lane: Lane::Reads, core }) => self.run_reads(core),
                Some(claim) => self.run_job(claim),
                None if is_stopping => return,
                None => self.sleep(worker),
            }
        }
    }

    fn sleep(&self, worker: &Worker) {
        worker.is_idle.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        if !self.queues.has_claimable() && !self.is_stopping.load(Ordering::SeqCst) {
            std::thread::park();
        }
        worker.is_idle.store(false, Ordering::SeqCst);
    }

    fn wake_if_more_work(&self, core: usize) {
        if self.queues.has_claimable() {
            self.wake_one(core);
        }
    }

    fn run_job(&self, claim: Claim) {
        let job = self.queues.take_one(claim);
        self.wake_if_more_work(claim.core);
        IN_BACKGROUND_JOB.set(claim.lane == Lane::Class(Class::Background));
        if let Some(waker) = job.and_then(|job| job()) {
            waker.wake();
        }
        IN_BACKGROUND_JOB.set(false);
        self.queues.release(claim.lane);
    }

    fn run_reads(&self, core: usize) {
        let (reads, receiver) = (&self.reads[core], &self.queues.queue(Lane::Reads, core).receiver);
        let batch_start = monotonic_nanos();
        reads.start_batch(batch_start);
        self.wake_if_more_work(core);
        let (mut now, mut woke_another) = (batch_start, false);
        while let Ok(job) = receiver.try_recv() {
            if !woke_another && reads.needs_worker(receiver.len(), now) && self.queues.mark_ready(Lane::Reads, core) {
                // At most once per batch: the next worker wakes a third if two are not enough.
                woke_another = true;
                self.wake_one(core);
            }
            let waker = job();
            let read_start = std::mem::replace(&mut now, monotonic_nanos());
            if !reads.finish_read(waker, batch_start, read_start, now) {
                break;
            }
        }
        reads.finish_batch();
        // The core may have queued reads without waking a worker, because this one was running. Mark the queue ready.
        // This worker then claims it, or wakes another worker before it starts a different job.
        fence(Ordering::SeqCst);
        self.queues.mark_ready(Lane::Reads, core);
    }
}

impl PoolThreads {
    pub(crate) fn pool(&self) -> Arc<Pool> {
        Arc::clone(&self.pool)
    }
}

impl Drop for PoolThreads {
    fn drop(&mut self) {
        self.pool.is_stopping.store(true, Ordering::SeqCst);
        self.threads.iter().for_each(|thread| thread.thread().unpark());
        for thread in self.threads.drain(..) {
            // Jobs catch their panics, so there is none to report.
            let _ = thread.join();
        }
        self.pool.waiters.join();
    }
}
