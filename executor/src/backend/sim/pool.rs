//! The simulated blocking pool. After [`Sim::limit_pool`](super::Sim::limit_pool), jobs and file operations compete for
//! threads within the lane limits of the real pool.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use super::config::nanos;
use super::context::{self, Core};
use super::process::Parked;
use super::promise::promise;
use super::world::TraceKind;
use crate::pool::{Lane, long_limits};
use crate::types::metrics::{add, decrement};
use crate::types::{Class, LocalFuture};

/// The sleeps of a job. Each is computed when the one before it has ended.
type Sleeps = Box<dyn Iterator<Item = Duration>>;

/// A node's pool.
#[derive(Default)]
pub(super) struct Pool {
    /// `None` is unlimited.
    pub(super) threads: Cell<Option<usize>>,
    running: RefCell<[usize; Class::COUNT]>,
    queue: RefCell<VecDeque<Queued>>,
    /// The sleeps that the job whose code is running has asked for.
    sleeps: RefCell<Option<Vec<Sleeps>>>,
}

struct Queued {
    class: Class,
    core: Rc<Core>,
    start: Box<dyn FnOnce()>,
}

impl Pool {
    fn try_reserve(&self, class: Class) -> bool {
        let (threads, mut running) = (self.threads.get().unwrap_or(usize::MAX), self.running.borrow_mut());
        let (is_long, (lane_max, long_max)) = (|class: &Class| Lane::Class(*class).is_long(), long_limits(threads));
        let long: usize = Class::ALL.into_iter().filter(is_long).map(|class| running[class.index()]).sum();
        let is_free = running.iter().sum::<usize>() < threads
            && (!is_long(&class) || (running[class.index()] < lane_max && long < long_max));
        running[class.index()] += usize::from(is_free);
        is_free
    }

    /// Drops the jobs of a process that has ended.
    pub(super) fn clear(&self) {
        self.running.take();
        self.queue.take().into_iter().for_each(|job| Parked::Work(job.core, job.start).discard());
    }
}

/// Occupies a thread until it is dropped.
pub(crate) struct PoolThread {
    class: Class,
    core: Rc<Core>,
}

impl Drop for PoolThread {
    fn drop(&mut self) {
        let node = &self.core.node;
        if self.core.generation != node.generation.get() {
            return;
        }
        node.pool.running.borrow_mut()[self.class.index()] -= 1;
        let mut queue = node.pool.queue.borrow_mut();
        let next = queue.iter().position(|job| node.pool.try_reserve(job.class));
        if let Some(job) = next.and_then(|at| queue.remove(at)) {
            self.core.world.run_on(&job.core, 0, job.start);
        }
    }
}

/// Calls `start` as soon as `class` gets a thread.
fn with_thread(class: Class, start: impl FnOnce(PoolThread) + 'static) {
    let (core, owner) = (context::current(), context::current());
    let start = move || start(PoolThread { class, core: owner });
    if core.generation != core.node.generation.get() || core.node.pool.try_reserve(class) {
        start();
    } else {
        core.node.pool.queue.borrow_mut().push_back(Queued { class, core: core.clone(), start: Box::new(start) });
    }
}

/// Waits for the thread of a file operation.
pub(crate) async fn file_thread() -> PoolThread {
    let (promise, completion) = promise();
    with_thread(Class::Background, move |thread| promise.fulfill(thread));
    completion.await
}

/// Simulates a blocking job. `work` runs in the calling core's context after a delay, even if the future is dropped.
/// Its result arrives after another delay.
pub(crate) fn blocking<T: 'static>(class: Class, work: impl FnOnce() -> T + 'static) -> LocalFuture<T> {
    submit(class, true, work)
}

/// Like [`blocking`], on a thread of its own.
pub(crate) fn blocking_wait<T: 'static>(work: impl FnOnce() -> T + 'static) -> LocalFuture<T> {
    submit(Class::Background, false, work)
}

/// Delays the result of the running job by each of `sleeps` in turn, as a rate limiter would. Does nothing outside a job.
/// The simulation panics unless [`blocking_wait`](crate::blocking_wait) has started the job.
pub fn sleep_in_job(sleeps: impl Iterator<Item = Duration> + 'static) {
    if context::active()
        && let Some(all) = context::current().node.pool.sleeps.borrow_mut().as_mut()
    {
        all.push(Box::new(sleeps));
    }
}

fn submit<T: 'static>(class: Class, is_shared: bool, work: impl FnOnce() -> T + 'static) -> LocalFuture<T> {
    let (core, (promise, completion)) = (context::current(), promise());
    let world = core.world.clone();
    world.record(TraceKind::Blocking, class as u64);
    let [start_delay, wake_delay] =
        [world.config.pool, world.config.wake].map(|delay| delay.sample(&mut world.rngs.pool.borrow_mut()));
    add(&core.metrics.blocking_total[class.index()], 1);
    add(&core.metrics.blocking_queued[class.index()], 1);
    let start = move |thread: Option<PoolThread>| {
        world.run_on(&core.clone(), start_delay.saturating_add(core.node.pool_delay.get()), move || {
            core.node.pool.sleeps.replace(Some(Vec::new()));
            let value = work();
            let sleeps = core.node.pool.sleeps.take().unwrap_or_default();
            assert!(thread.is_none() || sleeps.is_empty(), "a job waits for a rate limit on a shared thread");
            let finish = move || {
                decrement(&core.metrics.blocking_queued[class.index()]);
                core.world.run_on(&core, wake_delay, move || promise.fulfill(value));
            };
            after_sleeps(Box::new(sleeps.into_iter().flatten()), Box::new(finish));
        });
    };
    if is_shared {
        with_thread(class, move |thread| start(Some(thread)));
    } else {
        start(None);
    }
    Box::pin(completion)
}

fn after_sleeps(mut sleeps: Sleeps, finish: Box<dyn FnOnce()>) {
    let Some(sleep) = sleeps.find(|sleep| !sleep.is_zero()) else { return finish() };
    let core = context::current();
    core.world.run_on(&core, nanos(sleep), move || after_sleeps(sleeps, finish));
}
