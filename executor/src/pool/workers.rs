//! The pool's threads.
//!
//! No job is left waiting beside an idle worker: the thread that lists a queue wakes a worker, a worker that starts a job
//! wakes another if more can be claimed, and a worker checks the lists once more after it has marked itself idle.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::thread::{JoinHandle, Thread};

use super::lane::{Lane, Strides};
use super::queues::{Claim, Queues};
use super::read_batch::ReadBatches;
use crate::system::affinity::CpuSet;
use crate::system::clock::monotonic_nanos;
use crate::system::panic::FATAL;

/// The blocking pool of one process.
pub(crate) struct Pool {
    pub(super) queues: Queues,
    /// One per core.
    reads: Vec<ReadBatches>,
    workers: Vec<Worker>,
    is_ended: AtomicBool,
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
    /// Starts `count` workers (at least 1) for `cores` cores on `cpus`. If `fatal`, a panic in one ends the process.
    pub(crate) fn start(count: usize, cores: usize, name: &str, cpus: &CpuSet, fatal: bool) -> io::Result<PoolThreads> {
        let count = count.max(1);
        let pool = Arc::new(Pool {
            queues: Queues::new(cores, count),
            reads: (0..cores).map(|_| ReadBatches::default()).collect(),
            workers: (0..count).map(|_| Worker::default()).collect(),
            is_ended: AtomicBool::new(false),
        });
        let mut started = PoolThreads { pool: Arc::clone(&pool), threads: Vec::new() };
        for number in 0..count {
            let (pool, cpus) = (Arc::clone(&pool), cpus.clone());
            started.threads.push(std::thread::Builder::new().name(format!("{name}-h{number}")).spawn(move || {
                FATAL.set(fatal);
                // A worker that may not leave the caller's CPUs works all the same.
                let _ = cpus.apply();
                pool.serve(&pool.workers[number]);
            })?);
        }
        Ok(started)
    }

    /// Sees to it that the jobs in a queue get a worker.
    pub(super) fn announce(&self, lane: Lane, core: usize) {
        fence(Ordering::SeqCst);
        let queued = || self.queues.queue(lane, core).receiver.len();
        let needs_worker = lane != Lane::Reads || self.reads[core].needs_worker(queued(), monotonic_nanos());
        if needs_worker && self.queues.list(lane, core) {
            self.wake_one(core);
        }
    }

    /// Each core starts its search at other workers, so that it keeps meeting the same few, whose caches are warm.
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
        let mut strides = Strides::default();
        loop {
            // Read before the lists, so that no job that was queued before the end is missed.
            let is_ended = self.is_ended.load(Ordering::SeqCst);
            match self.queues.claim(&mut strides) {
                Some(Claim { lane: Lane::Reads, core }) => self.run_reads(core),
                Some(claim) => self.run_job(claim),
                None if is_ended => return,
                None => self.sleep(worker),
            }
        }
    }

    fn sleep(&self, worker: &Worker) {
        worker.is_idle.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        if !self.queues.has_claimable() && !self.is_ended.load(Ordering::SeqCst) {
            std::thread::park();
        }
        worker.is_idle.store(false, Ordering::SeqCst);
    }

    fn wake_for_the_rest(&self, core: usize) {
        if self.queues.has_claimable() {
            self.wake_one(core);
        }
    }

    fn run_job(&self, claim: Claim) {
        let job = self.queues.take_one(claim);
        self.wake_for_the_rest(claim.core);
        if let Some(waker) = job.and_then(|job| job()) {
            waker.wake();
        }
        self.queues.release(claim.lane);
    }

    fn run_reads(&self, core: usize) {
        let (reads, receiver) = (&self.reads[core], &self.queues.queue(Lane::Reads, core).receiver);
        let began = monotonic_nanos();
        reads.begin(began);
        self.wake_for_the_rest(core);
        let (mut now, mut has_asked) = (began, false);
        while let Ok(job) = receiver.try_recv() {
            if !has_asked && reads.needs_worker(receiver.len(), now) && self.queues.list(Lane::Reads, core) {
                // Once per batch: the next worker asks again if two do not suffice.
                has_asked = true;
                self.wake_one(core);
            }
            let waker = job();
            let read_began = std::mem::replace(&mut now, monotonic_nanos());
            if !reads.finish(waker, began, read_began, now) {
                break;
            }
        }
        reads.end();
        // The core may have counted on this worker. It claims the rest itself, or wakes another before it starts other work.
        fence(Ordering::SeqCst);
        self.queues.list(Lane::Reads, core);
    }
}

impl PoolThreads {
    pub(crate) fn pool(&self) -> Arc<Pool> {
        Arc::clone(&self.pool)
    }
}

impl Drop for PoolThreads {
    fn drop(&mut self) {
        self.pool.is_ended.store(true, Ordering::SeqCst);
        self.threads.iter().for_each(|thread| thread.thread().unpark());
        for thread in self.threads.drain(..) {
            // Jobs catch their panics, so there is none to report.
            let _ = thread.join();
        }
    }
}
