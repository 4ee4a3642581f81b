//! The tasks of one core: a run queue per scheduling class, served round-robin within a turn's [`Budget`].
//!
//! A *turn* here is one iteration of the core's event loop: the tasks run, and then the core polls for I/O.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Wake, Waker};

use super::inbox::Inbox;
use crate::system::clock::Stopwatch;
use crate::types::budget::Budget;
use crate::types::{Class, LocalFuture};

pub(super) struct Scheduler {
    tasks: RefCell<Tasks>,
    /// The index of the class that ran last. It keeps the core while it has runnable tasks and budget, so that all
    /// requests which arrived together reach the Raft loop together.
    running: Cell<usize>,
    inbox: Arc<Inbox>,
}

#[derive(Default)]
struct Tasks {
    slots: Vec<Slot>,
    free: Vec<usize>,
    runnable: [VecDeque<usize>; Class::COUNT],
}

/// The slot of one task. Slots and their wakers are reused, so a stale waker causes at worst a spurious poll.
struct Slot {
    /// `future` and `waker` are `None` while the task is being polled.
    future: Option<LocalFuture<()>>,
    waker: Option<Waker>,
    class: Class,
    /// Whether the slot holds an unfinished task.
    is_live: bool,
    /// Whether the slot is in a run queue. It cannot be reused until it has left the queue.
    is_queued: bool,
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<Scheduler>>> = const { RefCell::new(None) };
}

/// Starts a task on this core.
pub(crate) fn spawn(class: Class, future: LocalFuture<()>) {
    CURRENT.with_borrow(|scheduler| scheduler.as_ref().expect("called on an io_uring core").spawn(class, future));
}

impl Scheduler {
    pub(super) fn new(inbox: Arc<Inbox>) -> Rc<Scheduler> {
        Rc::new(Scheduler { tasks: RefCell::default(), running: Cell::new(0), inbox })
    }

    pub(super) fn set_current(scheduler: Option<Rc<Scheduler>>) {
        CURRENT.set(scheduler);
    }

    fn spawn(&self, class: Class, future: LocalFuture<()>) {
        let mut tasks = self.tasks.borrow_mut();
        let task = tasks.free.pop().unwrap_or_else(|| {
            let task = tasks.slots.len();
            let waker = Arc::new(TaskWaker { task, inbox: Arc::clone(&self.inbox), is_queued: Arc::default() });
            tasks.slots.push(Slot { future: None, waker: Some(waker.into()), class, is_live: false, is_queued: false });
            task
        });
        let slot = &mut tasks.slots[task];
        (slot.future, slot.class, slot.is_live) = (Some(future), class, true);
        tasks.schedule(task);
    }

    pub(super) fn schedule(&self, task: usize) {
        self.tasks.borrow_mut().schedule(task);
    }

    pub(super) fn has_runnable(&self) -> bool {
        self.tasks.borrow().runnable.iter().any(|queue| !queue.is_empty())
    }

    /// Polls the next task of a class that has budget left. Returns false if there is none, which ends the turn.
    pub(super) fn run_next(&self, budget: &Budget) -> bool {
        let Some(task) = self.pop(budget) else {
            self.running.set(0);
            return false;
        };
        let mut tasks = self.tasks.borrow_mut();
        let slot = &mut tasks.slots[task];
        slot.is_queued = false;
        let Some(mut future) = slot.future.take() else {
            // The task finished after it had woken itself, so its slot stayed in the run queue. Free the slot now.
            tasks.free.push(task);
            return true;
        };
        let (waker, class) = (slot.waker.take().expect("tasks are polled one at a time"), slot.class);
        drop(tasks);
        let stopwatch = Stopwatch::start();
        let is_pending = future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending();
        let future = is_pending.then_some(future);
        budget.spend(class, stopwatch.nanos());
        let mut tasks = self.tasks.borrow_mut();
        let slot = &mut tasks.slots[task];
        (slot.future, slot.waker, slot.is_live) = (future, Some(waker), is_pending);
        if !is_pending && !slot.is_queued {
            tasks.free.push(task);
        }
        true
    }

    fn pop(&self, budget: &Budget) -> Option<usize> {
        let mut tasks = self.tasks.borrow_mut();
        let first = self.running.get();
        let index = (first..first + Class::COUNT)
            .map(|index| index % Class::COUNT)
            .find(|index| !tasks.runnable[*index].is_empty() && !budget.is_spent(Class::ALL[*index]))?;
        self.running.set(index);
        tasks.runnable[index].pop_front()
    }

    /// Drops the tasks that remain when the core stops.
    pub(super) fn drop_tasks(&self) {
        let futures: Vec<_> = self.tasks.borrow_mut().slots.iter_mut().map(|slot| slot.future.take()).collect();
        drop(futures);
    }
}

impl Tasks {
    fn schedule(&mut self, task: usize) {
        let slot = &mut self.slots[task];
        if slot.is_live && !slot.is_queued {
            slot.is_queued = true;
            self.runnable[slot.class.index()].push_back(task);
        }
    }
}

/// Wakes one task, from any thread.
struct TaskWaker {
    task: usize,
    inbox: Arc<Inbox>,
    /// Whether the task is in the inbox.
    is_queued: Arc<AtomicBool>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let schedule_locally = |current: &RefCell<Option<Rc<Scheduler>>>| {
            let current = current.borrow();
            let own = current.as_ref().filter(|scheduler| Arc::ptr_eq(&scheduler.inbox, &self.inbox));
            own.map(|scheduler| scheduler.schedule(self.task)).is_some()
        };
        if !CURRENT.try_with(schedule_locally).unwrap_or(false) {
            self.inbox.wake(self.task, &self.is_queued);
        }
    }
}
