//! The live tasks of a core, so that it can cancel them when it stops.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::Waker;

use slab::Slab;

/// State shared between a task and its handle. `Output` is the cell for the result.
#[derive(Default)]
pub(crate) struct TaskState<Output: ?Sized = dyn Any> {
    pub(crate) cancelled: Cell<bool>,
    pub(crate) done: Cell<bool>,
    /// The task that waits for the result.
    pub(crate) waiter: Cell<Option<Waker>>,
    /// The task's own waker, set at its first poll and taken when it finishes.
    pub(crate) waker: Cell<Option<Waker>>,
    pub(crate) output: Output,
}

impl<Output: ?Sized> TaskState<Output> {
    pub(crate) fn cancel(&self) {
        self.cancelled.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

#[derive(Default)]
pub(crate) struct Registry(RefCell<Slab<Rc<TaskState>>>);

impl Registry {
    /// Returns the key for [`Registry::remove`].
    pub(crate) fn add(&self, task: Rc<TaskState>) -> usize {
        self.0.borrow_mut().insert(task)
    }

    pub(crate) fn remove(&self, key: usize) {
        self.0.borrow_mut().remove(key);
    }

    /// Cancels all live tasks and returns their number.
    pub(crate) fn cancel_all(&self) -> usize {
        let live: Vec<Rc<TaskState>> = self.0.borrow().iter().map(|(_, task)| Rc::clone(task)).collect();
        live.iter().for_each(|task| task.cancel());
        live.len()
    }
}
