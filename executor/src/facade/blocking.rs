//! Runs blocking work on the blocking pool.
//!
//! The types of the work and of its result are erased here. The pool's code is then compiled once, and not for each of
//! several hundred callers.

use std::any::Any;

use futures_util::FutureExt as _;

use crate::backend::sim;
use crate::pool::Lane;
use crate::runtime::context;
use crate::types::{Class, IoKind};

type Output = Box<dyn Any + Send>;

/// Where a job waits for a thread.
enum Queue {
    Class(Class),
    OwnThread,
    Reads,
    Scans { due: base::Instant },
}

/// Runs `work` on a pool thread and waits for its result.
///
/// The work is submitted on the first poll and runs to completion even if the future is dropped. A panic in it aborts
/// the process. In the simulator it runs on the simulator's thread.
pub fn blocking<T: Send + 'static>(class: Class, work: impl FnOnce() -> T + Send + 'static) -> impl Future<Output = T> {
    run(Queue::Class(class), work)
}

/// [`blocking`] for background work that may sleep for long, such as a flush or a compaction under a rate limit. It gets
/// a thread of its own, so the caller must bound the number of concurrent calls.
pub fn blocking_wait<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> impl Future<Output = T> {
    run(Queue::OwnThread, work)
}

/// [`blocking`] for a foreground point read that missed the block cache. While reads are fast, those that are submitted
/// together run in sequence on one thread, which wakes the core once for all of them. A slow `work` delays the others,
/// so it must wait for nothing but a few disk reads.
pub fn blocking_read<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> impl Future<Output = T> {
    run(Queue::Reads, work)
}

/// [`blocking`] in the scan class. Of a core's waiting scans, the one that is `due` first starts first, whether or not
/// that time has come. If the future is dropped, work that has not started may never run.
pub fn blocking_scan<T: Send + 'static>(
    due: base::Instant,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> {
    run(Queue::Scans { due }, work)
}

fn run<T: Send + 'static>(queue: Queue, work: impl FnOnce() -> T + Send + 'static) -> impl Future<Output = T> {
    run_erased(queue, Box::new(move || Box::new(work()))).map(restore_type)
}

fn restore_type<T: 'static>(output: Output) -> T {
    *output.downcast().expect("a job returns its own result")
}

async fn run_erased(queue: Queue, work: Box<dyn FnOnce() -> Output + Send>) -> Output {
    if context::backend() == IoKind::Sim {
        let job = match queue {
            Queue::Class(class) => sim::blocking(class, work),
            Queue::OwnThread => sim::blocking_wait(work),
            Queue::Reads => sim::blocking(Class::Foreground, work),
            Queue::Scans { .. } => sim::blocking(Class::Scan, work),
        };
        return job.await;
    }
    let core = context::current();
    match queue {
        Queue::Class(class) => core.pool.run(Lane::Class(class), work).await,
        Queue::OwnThread => core.pool.run_alone(work).await,
        Queue::Reads => core.pool.run(Lane::Reads, work).await,
        Queue::Scans { due } => core.pool.run_ranked(due.0, work).await,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn waiting_jobs_take_no_worker_and_end_before_the_process() {
        const JOBS: usize = 8;
        let (report, finished) = channel();
        crate::run_one(crate::IoChoice::Epoll, async move || {
            let barrier = std::sync::Arc::new(std::sync::Barrier::new(JOBS + 1));
            for _ in 0..JOBS {
                let (barrier, report) = (barrier.clone(), report.clone());
                assert!(blocking_wait(move || report.send(barrier.wait())).now_or_never().is_none());
            }
            blocking(Class::Background, move || barrier.wait()).await;
        });
        assert_eq!(finished.try_iter().count(), JOBS);
    }

    #[test]
    fn scans_start_in_the_order_of_their_due_times_unless_cancelled() {
        let (report, started) = channel();
        crate::run_one(crate::IoChoice::Epoll, async move || {
            // This job occupies the only worker that scans may use.
            let (release, released) = channel::<()>();
            let mut first = Box::pin(blocking_scan(base::Instant(0), move || released.recv()));
            assert!(first.as_mut().now_or_never().is_none());
            let mut scans = Vec::new();
            for (due, name) in [(9, "late"), (5, "early"), (5, "equal"), (1, "cancelled")] {
                let report = report.clone();
                let mut scan = Box::pin(blocking_scan(base::Instant(due), move || report.send(name)));
                assert!(scan.as_mut().now_or_never().is_none());
                scans.push(scan);
            }
            drop((scans.pop(), release));
            for scan in scans {
                scan.await.expect("the test listens");
            }
        });
        assert_eq!(started.try_iter().collect::<Vec<_>>(), ["early", "equal", "late"]);
    }
}
