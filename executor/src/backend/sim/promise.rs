//! A single-threaded oneshot channel.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

struct Shared<T> {
    value: Option<T>,
    is_fulfilled: bool,
    waker: Option<Waker>,
}

/// The sending half. If it is dropped unfulfilled, the future never resolves, as with a dead node.
pub(super) struct Promise<T>(Rc<RefCell<Shared<T>>>);

/// The receiving half.
pub(super) struct Completion<T>(Rc<RefCell<Shared<T>>>);

pub(super) fn promise<T>() -> (Promise<T>, Completion<T>) {
    let shared = Rc::new(RefCell::new(Shared { value: None, is_fulfilled: false, waker: None }));
    (Promise(shared.clone()), Completion(shared))
}

impl<T> Promise<T> {
    /// Stores `value` and wakes the waiting task.
    pub(super) fn fulfill(self, value: T) {
        let waker = {
            let mut shared = self.0.borrow_mut();
            shared.value = Some(value);
            shared.is_fulfilled = true;
            shared.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Completion<T> {
    /// Returns whether the promise was fulfilled, even if the value has been taken.
    pub(super) fn is_fulfilled(&self) -> bool {
        self.0.borrow().is_fulfilled
    }
}

impl<T> Future for Completion<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let mut shared = self.0.borrow_mut();
        if let Some(value) = shared.value.take() {
            return Poll::Ready(value);
        }
        let old = set_waker(&mut shared.waker, cx);
        drop(shared);
        drop(old);
        Poll::Pending
    }
}

/// Stores the waker of `cx`, unless the stored one wakes the same task. Returns the old waker, which the caller must
/// drop outside any borrow, because a waker may own its task.
#[must_use]
pub(super) fn set_waker(slot: &mut Option<Waker>, cx: &Context<'_>) -> Option<Waker> {
    match slot {
        Some(waker) if waker.will_wake(cx.waker()) => None,
        _ => slot.replace(cx.waker().clone()),
    }
}
