//! Cancellation across tasks and threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Tells a request in another task, or on another core, that its client has left.
#[derive(Clone, Debug, Default)]
pub struct Cancellation(Arc<AtomicBool>);

impl Cancellation {
    /// Returns whether the request should stop.
    #[inline]
    pub fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Cancels the requests that share its [`Cancellation`] when it is dropped.
#[derive(Default)]
pub struct CancelOnDrop(pub Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::Relaxed);
    }
}
