//! A channel that sends one value from any thread to one future.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};

use futures_util::task::AtomicWaker;

use super::remote_wake::WakePlace;

struct Shared<T> {
    value: Mutex<Option<T>>,
    waker: AtomicWaker,
}

pub(crate) fn oneshot<T: Send>() -> (Fill<T>, Filled<T>) {
    let shared = Arc::new(Shared { value: Mutex::new(None), waker: AtomicWaker::new() });
    (Fill { shared: Arc::clone(&shared) }, Filled { shared, place: WakePlace::default() })
}

//RENAME Fill OneshotSender
pub(crate) struct Fill<T> {
    shared: Arc<Shared<T>>,
}

impl<T> Fill<T> {
    /// Sends the value, or drops it if the receiver is gone.
    //RENAME fill send
    pub(crate) fn fill(self, value: T) {
        if let Some(waker) = self.store(value) {
            waker.wake();
        }
    }

    /// Like [`OneshotSender::send`], but returns the waker, which the caller must wake.
    pub(crate) fn store(self, value: T) -> Option<Waker> {
        *self.shared.value.lock().unwrap_or_else(PoisonError::into_inner) = Some(value);
        self.shared.waker.take()
    }
}

/// Resolves to the value. Never resolves if the sender is dropped without sending.
//RENAME Filled OneshotReceiver
pub(crate) struct Filled<T> {
    shared: Arc<Shared<T>>,
    //RENAME place remote_waker
    place: WakePlace,
}

impl<T> Filled<T> {
    fn take(&self) -> Option<T> {
        self.shared.value.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl<T> Future for Filled<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        if let Some(value) = self.take() {
            return Poll::Ready(value);
        }
        let waker = self.place.waker(cx);
        self.shared.waker.register(&waker);
        match self.take() {
            Some(value) => {
                self.place.clear();
                Poll::Ready(value)
            }
            None => Poll::Pending,
        }
    }
}
