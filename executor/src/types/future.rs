//! Small futures that need no runtime.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

/// A boxed future that stays on its core.
pub type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// Moves the calling task to the back of its run queue.
pub(crate) async fn reschedule() {
    let mut yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Passes a future's output to a callback. An equivalent `async` block would store the future twice.
pub(crate) struct OnOutput<F, K> {
    future: F,
    callback: Option<K>,
}

impl<F, K> OnOutput<F, K> {
    pub(crate) fn new(future: F, callback: K) -> OnOutput<F, K> {
        OnOutput { future, callback: Some(callback) }
    }
}

impl<F: Future, K: FnOnce(F::Output)> Future for OnOutput<F, K> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // SAFETY: `future` is structurally pinned: it is polled and dropped in place, never moved. `callback` is not
        // pinned.
        let (future, callback) = unsafe {
            let this = self.get_unchecked_mut();
            (Pin::new_unchecked(&mut this.future), &mut this.callback)
        };
        future.poll(cx).map(|output| {
            if let Some(callback) = callback.take() {
                callback(output);
            }
        })
    }
}
