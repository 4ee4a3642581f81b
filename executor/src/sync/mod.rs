//! Channels and wake-ups between tasks, cores and threads. They work on every backend.

pub(crate) mod mailbox;
pub(crate) mod notify;
pub(crate) mod oneshot;
pub(crate) mod remote_wake;
