//! Separates a request's work from its waits. TiDB charges request units for the time that is reported as processing.
//!
//! A request works while its future is polled. What other tasks and threads do for it is added to that.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::time::Duration;

use executor::Class;

use crate::request::Request;

/// Awaits `future`, and also returns the time between its polls. It reads no clock if the first poll completes.
pub(crate) fn with_suspended_time<F: Future>(mut future: Pin<&mut F>) -> impl Future<Output = (F::Output, Duration)> {
    let (mut suspended, mut since) = (Duration::ZERO, None);
    poll_fn(move |cx| {
        suspended += since.map_or(Duration::ZERO, |since| executor::now().since(since));
        let poll = future.as_mut().poll(cx);
        since = poll.is_pending().then(executor::now);
        poll.map(|output| (output, suspended))
    })
}

/// Awaits `future`, and also returns the time in its polls.
pub(crate) async fn with_busy_time<F: Future>(future: Pin<&mut F>) -> (F::Output, Duration) {
    let started = executor::now();
    let (output, suspended) = with_suspended_time(future).await;
    (output, executor::now().since(started).saturating_sub(suspended))
}

/// Runs `work`, and also returns its CPU time.
pub(crate) fn with_cpu_time<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let before = executor::thread_cpu_time();
    (work(), executor::thread_cpu_time().saturating_sub(before))
}

/// The CPU time after which a pool job returns to its core, which checks the deadline and queues the next job.
const JOB_CPU_TIME: Duration = Duration::from_millis(8);

/// The CPU time of a pool job that works in slices.
pub(crate) struct JobTimer {
    started: Duration,
    slice_started: Duration,
}

impl JobTimer {
    pub(crate) fn start() -> JobTimer {
        let started = executor::thread_cpu_time();
        JobTimer { started, slice_started: started }
    }

    /// Returns the CPU time of the slice.
    pub(crate) fn end_slice(&mut self) -> Duration {
        let now = executor::thread_cpu_time();
        now.saturating_sub(std::mem::replace(&mut self.slice_started, now))
    }

    /// Returns whether the ended slices have used up the job's time.
    pub(crate) fn is_spent(&self) -> bool {
        self.slice_started >= self.started + JOB_CPU_TIME
    }
}

impl Request {
    /// Charges the request for the CPU time of a pool job.
    pub(crate) fn record_offloaded(&mut self, cpu: Duration) {
        self.tracker.offloaded += cpu;
        self.account.charge_cpu(cpu);
    }

    /// Runs a point read in the blocking pool. Only metering needs its CPU time, which takes two system calls.
    pub(crate) async fn read_in_pool<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let is_metered = self.account.is_open();
        let job = move || if is_metered { with_cpu_time(work) } else { (work(), Duration::ZERO) };
        let (output, cpu) = executor::blocking_read(job).await;
        self.account.charge_cpu(cpu);
        output
    }

    /// Runs `work` in the blocking pool, and charges the request for it.
    pub(crate) async fn in_pool<T: Send + 'static>(
        &mut self,
        class: Class,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        // The job keeps its memory even if the request is cancelled.
        let permit = self.oversize.clone();
        let work = move || (work(), permit);
        let ((output, _), cpu) = match class {
            Class::Scan => self.scan_job(work).await,
            _ => executor::blocking(class, move || with_cpu_time(work)).await,
        };
        self.record_offloaded(cpu);
        output
    }

    /// Runs `work` in a task of `class`, and charges the request for it.
    pub(crate) async fn in_task<T: 'static>(&mut self, class: Class, work: impl AsyncFnOnce() -> T + 'static) -> T {
        let account = self.account.clone();
        let task = async move { with_busy_time(pin!(account.time(pin!(work())))).await };
        let (output, busy) = executor::spawn_local(class, task).await;
        self.tracker.offloaded += busy;
        output
    }
}
