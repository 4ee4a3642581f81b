//! A core's access to the pool.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Context;

use super::lane::Lane;
use super::queues::Job;
use super::workers::Pool;
use crate::sync::oneshot::oneshot;
use crate::sync::remote_wake::WakePlace;
use crate::types::CoreMetrics;
use crate::types::future::reschedule;
use crate::types::metrics::{add, less};

pub(crate) struct PoolClient {
    pool: Arc<Pool>,
    core: usize,
    metrics: Rc<CoreMetrics>,
    /// Whether a task is about to announce the queued reads.
    is_gathering_reads: Cell<bool>,
}

/// Runs a closure when dropped, so also when the task is cancelled.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

impl PoolClient {
    pub(crate) fn new(pool: Arc<Pool>, core: usize, metrics: Rc<CoreMetrics>) -> PoolClient {
        PoolClient { pool, core, metrics, is_gathering_reads: Cell::new(false) }
    }

    /// Runs `work` on a worker and waits for its result.
    pub(crate) async fn run<T: Send + 'static>(&self, lane: Lane, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (fill, filled) = oneshot();
        // In `run_cores` a panic ends the process before it unwinds; under `run_one` it comes back to the caller.
        self.enqueue(lane, Box::new(move || fill.store(catch_unwind(AssertUnwindSafe(work))))).await;
        let class = lane.class().index();
        add(&self.metrics.blocking_total[class], 1);
        add(&self.metrics.blocking_queued[class], 1);
        // If the caller goes away, the job still runs, unseen by the gauge.
        let _queued = OnDrop(|| less(&self.metrics.blocking_queued[class]));
        self.announce(lane).await;
        filled.await.unwrap_or_else(|panic| resume_unwind(panic))
    }

    async fn enqueue(&self, lane: Lane, job: Job) {
        let sender = &self.pool.queues.queue(lane, self.core).sender;
        let Err(full) = sender.try_send(job) else { return };
        // The job may enter the queue just before its caller goes away.
        let _announce = OnDrop(|| self.pool.announce(lane, self.core));
        let (mut place, mut send) = (WakePlace::default(), Box::pin(sender.send_async(full.into_inner())));
        let sent = poll_fn(|cx| Pin::new(&mut send).poll(&mut Context::from_waker(&place.waker(cx)))).await;
        assert!(sent.is_ok(), "the pool owns the receiver");
    }

    async fn announce(&self, lane: Lane) {
        if lane != Lane::Reads {
            self.pool.announce(lane, self.core);
        } else if !self.is_gathering_reads.replace(true) {
            // The other runnable tasks add their reads first, so that one wake-up of a worker serves them all.
            let _announce = OnDrop(|| {
                self.is_gathering_reads.set(false);
                self.pool.announce(lane, self.core);
            });
            add(&self.metrics.read_batches_total, 1);
            reschedule().await;
        }
    }
}
