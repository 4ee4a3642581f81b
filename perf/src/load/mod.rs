//! Workers that do the same work again and again, and who counts what they did.

pub(crate) mod capacity;
pub(crate) mod latency;
pub(crate) mod pace;
mod timer;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::Instant;
use executor::{Class, Task};

use crate::load::latency::Latency;
use crate::load::pace::Pace;

/// How long the answers to the last requests may take.
const DRAIN_TIME: Duration = Duration::from_secs(20);

/// What one worker does: a request, or a transaction of several.
pub(crate) trait Work: 'static {
    /// Does it once.
    ///
    /// # Errors
    /// What the server complains about. That ends the load.
    fn once(&mut self) -> impl Future<Output = Result<Done, String>>;
}

/// What was done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Done {
    /// Operations that this counts for.
    pub(crate) operations: u64,
    /// Attempts that had to be made again, as others were in the way.
    pub(crate) retries: u64,
    /// When the user had what it had asked for. The worker may have gone on to clean up.
    pub(crate) at: Instant,
}

impl Done {
    /// `operations` of which the last is done now, at the first attempt.
    pub(crate) fn now(operations: u64) -> Done {
        Done { operations, retries: 0, at: executor::now() }
    }
}

/// What all workers of a load have done.
pub(crate) struct Recorder {
    pub(crate) operations: Cell<u64>,
    pub(crate) retries: Cell<u64>,
    /// Latencies count for requests that were due from this moment on, and before that one.
    since: Cell<Instant>,
    until: Cell<Instant>,
    /// When the request was due that each worker waits for.
    under_way: Vec<Cell<Instant>>,
    latency: RefCell<Latency>,
    is_stopping: Cell<bool>,
}

const NEVER: Instant = Instant(u64::MAX);

impl Recorder {
    fn new(workers: usize) -> Recorder {
        Recorder {
            operations: Cell::new(0),
            retries: Cell::new(0),
            since: Cell::new(NEVER),
            until: Cell::new(NEVER),
            under_way: vec![Cell::new(NEVER); workers],
            latency: RefCell::new(Latency::new()),
            is_stopping: Cell::new(false),
        }
    }

    /// Latencies count from now on.
    pub(crate) fn resume(&self) {
        self.since.set(executor::now());
        self.until.set(NEVER);
    }

    /// Goes on counting in `next`, and returns what was counted so far. It takes no time that requests would notice.
    pub(crate) fn cut(&self, next: Latency) -> Latency {
        self.latency.replace(next)
    }

    fn counts(&self, due: Instant) -> bool {
        (self.since.get()..self.until.get()).contains(&due)
    }

    /// Latencies do not count: the generator has something else to do, and they would be its own. Returns those since
    /// [`Recorder::resume`].
    pub(crate) fn pause(&self) -> Latency {
        self.since.set(NEVER);
        self.latency.replace(Latency::new())
    }

    fn done(&self, done: &Done, due: Instant) {
        self.operations.set(self.operations.get() + done.operations);
        self.retries.set(self.retries.get() + done.retries);
        if self.counts(due) {
            self.latency.borrow_mut().record(done.at.since(due), done.operations);
        }
    }
}

/// Workers at work.
pub(crate) struct Load {
    pub(crate) recorder: Rc<Recorder>,
    pub(crate) pace: Rc<Pace>,
    running: Vec<Task<Result<(), String>>>,
}

impl Load {
    /// Sets all of `workers` to work.
    pub(crate) fn start<W: Work>(workers: Vec<W>, pace: Pace) -> Load {
        let (recorder, pace) = (Rc::new(Recorder::new(workers.len())), Rc::new(pace));
        let running = workers.into_iter().enumerate().map(|(number, mut worker)| {
            let (recorder, pace) = (Rc::clone(&recorder), Rc::clone(&pace));
            executor::spawn_local(Class::Foreground, async move {
                // Asked before the turn as well: nobody wakes those who begin to wait after the end.
                while !recorder.is_stopping.get() {
                    let due = pace.turn().await;
                    if !recorder.is_stopping.get() {
                        recorder.under_way[number].set(due);
                        let done = worker.once().await;
                        recorder.under_way[number].set(NEVER);
                        recorder.done(&done?, due);
                    }
                }
                Ok(())
            })
        });
        let running = running.collect();
        Load { recorder, pace, running }
    }

    /// As [`Recorder::pause`], once all that is due by now has its answer: those that are still under way are the slowest.
    ///
    /// # Errors
    /// If that takes longer than 20 s.
    pub(crate) async fn stragglers(&self) -> Result<Latency, String> {
        let (recorder, end) = (&self.recorder, executor::now());
        recorder.until.set(end);
        while recorder.under_way.iter().any(|due| due.get() < end) {
            if executor::now().since(end) > DRAIN_TIME {
                return Err(unanswered());
            }
            executor::sleep(Duration::from_millis(1)).await;
        }
        Ok(recorder.pause())
    }

    /// Whether a worker has ended, which it does by itself only if something failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.running.iter().any(Task::is_done)
    }

    /// Begins nothing more and waits for what is under way.
    ///
    /// # Errors
    /// The first thing that a worker met.
    pub(crate) async fn stop(self) -> Result<(), String> {
        self.recorder.is_stopping.set(true);
        self.pace.wake_all();
        let all = async {
            for task in self.running {
                task.await?;
            }
            Ok(())
        };
        let ended = executor::timeout(DRAIN_TIME, all).await;
        ended.map_err(|_| unanswered())?
    }
}

fn unanswered() -> String {
    format!("requests unanswered after {} s", DRAIN_TIME.as_secs())
}

/// Does every piece of `work` once, all at the same time.
///
/// # Errors
/// The first thing that went wrong.
pub(crate) async fn all<F>(work: impl IntoIterator<Item = F>) -> Result<(), String>
where
    F: Future<Output = Result<(), String>> + 'static,
{
    let tasks: Vec<_> = work.into_iter().map(|work| executor::spawn_local(Class::Foreground, work)).collect();
    for task in tasks {
        task.await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Nap;

    impl Work for Nap {
        async fn once(&mut self) -> Result<Done, String> {
            executor::sleep(Duration::from_millis(1)).await;
            // The user had it before it asked.
            Ok(Done { operations: 2, retries: 0, at: Instant(0) })
        }
    }

    #[test]
    fn only_what_was_due_after_the_resumption_has_a_latency() {
        let (counted, told, cleaning) = executor::run_one(executor::IoChoice::Epoll, || async {
            let load = Load::start(vec![Nap, Nap], Pace::Closed);
            executor::sleep(Duration::from_millis(20)).await;
            assert_eq!(load.recorder.pause().count(), 0, "warm-up");
            let before = load.recorder.operations.get();
            load.recorder.resume();
            executor::sleep(Duration::from_millis(50)).await;
            let latency = load.recorder.pause();
            let counted = load.recorder.operations.get() - before;
            load.stop().await.expect("naps do not fail");
            (counted, latency.count(), latency.quantile(1.0))
        });
        assert!(told > 0 && told <= counted, "{told} of {counted}");
        assert!(cleaning < 1.0, "what comes after `at` is not latency: {cleaning} µs");
    }

    #[test]
    fn a_worker_that_is_busy_at_the_end_does_not_wait_for_another_turn() {
        let ended = executor::run_one(executor::IoChoice::Epoll, || async {
            // The next turn is an hour away.
            let load = Load::start(vec![Nap], Pace::open(1.0 / 3600.0, None, pace::Waiting::Spins));
            executor::yield_now().await;
            let begun = executor::timeout(Duration::from_secs(10), load.stop());
            begun.await.map_err(|_| "it waits")
        });
        assert_eq!(ended, Ok(Ok(())));
    }

    struct Fails;

    impl Work for Fails {
        async fn once(&mut self) -> Result<Done, String> {
            Err("no".into())
        }
    }

    #[test]
    fn a_failure_is_told() {
        let ended = executor::run_one(executor::IoChoice::Epoll, || async {
            Load::start(vec![Fails], Pace::Closed).stop().await
        });
        assert_eq!(ended, Ok(()), "stopped before its first turn");
        let ended = executor::run_one(executor::IoChoice::Epoll, || async {
            let load = Load::start(vec![Fails], Pace::Closed);
            while !load.has_failed() {
                executor::yield_now().await;
            }
            load.stop().await
        });
        assert_eq!(ended, Err("no".into()));
    }
}
