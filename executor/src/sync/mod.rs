//! Channels and wake-ups between tasks, cores and threads. They work on every backend.

pub(crate) mod mailbox;
pub(crate) mod notify;
pub(crate) mod oneshot;
pub(crate) mod remote_wake;
pub(crate) mod semaphore;
pub(crate) mod wake_queue;

#[cfg(test)]
mod model_tests;

/// What `mailbox` and `wake_queue` are made of. The model tests compile those modules with loom's versions.
mod primitives {
    pub(super) use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, fence};
    pub(super) use std::sync::{Mutex, MutexGuard};

    pub(super) use crossbeam_queue::{ArrayQueue, SegQueue};
    pub(super) use futures_util::task::AtomicWaker;
}
