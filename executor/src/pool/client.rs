//! A core's handle to the blocking pool.

use std::cell::Cell;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Context;

use super::lane::Lane;
use super::queues::Job;
use super::workers::Pool;
use crate::sync::oneshot::oneshot;
use crate::sync::remote_wake::RemoteWaker;
use crate::types::future::reschedule;
use crate::types::metrics::{add, decrement};
use crate::types::{Class, CoreMetrics};

pub(crate) struct PoolClient {
    pool: Arc<Pool>,
    core: usize,
    metrics: Rc<CoreMetrics>,
    /// Whether a task of this core has yielded to let more reads join the queue. That task then wakes a worker.
    is_gathering_reads: Cell<bool>,
}

impl PoolClient {
    pub(crate) fn new(pool: Arc<Pool>, core: usize, metrics: Rc<CoreMetrics>) -> PoolClient {
        PoolClient { pool, core, metrics, is_gathering_reads: Cell::new(false) }
    }

    /// Runs `work` on a worker and waits for its result.
    pub(crate) async fn run<T: Send + 'static>(&self, lane: Lane, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, receiver) = oneshot();
        // Under `run_cores` a panic aborts the process before it unwinds. Under `run_one` it propagates to the caller.
        self.enqueue(lane, Box::new(move || sender.store(catch_unwind(AssertUnwindSafe(work))))).await;
        let _queued = self.count_job(lane.class());
        self.schedule(lane).await;
        receiver.await.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Like [`PoolClient::run`], on a new thread. The Raft lane starts it, because that queue is short.
    pub(crate) async fn run_alone<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (lane, pool, (sender, receiver)) = (Lane::Class(Class::Raft), self.pool.clone(), oneshot());
        let job: Job = Box::new(move || sender.store(catch_unwind(AssertUnwindSafe(work))));
        self.enqueue(lane, Box::new(move || pool.waiters.start(job))).await;
        let _queued = self.count_job(Class::Background);
        self.pool.schedule(lane, self.core);
        receiver.await.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Like [`PoolClient::run`], for a scan that starts before this core's scans of a higher `rank`.
    pub(crate) async fn run_ranked<T: Send + 'static>(
        &self,
        rank: u64,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let (lane, (sender, receiver)) = (Lane::Class(Class::Scan), oneshot());
        let _queued = self.count_job(Class::Scan);
        let rank = (rank, self.metrics.blocking_total[Class::Scan.index()].get());
        let queue = self.pool.queues.queue(lane, self.core);
        queue.ranked().insert(rank, Box::new(move || sender.store(catch_unwind(AssertUnwindSafe(work)))));
        let _withdraw = DropGuard::new((), |()| {
            // The job is dropped after the lock is released.
            let _job = queue.ranked().remove(&rank);
        });
        self.pool.schedule(lane, self.core);
        receiver.await.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Drops `value` on a worker, or at once if the queue is full.
    pub(crate) fn discard(&self, value: Box<dyn Send>) {
        let lane = Lane::Class(Class::Foreground);
        let job = Box::new(move || {
            drop(value);
            None
        });
        if self.pool.queues.queue(lane, self.core).sender.try_send(job).is_ok() {
            self.pool.schedule(lane, self.core);
        }
    }

    /// Counts a job as unfinished until the result is dropped, even if a cancelled caller leaves it running.
    fn count_job(&self, class: Class) -> impl Sized {
        add(&self.metrics.blocking_total[class.index()], 1);
        add(&self.metrics.blocking_queued[class.index()], 1);
        DropGuard::new((), move |()| decrement(&self.metrics.blocking_queued[class.index()]))
    }

    /// Adds `job` to this core's queue for `lane`, and waits while the queue is full.
    async fn enqueue(&self, lane: Lane, job: Job) {
        let sender = &self.pool.queues.queue(lane, self.core).sender;
        let Err(full) = sender.try_send(job) else { return };
        // The job may enter the queue just before the caller is cancelled. The guard ensures that a worker runs it.
        let _schedule = DropGuard::new((), |()| self.pool.schedule(lane, self.core));
        let (mut remote_waker, mut send) = (RemoteWaker::default(), Box::pin(sender.send_async(full.into_inner())));
        let sent = poll_fn(|cx| Pin::new(&mut send).poll(&mut Context::from_waker(&remote_waker.waker(cx)))).await;
        assert!(sent.is_ok(), "the pool owns the receiver");
    }

    async fn schedule(&self, lane: Lane) {
        if lane != Lane::Reads {
            self.pool.schedule(lane, self.core);
        } else if !self.is_gathering_reads.replace(true) {
            // The other runnable tasks add their reads first, so that one wake-up of a worker serves them all.
            let _schedule = DropGuard::new((), |()| {
                self.is_gathering_reads.set(false);
                self.pool.schedule(lane, self.core);
            });
            add(&self.metrics.read_batches_total, 1);
            reschedule().await;
        }
    }
}
