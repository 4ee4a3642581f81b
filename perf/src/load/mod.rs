//! Runs workers in a loop and records their throughput and latency.

pub(crate) mod capacity;
pub(crate) mod latency;
pub(crate) mod pace;
pub(crate) mod pauses;
mod timer;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use base::Instant;
use executor::{Class, Task};
use futures_util::future::try_join;

use crate::load::latency::Latency;
use crate::load::pace::Pace;

/// The requests that remain at the end of a window or a load count as stuck if none of them completes for this long.
/// A backlog may take longer as a whole.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// How long after its window a load that must end on time still sends overdue requests.
const OVERTIME: Duration = Duration::from_secs(1);

/// A worker that repeats one request or one transaction.
pub(crate) trait Worker: 'static {
    /// Runs the request or transaction once.
    ///
    /// # Errors
    /// Fails if the server returns an error, which stops the load.
    fn run_once(&mut self) -> impl Future<Output = Result<Completion>>;
}

/// What an operation of a mixed workload has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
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
    pub(crate) access: Option<Access>,
}

impl Completion {
    /// Returns a completion of `operations` at the current time, without retries.
    pub(crate) fn now(operations: u64) -> Completion {
        Completion { operations, retries: 0, refused: 0, at: executor::now(), access: None }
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
    /// The recorded latencies of each [`Access`], since the start.
    by_access: RefCell<[Option<Latency>; 2]>,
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

    /// Returns all recorded latencies of the operations that have reported this `access`, if there are any.
    pub(crate) fn latency_of(&self, access: Access) -> Option<Latency> {
        self.by_access.borrow()[access as usize].clone()
    }

    /// Waits for the requests that were scheduled before `end`, and fails if they are stuck.
    async fn wait_for_requests(&self, end: Instant) -> Result<()> {
        let (mut last_checksum, mut progressed_at) = (None, executor::now());
        loop {
            // The sum changes when a request completes, also if its worker continues with another overdue one.
            let pending = self.in_flight.iter().map(Cell::get).filter(|due| *due < end);
            let checksum = pending.map(|due| due.0).reduce(u64::wrapping_add);
            if checksum.is_none() {
                return Ok(());
            }
            if checksum != last_checksum {
                (last_checksum, progressed_at) = (checksum, executor::now());
            }
            let timeout = DRAIN_TIMEOUT.as_secs();
            ensure!(
                executor::now().since(progressed_at) <= DRAIN_TIMEOUT,
                "requests did not complete within {timeout} s"
            );
            executor::sleep(Duration::from_millis(1)).await;
        }
    }

    fn record(&self, done: &Completion, due: Instant) {
        self.operations.set(self.operations.get() + done.operations);
        self.retries.set(self.retries.get() + done.retries);
        self.refused.set(self.refused.get() + done.refused);
        if done.operations > 0 && (self.since.get()..self.until.get()).contains(&due) {
            self.latency.borrow_mut().record(done.at.since(due), done.operations);
            if let Some(access) = done.access {
                let part = &mut self.by_access.borrow_mut()[access as usize];
                part.get_or_insert_with(Latency::new).record(done.at.since(due), done.operations);
            }
        }
    }
}

pub(crate) struct Load {
    pub(crate) recorder: Rc<Recorder>,
    pub(crate) pace: Rc<Pace>,
    /// If set, [`Load::drain`] gives up the requests that it cannot send in time, and counts them here.
    pub(crate) unsent: Cell<Option<u64>>,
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
            by_access: RefCell::default(),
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
        Load { recorder, pace, unsent: Cell::new(None), running }
    }

    /// Waits for the requests in flight, which include the slowest, and then calls [`Recorder::pause`].
    ///
    /// # Errors
    /// Fails if none of them completes for 20 s.
    pub(crate) async fn drain(&self) -> Result<Latency> {
        let (recorder, end) = (&self.recorder, executor::now());
        recorder.until.set(end);
        if self.unsent.get().is_some() && executor::timeout(OVERTIME, recorder.wait_for_requests(end)).await.is_err() {
            self.give_up_before(end);
        }
        recorder.wait_for_requests(end).await?;
        Ok(recorder.pause())
    }

    /// Lets a load that must end on time begin its window without the overdue requests of the warm-up.
    pub(crate) fn drop_backlog(&self) {
        if self.unsent.get().is_some() {
            self.pace.drop_before(executor::now());
        }
    }

    /// Each unsent request of the window counts with the time that it has waited so far.
    fn give_up_before(&self, end: Instant) {
        for (due, count) in self.pace.drop_before(end).into_iter().filter(|(due, _)| *due >= self.recorder.since.get())
        {
            self.recorder.latency.borrow_mut().record(executor::now().since(due), count);
            self.unsent.update(|unsent| unsent.map(|unsent| unsent + count));
        }
    }

    /// Waits for at most `limit` until the present histogram has a latency, or a worker has failed.
    pub(crate) async fn wait_for_response(&self, limit: Duration) {
        let end = executor::now() + limit;
        while self.recorder.latency.borrow().count() == 0 && !self.has_failed() && executor::now() < end {
            executor::sleep(Duration::from_millis(1)).await;
        }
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
        try_join(join(self.running), self.recorder.wait_for_requests(NEVER)).await.map(drop)
    }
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
    use std::assert_matches;

    use anyhow::anyhow;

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
        assert_matches!(ended, Ok(Ok(())));
    }

    struct Slow(Duration);

    impl Worker for Slow {
        async fn run_once(&mut self) -> Result<Completion> {
            executor::sleep(self.0).await;
            Ok(Completion::now(1))
        }
    }

    /// Runs `test` in simulated time, with a closed loop of workers whose requests take `seconds`.
    fn with_slow_workers<T: 'static>(seconds: &[u64], test: impl AsyncFnOnce(Load) -> T + 'static) -> T {
        let sim = executor::sim::Sim::new(1, Default::default());
        let node = sim.add_node("generator", [10, 0, 0, 1].into());
        let workers = seconds.iter().map(|seconds| Slow(Duration::from_secs(*seconds))).collect();
        let run = async move {
            let load = Load::start(workers, Pace::Closed);
            load.recorder.resume();
            executor::sleep(Duration::from_millis(10)).await;
            test(load).await
        };
        sim.block_on(node, run, Duration::from_secs(100)).expect("no timeout")
    }

    #[test]
    fn a_backlog_may_take_longer_than_the_timeout() {
        let latency = with_slow_workers(&[15, 30, 45], async |load| load.drain().await).expect("the backlog shrinks");
        assert_eq!(latency.count(), 3);
        with_slow_workers(&[15, 30, 45], Load::stop).expect("the backlog shrinks");
    }

    #[test]
    fn a_load_above_capacity_can_end_on_time() {
        let sim = executor::sim::Sim::new(1, Default::default());
        let run = async {
            let pace = Pace::open(100.0, None, pace::WaitMode::Spin);
            let load = Load::start(vec![Slow(Duration::from_millis(100))], pace);
            load.unsent.set(Some(0));
            executor::sleep(Duration::from_secs(2)).await;
            load.recorder.resume();
            load.drop_backlog();
            executor::sleep(Duration::from_secs(8)).await;
            (load.drain().await.expect("no request is stuck"), load.unsent.get())
        };
        let node = sim.add_node("generator", [10, 0, 0, 1].into());
        let (latency, unsent) = sim.block_on(node, run, Duration::from_secs(12)).expect("it ends on time");
        assert_matches!((latency.count(), unsent), (799..=801, Some(700..=720)));
        assert!(latency.quantile(0.99) > 7e6, "the unsent requests have waited longest");
    }

    #[test]
    fn a_stuck_request_times_out_although_later_ones_complete() {
        let drained = with_slow_workers(&[1, 3600], async |load| load.drain().await.map(drop));
        for ended in [drained, with_slow_workers(&[1, 3600], Load::stop)] {
            assert_eq!(ended.expect_err("a request is stuck").to_string(), "requests did not complete within 20 s");
        }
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
