//! Runs workers in a loop and records their throughput and latency.

pub(crate) mod capacity;
pub(crate) mod latency;
pub(crate) mod pace;
mod timer;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use base::Instant;
use executor::{Class, Task};

use crate::load::latency::Latency;
use crate::load::pace::Pace;

/// Timeout for the requests still in flight at the end of a window or a load.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// A worker that repeats one request or one transaction.
pub(crate) trait Worker: 'static {
    /// Runs the request or transaction once.
    ///
    /// # Errors
    /// Fails if the server returns an error, which stops the load.
    fn run_once(&mut self) -> impl Future<Output = Result<Completion>>;
}

/// The result of one iteration of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Completion {
    pub(crate) operations: u64,
    /// Number of retries caused by conflicts or timeouts.
    pub(crate) retries: u64,
    /// Requests that the server refused as too busy. They are not among `operations`.
    pub(crate) refused: u64,
    /// When the application would have had its result. Later cleanup by the worker is not part of the latency.
    pub(crate) at: Instant,
}

impl Completion {
    /// Returns a completion of `operations` at the current time, without retries.
    pub(crate) fn now(operations: u64) -> Completion {
        Completion { operations, retries: 0, refused: 0, at: executor::now() }
    }
}

/// Counters and latencies of all workers of a load.
pub(crate) struct Recorder {
    pub(crate) operations: Cell<u64>,
    pub(crate) retries: Cell<u64>,
    pub(crate) refused: Cell<u64>,
    /// Latency is recorded for requests scheduled in `since..until`.
    since: Cell<Instant>,
    until: Cell<Instant>,
    /// The scheduled time of each worker's request in flight.
    in_flight: Vec<Cell<Instant>>,
    latency: RefCell<Latency>,
    is_stopping: Cell<bool>,
}

const NEVER: Instant = Instant(u64::MAX);

impl Recorder {
    /// Starts recording the latencies of the requests that are scheduled from now on.
    pub(crate) fn resume(&self) {
        self.since.set(executor::now());
        self.until.set(NEVER);
    }

    /// Swaps in the histogram `next` and returns the previous one. This is fast enough not to delay requests.
    pub(crate) fn swap_histogram(&self, next: Latency) -> Latency {
        self.latency.replace(next)
    }

    /// Stops recording latencies, so that other work by the generator cannot distort them. Returns the latencies since
    /// [`Recorder::resume`].
    pub(crate) fn pause(&self) -> Latency {
        self.since.set(NEVER);
        self.latency.replace(Latency::new())
    }

    fn record(&self, done: &Completion, due: Instant) {
        self.operations.set(self.operations.get() + done.operations);
        self.retries.set(self.retries.get() + done.retries);
        self.refused.set(self.refused.get() + done.refused);
        if done.operations > 0 && (self.since.get()..self.until.get()).contains(&due) {
            self.latency.borrow_mut().record(done.at.since(due), done.operations);
        }
    }
}

pub(crate) struct Load {
    pub(crate) recorder: Rc<Recorder>,
    pub(crate) pace: Rc<Pace>,
    running: Vec<Task<Result<()>>>,
}

impl Load {
    /// Spawns a task for each worker.
    pub(crate) fn start<W: Worker>(workers: Vec<W>, pace: Pace) -> Load {
        let recorder = Rc::new(Recorder {
            operations: Cell::new(0),
            retries: Cell::new(0),
            refused: Cell::new(0),
            since: Cell::new(NEVER),
            until: Cell::new(NEVER),
            in_flight: vec![Cell::new(NEVER); workers.len()],
            latency: RefCell::new(Latency::new()),
            is_stopping: Cell::new(false),
        });
        let pace = Rc::new(pace);
        let running = workers.into_iter().enumerate().map(|(number, mut worker)| {
            let (recorder, pace) = (Rc::clone(&recorder), Rc::clone(&pace));
            executor::spawn_local(Class::Foreground, async move {
                // Check before waiting too: `stop` wakes only the workers that are already waiting.
                while !recorder.is_stopping.get() {
                    let due = pace.next_due().await;
                    if !recorder.is_stopping.get() {
                        recorder.in_flight[number].set(due);
                        let done = worker.run_once().await;
                        recorder.in_flight[number].set(NEVER);
                        recorder.record(&done?, due);
                    }
                }
                Ok(())
            })
        });
        let running = running.collect();
        Load { recorder, pace, running }
    }

    /// Waits for the requests in flight, which include the slowest, and then calls [`Recorder::pause`].
    ///
    /// # Errors
    /// Fails if they take longer than 20 s.
    pub(crate) async fn drain(&self) -> Result<Latency> {
        let (recorder, end) = (&self.recorder, executor::now());
        recorder.until.set(end);
        while recorder.in_flight.iter().any(|due| due.get() < end) {
            if executor::now().since(end) > DRAIN_TIMEOUT {
                return Err(drain_timeout());
            }
            executor::sleep(Duration::from_millis(1)).await;
        }
        Ok(recorder.pause())
    }

    /// Returns whether a worker has exited, which happens before `stop` only on an error.
    pub(crate) fn has_failed(&self) -> bool {
        self.running.iter().any(Task::is_done)
    }

    /// Runs `observer` while pacing the workers, then stops them.
    pub(crate) async fn run_during<T>(self, observer: impl AsyncFnOnce(&Load) -> Result<T>) -> Result<T> {
        let observed = self.pace.drive(observer(&self)).await;
        // A worker's error is more specific than the observer's, so report it first.
        self.stop().await?;
        observed
    }

    /// Stops issuing requests and waits for those in flight.
    ///
    /// # Errors
    /// Returns the first worker error, or a timeout.
    pub(crate) async fn stop(self) -> Result<()> {
        self.recorder.is_stopping.set(true);
        self.pace.wake_all();
        executor::timeout(DRAIN_TIMEOUT, join(self.running)).await.map_err(|_| drain_timeout())?
    }
}

fn drain_timeout() -> anyhow::Error {
    anyhow!("requests did not complete within {} s", DRAIN_TIMEOUT.as_secs())
}

/// Runs all futures concurrently, each in its own task. Returns the first error.
pub(crate) async fn all(work: impl IntoIterator<Item = impl Future<Output = Result<()>> + 'static>) -> Result<()> {
    join(work.into_iter().map(|work| executor::spawn_local(Class::Foreground, work)).collect()).await
}

async fn join(tasks: Vec<Task<Result<()>>>) -> Result<()> {
    for task in tasks {
        task.await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Sleeper;

    impl Worker for Sleeper {
        async fn run_once(&mut self) -> Result<Completion> {
            executor::sleep(Duration::from_millis(1)).await;
            // Complete before the scheduled time, so that the latency is zero.
            Ok(Completion { at: Instant(0), ..Completion::now(2) })
        }
    }

    #[test]
    fn latency_is_recorded_only_after_resume() {
        let (counted, recorded, latency_max) = executor::run_one(executor::IoChoice::Epoll, || async {
            let load = Load::start(vec![Sleeper, Sleeper], Pace::Closed);
            executor::sleep(Duration::from_millis(20)).await;
            assert_eq!(load.recorder.pause().count(), 0, "warm-up");
            let before = load.recorder.operations.get();
            load.recorder.resume();
            executor::sleep(Duration::from_millis(50)).await;
            let latency = load.recorder.pause();
            let counted = load.recorder.operations.get() - before;
            load.stop().await.expect("no worker error");
            (counted, latency.count(), latency.quantile(1.0))
        });
        assert!(recorded > 0 && recorded <= counted, "{recorded} of {counted}");
        assert!(latency_max < 1.0, "time after `at` must not count as latency: {latency_max} µs");
    }

    #[test]
    fn a_busy_worker_stops_without_waiting_for_its_next_request() {
        let ended = executor::run_one(executor::IoChoice::Epoll, || async {
            // The next request is scheduled an hour later.
            let load = Load::start(vec![Sleeper], Pace::open(1.0 / 3600.0, None, pace::WaitMode::Spin));
            executor::yield_now().await;
            let stopped = executor::timeout(Duration::from_secs(10), load.stop());
            stopped.await.map_err(|_| "stop timed out")
        });
        assert!(matches!(ended, Ok(Ok(()))), "{ended:?}");
    }

    struct Failing;

    impl Worker for Failing {
        async fn run_once(&mut self) -> Result<Completion> {
            Err(anyhow!("no"))
        }
    }

    #[test]
    fn stop_returns_a_worker_error() {
        let ended = executor::run_one(executor::IoChoice::Epoll, || async {
            Load::start(vec![Failing], Pace::Closed).stop().await
        });
        assert!(ended.is_ok(), "stopped before its first request");
        let ended = executor::run_one(executor::IoChoice::Epoll, || async {
            let load = Load::start(vec![Failing], Pace::Closed);
            while !load.has_failed() {
                executor::yield_now().await;
            }
            load.stop().await
        });
        assert_eq!(ended.expect_err("the worker fails").to_string(), "no");
    }
}
