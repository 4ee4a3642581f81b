//! Notifications between tasks of one core.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// A longer list of waiters is freed by a notification.
const WAITERS_KEPT: usize = 4;

/// Lets tasks wait for a notification from other tasks of the same core.
///
/// A notification wakes all waiters. If there are none, one permit is stored for the next waiter. A permit is also
/// stored if a notified waiter is dropped before it is polled and no other task waits.
#[derive(Debug, Default)]
pub struct Notify {
    has_permit: Cell<bool>,
    /// Counts notifications, so that a waiter can detect one that came after it registered.
    generation: Cell<u64>,
    next_waiter_id: Cell<u64>,
    /// Bounded by the number of tasks on the core.
    waiters: RefCell<Vec<(u64, Waker)>>,
}

impl Notify {
    /// Creates a `Notify` without a permit.
    pub fn new() -> Notify {
        Notify::default()
    }

    /// Wakes all waiters, or stores a permit if there are none.
    pub fn notify(&self) {
        self.generation.set(self.generation.get().wrapping_add(1));
        let mut waiters = std::mem::take(&mut *self.waiters.borrow_mut());
        self.has_permit.set(waiters.is_empty());
        waiters.drain(..).for_each(|(_, waiter)| waiter.wake());
        // The next wait then needs no allocation.
        if waiters.capacity() <= WAITERS_KEPT && self.waiters.borrow().is_empty() {
            self.waiters.replace(waiters);
        }
    }

    /// Waits for a notification, or consumes the stored permit. Cancel-safe.
    pub fn notified(&self) -> Notified<'_> {
        Notified { notify: self, waiting: None }
    }
}

/// See [`Notify::notified`].
#[derive(Debug)]
pub struct Notified<'a> {
    notify: &'a Notify,
    waiting: Option<Registration>,
}

#[derive(Clone, Copy, Debug)]
struct Registration {
    id: u64,
    /// [`Notify::generation`] at the time of registration.
    generation: u64,
}

impl Future for Notified<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let notify = self.notify;
        let waiting = match self.waiting {
            None if notify.has_permit.take() => return Poll::Ready(()),
            None => {
                let id = notify.next_waiter_id.get();
                notify.next_waiter_id.set(id + 1);
                *self.waiting.insert(Registration { id, generation: notify.generation.get() })
            }
            Some(waiting) if waiting.generation != notify.generation.get() => {
                self.waiting = None;
                return Poll::Ready(());
            }
            Some(waiting) => waiting,
        };
        let mut waiters = notify.waiters.borrow_mut();
        match waiters.iter_mut().find(|(id, _)| *id == waiting.id) {
            Some((_, waker)) => waker.clone_from(cx.waker()),
            None => waiters.push((waiting.id, cx.waker().clone())),
        }
        Poll::Pending
    }
}

impl Drop for Notified<'_> {
    fn drop(&mut self) {
        let Some(waiting) = self.waiting else { return };
        if waiting.generation == self.notify.generation.get() {
            self.notify.waiters.borrow_mut().retain(|(id, _)| *id != waiting.id);
        } else if self.notify.waiters.borrow().is_empty() {
            self.notify.has_permit.set(true);
        }
    }
}
