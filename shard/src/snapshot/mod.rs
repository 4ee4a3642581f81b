//! Raft snapshots: sending, receiving and installing them.

pub(crate) mod format;
pub(crate) mod install;
pub(crate) mod receive;
pub(crate) mod send;

pub use install::{handle, install_snapshot};
pub use receive::receive;
