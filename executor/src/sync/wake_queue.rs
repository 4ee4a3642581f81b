//! The tasks of one core that other threads have woken.
//!
//! The waking thread pushes the task's ID and then reads the `sleeping` flag. The core sets the flag and then reads the
//! queue. Each side has a fence between its two steps, so at least one sees the other and no wake-up is lost.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::primitives::{AtomicBool, SegQueue, fence};

#[derive(Default)]
pub(crate) struct WakeQueue {
    /// The IDs of woken tasks, each at most once.
    tasks: SegQueue<(usize, Arc<AtomicBool>)>,
    sleeping: AtomicBool,
}

impl WakeQueue {
    /// Adds `task`, unless `is_queued` shows that it is in the queue. Returns whether the caller must notify the core.
    #[must_use]
    pub(crate) fn push(&self, task: usize, is_queued: &Arc<AtomicBool>) -> bool {
        if is_queued.swap(true, Ordering::AcqRel) {
            return false;
        }
        self.tasks.push((task, Arc::clone(is_queued)));
        fence(Ordering::SeqCst);
        self.sleeping.load(Ordering::Relaxed) && self.sleeping.swap(false, Ordering::AcqRel)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Marks the core as sleeping. Returns false if a task was woken and the core must not sleep.
    pub(crate) fn prepare_sleep(&self) -> bool {
        self.sleeping.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        self.is_empty()
    }

    pub(crate) fn finish_sleep(&self) {
        self.sleeping.store(false, Ordering::Relaxed);
    }

    /// Passes the IDs of the woken tasks to `schedule`.
    pub(crate) fn drain(&self, mut schedule: impl FnMut(usize)) {
        for _ in 0..self.tasks.len() {
            let Some((task, is_queued)) = self.tasks.pop() else { return };
            // A swap, not a store: it acquires the writes of any thread that found the flag already set.
            is_queued.swap(false, Ordering::AcqRel);
            schedule(task);
        }
    }
}
