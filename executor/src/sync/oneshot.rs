//! A channel that sends one value from any thread to one future.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};

use futures_util::task::AtomicWaker;

use super::remote_wake::RemoteWaker;

struct Shared<T> {
    value: Mutex<Option<T>>,
    waker: AtomicWaker,
}

pub(crate) fn oneshot<T: Send>() -> (OneshotSender<T>, OneshotReceiver<T>) {
    let shared = Arc::new(Shared { value: Mutex::new(None), waker: AtomicWaker::new() });
    (OneshotSender { shared: Arc::clone(&shared) }, OneshotReceiver { shared, remote_waker: RemoteWaker::default() })
}

pub(crate) struct OneshotSender<T> {
    shared: Arc<Shared<T>>,
}

impl<T> OneshotSender<T> {
    /// Sends the value, or drops it if the receiver is gone.
    pub(crate) fn send(self, value: T) {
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
pub(crate) struct OneshotReceiver<T> {
    shared: Arc<Shared<T>>,
    remote_waker: RemoteWaker,
}

impl<T> OneshotReceiver<T> {
    fn take(&self) -> Option<T> {
        self.shared.value.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl<T> Future for OneshotReceiver<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        if let Some(value) = self.take() {
            return Poll::Ready(value);
        }
        let waker = self.remote_waker.waker(cx);
        self.shared.waker.register(&waker);
        match self.take() {
            Some(value) => {
                self.remote_waker.clear();
                Poll::Ready(value)
            }
            None => Poll::Pending,
        }
    }
}
