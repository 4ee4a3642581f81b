//! Raft snapshots: sending, receiving and installing them.
//!
//! Three limits protect foreground requests. Snapshots run in the background class, which gets at most half of the
//! blocking pool. Their tasks wait for the node's rate limiter before sending or writing data. A shard sends at most
//! `SENDING_MAX` at a time, and the region map bounds how many a node receives.

pub(crate) mod format;
pub(crate) mod install;
pub(crate) mod progress;
pub(crate) mod receive;
pub(crate) mod send;
mod verdict;

pub use install::{handle, install_snapshot};
pub use receive::receive;
