//! The run state of a shard: running, closing or finished.

use std::cell::Cell;

use base::Instant;
use executor::Notify;

/// Whether a shard runs, closes or has finished, and the signals that wake its background tasks.
#[derive(Default)]
pub(crate) struct RunState {
    is_closing: Cell<bool>,
    is_finished: Cell<bool>,
    is_log_corrupt: bool,
    /// Indexed by [`Background`].
    signals: [Notify; 6],
}

/// A shard's background tasks.
#[derive(Clone, Copy)]
pub(crate) enum Background {
    Gc,
    Maintenance,
    EngineMonitor,
    Scrub,
    Recompression,
    Encryption,
}

impl RunState {
    pub(crate) fn new(is_log_corrupt: bool) -> RunState {
        RunState { is_log_corrupt, ..RunState::default() }
    }

    /// Returns whether the log has lost durable records and accepts no more.
    pub(crate) fn is_log_corrupt(&self) -> bool {
        self.is_log_corrupt
    }

    /// Returns whether the shard refuses new writes. This stays true after the last turn.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.get()
    }

    /// Returns whether the last turn is over.
    pub(crate) fn is_finished(&self) -> bool {
        self.is_finished.get()
    }

    pub(crate) fn start_closing(&self) {
        self.is_closing.set(true);
    }

    /// Records the end of the last turn.
    pub(crate) fn finish(&self) {
        assert!(self.is_closing() && !self.is_finished.replace(true), "a shard finishes once, after it starts closing");
    }

    pub(crate) fn wake(&self, task: Background) {
        self.signals[task as usize].notify();
    }

    /// Wakes all background tasks, which exit if the shard is closing.
    pub(crate) fn wake_all(&self) {
        self.signals.iter().for_each(Notify::notify);
    }

    /// Sleeps on behalf of `task`. Returns false, at once, if the shard is closing.
    pub(crate) async fn sleep_while_open(&self, task: Background, until: Instant) -> bool {
        while !self.is_closing() && executor::now() < until {
            let _ = executor::timeout(until.since(executor::now()), self.wait_for_wake(task)).await;
        }
        !self.is_closing()
    }

    /// Waits until `task` is woken.
    pub(crate) async fn wait_for_wake(&self, task: Background) {
        self.signals[task as usize].notified().await;
    }
}
