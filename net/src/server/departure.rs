//! Tells a plain HTTP handler that its client has left.
//!
//! Most handlers run to their end regardless, so that a change is never half made. The server therefore watches a client
//! only for a handler that asks.

use executor::Notify;
use std::cell::Cell;
use std::rc::Rc;

/// The event that a request's client closes its connection or its sending half, or resets its stream.
#[derive(Clone, Debug, Default)]
pub struct Departure(Rc<State>);

#[derive(Debug, Default)]
struct State {
    is_awaited: Cell<bool>,
    has_happened: Cell<bool>,
    happened: Notify,
}

impl Departure {
    /// Waits until the client has left. Only the handler's own future may call it, not a task that it has spawned.
    pub async fn wait(&self) {
        self.0.is_awaited.set(true);
        while !self.0.has_happened.get() {
            self.0.happened.notified().await;
        }
    }

    /// Returns whether the server must watch the client.
    pub(super) fn is_awaited(&self) -> bool {
        self.0.is_awaited.get() && !self.0.has_happened.get()
    }

    pub(super) fn announce(&self) {
        self.0.has_happened.set(true);
        self.0.happened.notify();
    }

    /// Stops watching, because the handler has finished.
    pub(super) fn forget(&self) {
        self.0.is_awaited.set(false);
    }
}
