//! The state machine: turns committed entries into engine writes. The Raft loop and recovery share it.

pub(crate) mod admin;
pub(crate) mod entry;
pub(crate) mod injected;
pub(crate) mod load;
