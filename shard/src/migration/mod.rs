//! Migration of a peer between two shards of a node.

pub(crate) mod copy;
pub(crate) mod freeze;
mod link;
pub(crate) mod precopy;
pub(crate) mod protocol;
pub(crate) mod step_down;
pub(crate) mod target;

pub use protocol::{handle, migrate};
