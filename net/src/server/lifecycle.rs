//! The shutdown phase of a server, and its count of open connections.

use executor::Notify;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

/// The shutdown phase of a server. It only advances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// The server accepts new connections and calls.
    #[default]
    Serving,
    /// The server only finishes the calls in progress.
    Draining,
    /// The server drops the remaining connections.
    Closing,
}

#[derive(Default)]
pub(crate) struct Lifecycle {
    phase: Cell<Phase>,
    changed: Notify,
    open: Cell<u64>,
    idle: Notify,
}

impl Lifecycle {
    pub(crate) fn phase(&self) -> Phase {
        self.phase.get()
    }

    /// Advances to `phase`, unless it was already reached.
    pub(crate) fn advance(&self, phase: Phase) {
        if phase > self.phase.get() {
            self.phase.set(phase);
            self.changed.notify();
        }
    }

    async fn wait_for(&self, phase: Phase) {
        while self.phase.get() < phase {
            self.changed.notified().await;
        }
    }

    /// Runs `work`, or returns `None` if `phase` is reached first. Each poll scans all waiters, so this is unsuitable
    /// for a future that is polled often.
    pub(crate) async fn run_until<T>(&self, phase: Phase, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        let mut reached = pin!(self.wait_for(phase));
        poll_fn(|cx| {
            if let Poll::Ready(done) = work.as_mut().poll(cx) {
                return Poll::Ready(Some(done));
            }
            reached.as_mut().poll(cx).map(|()| None)
        })
        .await
    }

    /// Returns the number of open connections.
    pub(crate) fn open(&self) -> u64 {
        self.open.get()
    }

    /// Waits until no connection is open.
    pub(crate) async fn wait_idle(&self) {
        while self.open.get() > 0 {
            self.idle.notified().await;
        }
    }

    pub(crate) fn connection_opened(&self) {
        self.open.update(|open| open + 1);
    }

    pub(crate) fn connection_closed(&self) {
        self.open.update(|open| open - 1);
        if self.open.get() == 0 {
            self.idle.notify();
        }
    }
}
