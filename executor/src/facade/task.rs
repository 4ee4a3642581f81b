//! Tasks, with the same lifecycle on every backend.
//!
//! The runtimes' join handles are not used. This module implements results, cancellation and registration, so that all
//! backends agree: dropping a [`Task`] detaches it, cancelling drops its future at its next poll, and a stopping core
//! drops its remaining tasks while its I/O still works.
//!
//! Runtimes see a single future type that boxes the task's own. Their task code is therefore compiled once per backend,
//! not once per spawn site.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use crate::backend::{epoll, glommio, sim, uring};
use crate::runtime::context::{self, Core};
use crate::runtime::registry::TaskState;
use crate::runtime::watchdog;
use crate::system::clock::Stopwatch;
use crate::types::future::{OnOutput, reschedule};
use crate::types::metrics::{add, decrement};
use crate::types::{Class, IoKind, LocalFuture};

/// Spawns a task on the current core. It first runs after the caller yields.
///
/// Dropping the [`Task`] detaches it. A task is dropped at the latest when the core's `main` returns.
#[track_caller]
pub fn spawn_local<T: 'static>(class: Class, future: impl Future<Output = T> + 'static) -> Task<T> {
    match context::backend() {
        IoKind::Sim => Task(Handle::Sim(sim::spawn_local(class, future))),
        _ => Task(Handle::Core(start(&context::current(), class, future))),
    }
}

/// A handle to a spawned task. Awaiting it returns the task's output.
#[derive(derive_more::Debug)]
pub struct Task<T>(#[debug(skip)] Handle<T>);

enum Handle<T> {
    Core(Rc<Shared<T>>),
    Sim(sim::SimTask<T>),
}

impl<T: 'static> Task<T> {
    /// Cancels the task. Its future is dropped when it is next scheduled, not in this call. A no-op on a finished task.
    pub fn cancel(self) {
        match self.0 {
            Handle::Core(shared) => shared.cancel(),
            Handle::Sim(task) => task.cancel(),
        }
    }

    /// Returns whether the task has finished.
    pub fn is_done(&self) -> bool {
        match &self.0 {
            Handle::Core(shared) => shared.done.get(),
            Handle::Sim(task) => task.is_done(),
        }
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        match &mut self.0 {
            Handle::Core(shared) => match shared.output.take() {
                Some(output) => Poll::Ready(output),
                None => {
                    shared.waiter.set(Some(cx.waker().clone()));
                    Poll::Pending
                }
            },
            Handle::Sim(task) => Pin::new(task).poll(cx),
        }
    }
}

impl<T> Unpin for Task<T> {}

type Shared<T> = TaskState<Cell<Option<T>>>;

fn start<T: 'static>(core: &Rc<Core>, class: Class, future: impl Future<Output = T> + 'static) -> Rc<Shared<T>> {
    let shared = Rc::new(Shared::default());
    let for_task = Rc::clone(&shared);
    let work = Box::pin(OnOutput::new(future, move |output| for_task.output.set(Some(output))));
    launch(core, class, Rc::clone(&shared) as Rc<TaskState>, work);
    shared
}

fn launch(core: &Rc<Core>, class: Class, state: Rc<TaskState>, work: LocalFuture<()>) {
    add(&core.metrics.tasks, 1);
    add(&core.metrics.tasks_spawned_total, 1);
    let key = core.tasks.add(Rc::clone(&state));
    let runner = Runner { work: Some(work), state: Some(state), core: Rc::clone(core), class, key };
    match core.kind {
        IoKind::Uring => uring::spawn(class, Box::pin(runner)),
        IoKind::Glommio => glommio::spawn(class, runner),
        IoKind::Epoll => epoll::spawn(class, runner),
        IoKind::Sim => unreachable!("the simulator starts its own tasks"),
    }
}

/// The future that the runtime polls. It times the task's polls, handles cancellation and catches panics.
struct Runner {
    work: Option<LocalFuture<()>>,
    /// Taken when the task finishes.
    state: Option<Rc<TaskState>>,
    core: Rc<Core>,
    class: Class,
    key: usize,
}

impl Runner {
    fn finish(&mut self) {
        let Some(state) = self.state.take() else { return };
        state.done.set(true);
        state.waker.take();
        self.core.tasks.remove(self.key);
        decrement(&self.core.metrics.tasks);
        if let Some(waiter) = state.waiter.take() {
            waiter.wake();
        }
    }
}

impl Future for Runner {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let (state, work) = (this.state.as_ref().expect("task polled after completion"), &mut this.work);
        let stopwatch = Stopwatch::start();
        let polled = catch_unwind(AssertUnwindSafe(|| {
            let polled = match state.cancelled.get() {
                true => Poll::Ready(()),
                false => work.as_mut().expect("task polled after completion").as_mut().poll(cx),
            };
            if polled.is_ready() {
                // Drop the future while timed and guarded: its destructor may also be slow or panic.
                *work = None;
            }
            polled
        }));
        watchdog::record(&this.core, this.class, stopwatch.nanos());
        match polled {
            Ok(Poll::Pending) => {
                let waker = state.waker.take().unwrap_or_else(|| cx.waker().clone());
                if state.cancelled.get() {
                    // The task was cancelled during its own poll. Schedule it once more to drop it.
                    waker.wake_by_ref();
                }
                state.waker.set(Some(waker));
                return Poll::Pending;
            }
            Ok(Poll::Ready(())) => {}
            Err(payload) => {
                // Under `run_cores` the process has already aborted. Under `run_one` the core stops with the panic.
                *work = None;
                this.core.fail(payload);
            }
        }
        this.finish();
        Poll::Ready(())
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        // Drop the future first, because its destructors may read the core's counters.
        self.work = None;
        self.finish();
    }
}

/// Lets the core's other runnable tasks run first. On io_uring, the other scheduling classes also get their CPU share.
pub async fn yield_now() {
    context::backend(); // panics outside of a core
    reschedule().await;
}
