//! Tasks: the same life on every runtime.
//!
//! The runtimes' own join handles are dropped at once. A task's result, its cancellation and its place in the core's
//! register are ours, so that all backends agree on them: dropping a [`Task`] lets it run on, cancelling drops its
//! future at its next turn, and a core that ends drops all tasks that are left while its I/O still works.
//!
//! A runtime is given one type of future, with the task's own behind a pointer: of what runs a task there is one piece of
//! machine code for each backend, instead of one for each task of the program.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use crate::context::{self, Core};
use crate::types::metrics::{add, less};
use crate::{Class, IoKind, LocalFuture, epoll, sim, uring, watchdog};

/// Starts a task on the running task's core. It first runs after the caller has yielded.
///
/// Dropping the [`Task`] lets it run on. A task ends at the latest when the core's `main` returns.
#[track_caller]
pub fn spawn_local<T: 'static>(class: Class, future: impl Future<Output = T> + 'static) -> Task<T> {
    match context::backend() {
        IoKind::Sim => Task(Handle::Sim(sim::spawn_local(class, future))),
        IoKind::Uring | IoKind::Epoll => Task(Handle::Core(start(&context::current(), class, future))),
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
            Handle::Core(shared) => shared.control.cancel(),
            Handle::Sim(task) => task.cancel(),
        }
    }

    /// True once the result is there.
    pub fn is_done(&self) -> bool {
        match &self.0 {
            Handle::Core(shared) => shared.control.done.get(),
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
                    shared.control.waiter.set(Some(cx.waker().clone()));
                    Poll::Pending
                }
            },
            Handle::Sim(task) => Pin::new(task).poll(cx),
        }
    }
}

impl<T> Unpin for Task<T> {}

/// What a task shares with its handle.
struct Shared<T> {
    output: Cell<Option<T>>,
    control: Rc<Control>,
}

/// What is the same for tasks of all results.
#[derive(Default)]
struct Control {
    cancelled: Cell<bool>,
    done: Cell<bool>,
    /// Who waits for the result.
    waiter: Cell<Option<Waker>>,
    /// The task's own waker, from its first poll on; taken when it ends.
    waker: Cell<Option<Waker>>,
}

impl Control {
    fn cancel(&self) {
        self.cancelled.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// The live tasks of a core.
#[derive(Default)]
pub(crate) struct Registry {
    places: RefCell<Vec<Option<Rc<Control>>>>,
    free: RefCell<Vec<usize>>,
}

impl Registry {
    fn add(&self, control: &Rc<Control>) -> usize {
        let mut places = self.places.borrow_mut();
        match self.free.borrow_mut().pop() {
            Some(place) => {
                places[place] = Some(Rc::clone(control));
                place
            }
            None => {
                places.push(Some(Rc::clone(control)));
                places.len() - 1
            }
        }
    }

    fn remove(&self, place: usize) {
        self.places.borrow_mut()[place] = None;
        self.free.borrow_mut().push(place);
    }

    /// Cancels all tasks that live now; returns how many.
    pub(crate) fn cancel_all(&self) -> usize {
        let live: Vec<Rc<Control>> = self.places.borrow().iter().flatten().map(Rc::clone).collect();
        for control in &live {
            control.cancel();
        }
        live.len()
    }
}

/// A future whose output is given to `keep`. An `async` block that did so would hold the future twice.
pub(crate) struct Kept<F, K> {
    future: F,
    keep: Option<K>,
}

impl<F, K> Kept<F, K> {
    pub(crate) fn new(future: F, keep: K) -> Kept<F, K> {
        Kept { future, keep: Some(keep) }
    }
}

impl<F: Future, K: FnOnce(F::Output)> Future for Kept<F, K> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // SAFETY: `future` is pinned with what holds it: it is polled and dropped in place, never moved. `keep` is not pinned.
        let (future, keep) = unsafe {
            let this = self.get_unchecked_mut();
            (Pin::new_unchecked(&mut this.future), &mut this.keep)
        };
        future.poll(cx).map(|output| {
            if let Some(keep) = keep.take() {
                keep(output);
            }
        })
    }
}

fn start<T: 'static>(core: &Rc<Core>, class: Class, future: impl Future<Output = T> + 'static) -> Rc<Shared<T>> {
    let shared = Rc::new(Shared { output: Cell::new(None), control: Rc::default() });
    let for_task = Rc::clone(&shared);
    let work = Box::pin(Kept::new(future, move |output| for_task.output.set(Some(output))));
    launch(core, class, Rc::clone(&shared.control), work);
    shared
}

fn launch(core: &Rc<Core>, class: Class, control: Rc<Control>, work: LocalFuture<()>) {
    add(&core.metrics.tasks, 1);
    add(&core.metrics.tasks_spawned_total, 1);
    let place = core.tasks.add(&control);
    let runner = Runner { work: Some(work), control, core: Rc::clone(core), class, place };
    match core.kind {
        IoKind::Uring => uring::spawn(core, class, runner),
        IoKind::Epoll => epoll::spawn(class, runner),
        IoKind::Sim => unreachable!("the simulator starts its own tasks"),
    }
}

/// The future that the runtime polls: the task's own, measured, cancellable, and kept from unwinding the core.
struct Runner {
    work: Option<LocalFuture<()>>,
    control: Rc<Control>,
    core: Rc<Core>,
    class: Class,
    place: usize,
}

impl Runner {
    fn finish(&self) {
        if !self.control.done.replace(true) {
            self.control.waker.take();
            self.core.tasks.remove(self.place);
            less(&self.core.metrics.tasks);
        }
    }
}

impl Future for Runner {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        if this.core.kind == IoKind::Uring && this.core.rounds.is_over(this.class, cx) {
            return Poll::Pending;
        }
        let (control, work) = (&this.control, &mut this.work);
        let began = watchdog::begin();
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
        this.core.rounds.spend(this.class, watchdog::end(&this.core, this.class, began));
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
        if let Some(waiter) = this.control.waiter.take() {
            waiter.wake();
        }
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
    let mut yielded = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
