//! The wakers of a connection: one for h2 and the timer, and one per call.
//!
//! All calls run in the connection's task. A call's waker queues the call's slot (its index in the `CallSet`), and the
//! task polls only queued slots. A *pass* is one poll of the task. During a pass, a wakeup only sets a flag. The pass
//! checks the flag before it ends, which avoids rescheduling the task.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Wake, Waker};

/// The wakeup state of a connection. Its wakers may be used from any thread.
#[derive(Default)]
pub(crate) struct ConnectionWaker {
    task: Mutex<Option<Waker>>,
    ready: Mutex<VecDeque<u32>>,
    in_pass: AtomicBool,
    is_woken: AtomicBool,
}

impl ConnectionWaker {
    /// Starts a pass of the task that `waker` wakes.
    pub(crate) fn start_pass(&self, waker: &Waker) {
        let mut task = lock(&self.task);
        match &mut *task {
            Some(old) => old.clone_from(waker),
            None => *task = Some(waker.clone()),
        }
        self.in_pass.store(true, Ordering::SeqCst);
        self.is_woken.store(false, Ordering::SeqCst);
    }

    /// Finishes a pass. Reschedules the task if a wakeup arrived too late for the pass.
    pub(crate) fn finish_pass(&self) {
        self.in_pass.store(false, Ordering::SeqCst);
        if self.is_woken.load(Ordering::SeqCst) {
            self.wake_task();
        }
    }

    /// Returns whether a wakeup occurred since the last call.
    pub(crate) fn take_woken(&self) -> bool {
        self.is_woken.swap(false, Ordering::SeqCst)
    }

    /// Returns the slot of the next woken call.
    pub(crate) fn pop_ready(&self) -> Option<u32> {
        lock(&self.ready).pop_front()
    }

    /// Returns the number of woken calls.
    pub(crate) fn ready_len(&self) -> usize {
        lock(&self.ready).len()
    }

    /// Schedules the task, or makes the running pass continue.
    pub(crate) fn notify(&self) {
        if !self.is_woken.swap(true, Ordering::SeqCst) && !self.in_pass.load(Ordering::SeqCst) {
            self.wake_task();
        }
    }

    fn wake_task(&self) {
        if let Some(waker) = &*lock(&self.task) {
            waker.wake_by_ref();
        }
    }
}

/// Wakes the connection itself. h2, the socket and the timer use this waker.
impl Wake for ConnectionWaker {
    fn wake(self: Arc<Self>) {
        self.notify();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.notify();
    }
}

/// Wakes the call in one slot.
pub(crate) struct SlotWaker {
    connection: Arc<ConnectionWaker>,
    slot: u32,
    /// Whether the slot is in the connection's `ready` queue.
    is_ready: AtomicBool,
}

impl SlotWaker {
    pub(crate) fn new(connection: &Arc<ConnectionWaker>, slot: u32) -> Arc<SlotWaker> {
        Arc::new(SlotWaker { connection: Arc::clone(connection), slot, is_ready: AtomicBool::new(false) })
    }

    /// Must be called before the call is polled, so that a later wakeup queues the slot again.
    pub(crate) fn rearm(&self) {
        self.is_ready.store(false, Ordering::SeqCst);
    }
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_ready.swap(true, Ordering::SeqCst) {
            lock(&self.connection.ready).push_back(self.slot);
            self.connection.notify();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;

    #[derive(Default)]
    struct Counter(AtomicUsize);

    impl Wake for Counter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn a_wakeup_schedules_the_task_only_outside_a_pass() {
        let (connection, counter) = (Arc::new(ConnectionWaker::default()), Arc::new(Counter::default()));
        let task = Waker::from(Arc::clone(&counter));
        connection.start_pass(&task);
        connection.notify();
        assert_eq!(counter.0.load(Ordering::SeqCst), 0);
        assert!(connection.take_woken());
        assert!(!connection.take_woken());
        connection.finish_pass();
        assert_eq!(counter.0.load(Ordering::SeqCst), 0);
        connection.notify();
        connection.notify();
        assert_eq!(counter.0.load(Ordering::SeqCst), 1, "scheduled once");
    }

    #[test]
    fn a_late_wakeup_schedules_another_pass() {
        let (connection, counter) = (Arc::new(ConnectionWaker::default()), Arc::new(Counter::default()));
        connection.start_pass(&Waker::from(Arc::clone(&counter)));
        assert!(!connection.take_woken());
        connection.notify();
        connection.finish_pass();
        assert_eq!(counter.0.load(Ordering::SeqCst), 1);
    }

    #[test]
    fn a_slot_is_queued_once_until_it_is_polled() {
        let connection = Arc::new(ConnectionWaker::default());
        let slot = SlotWaker::new(&connection, 7);
        let waker = Waker::from(Arc::clone(&slot));
        waker.wake_by_ref();
        waker.wake_by_ref();
        assert_eq!((connection.pop_ready(), connection.pop_ready()), (Some(7), None));
        slot.rearm();
        waker.wake();
        assert_eq!(connection.pop_ready(), Some(7));
    }
}
