//! Tasks: the same life on every runtime.
//!
//! The runtimes' own join handles are dropped at once. A task's result, its cancellation and its place in the core's
//! register are ours, so that all backends agree on them: dropping a [`Task`] lets it run on, cancelling drops its
//! future at its next turn, and a core that ends drops all tasks that are left while its I/O still works.
//!
//! A runtime is given one type of future, with the task's own behind a pointer: of what runs a task there is one piece of
//! machine code for each backend, instead of one for each task of the program.

use std::cell::Cell;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use crate::backend::{epoll, glommio, sim, uring};
use crate::runtime::context::{self, Core};
use crate::runtime::registry::TaskState;
use crate::runtime::watchdog;
use crate::system::clock::Stopwatch;
use crate::types::future::{Kept, reschedule};
use crate::types::metrics::{add, less};
use crate::types::{Class, IoKind, LocalFuture};

/// Starts a task on the running task's core. It first runs after the caller has yielded.
///
/// Dropping the [`Task`] lets it run on. A task ends at the latest when the core's `main` returns.
#[track_caller]
pub fn spawn_local<T: 'static>(class: Class, future: impl Future<Output = T> + 'static) -> Task<T> {
    match context::backend() {
        IoKind::Sim => Task(Handle::Sim(sim::spawn_local(class, future))),
        _ => Task(Handle::Core(start(&context::current(), class, future))),
    }
}

/// A running task: a future of its result.
#[derive(Debug)]
pub struct Task<T>(Handle<T>);

enum Handle<T> {
    Core(Rc<Shared<T>>),
    Sim(sim::SimTask<T>),
}

impl<T> std::fmt::Debug for Handle<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("..")
    }
}

impl<T: 'static> Task<T> {
    /// Ends the task: its future is dropped at its next turn, not within this call. No effect on a task that is done.
    pub fn cancel(self) {
        match self.0 {
            Handle::Core(shared) => shared.cancel(),
            Handle::Sim(task) => task.cancel(),
        }
    }

    /// True once the result is there.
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

/// What a task with a result of type `T` shares with its handle.
type Shared<T> = TaskState<Cell<Option<T>>>;

fn start<T: 'static>(core: &Rc<Core>, class: Class, future: impl Future<Output = T> + 'static) -> Rc<Shared<T>> {
    let shared = Rc::new(Shared::default());
    let for_task = Rc::clone(&shared);
    let work = Box::pin(Kept::new(future, move |output| for_task.output.set(Some(output))));
    launch(core, class, Rc::clone(&shared) as Rc<TaskState>, work);
    shared
}

fn launch(core: &Rc<Core>, class: Class, control: Rc<TaskState>, work: LocalFuture<()>) {
    add(&core.metrics.tasks, 1);
    add(&core.metrics.tasks_spawned_total, 1);
    let place = core.tasks.add(Rc::clone(&control));
    let runner = Runner { work: Some(work), control: Some(control), core: Rc::clone(core), class, place };
    match core.kind {
        IoKind::Uring => uring::spawn(class, Box::pin(runner)),
        IoKind::Glommio => glommio::spawn(class, runner),
        IoKind::Epoll => epoll::spawn(class, runner),
        IoKind::Sim => unreachable!("the simulator starts its own tasks"),
    }
}

/// The future that the runtime polls: the task's own, measured, cancellable, and kept from unwinding the core.
struct Runner {
    work: Option<LocalFuture<()>>,
    /// Taken when the task ends.
    control: Option<Rc<TaskState>>,
    core: Rc<Core>,
    class: Class,
    place: usize,
}

impl Runner {
    fn finish(&mut self) {
        let Some(control) = self.control.take() else { return };
        control.done.set(true);
        control.waker.take();
        self.core.tasks.remove(self.place);
        less(&self.core.metrics.tasks);
        if let Some(waiter) = control.waiter.take() {
            waiter.wake();
        }
    }
}

impl Future for Runner {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let (control, work) = (this.control.as_ref().expect("a task is not polled after its end"), &mut this.work);
        let stopwatch = Stopwatch::start();
        let polled = catch_unwind(AssertUnwindSafe(|| {
            let polled = match control.cancelled.get() {
                true => Poll::Ready(()),
                false => work.as_mut().expect("a task is not polled after its end").as_mut().poll(cx),
            };
            if polled.is_ready() {
                // Within what is timed and guarded: its drop may take long, or panic, as its polls may.
                *work = None;
            }
            polled
        }));
        watchdog::record(&this.core, this.class, stopwatch.nanos());
        match polled {
            Ok(Poll::Pending) => {
                let waker = control.waker.take().unwrap_or_else(|| cx.waker().clone());
                if control.cancelled.get() {
                    // Cancelled by itself or by what it called: one more turn.
                    waker.wake_by_ref();
                }
                control.waker.set(Some(waker));
                return Poll::Pending;
            }
            Ok(Poll::Ready(())) => {}
            Err(payload) => {
                // In `run_cores` the process has ended already; here the core ends with the panic.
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
        // The future goes first: what it drops may look at the core's counters.
        self.work = None;
        self.finish();
    }
}

/// Lets the other runnable tasks of the core run first. With io_uring those of other classes get their share.
pub async fn yield_now() {
    if context::backend() == IoKind::Sim {
        return sim::yield_now().await;
    }
    reschedule().await;
}
