//! Recovery, offline log repair, and the Raft loop, which orders the work of all other modules.
//!
//! Only the loop writes the log and applies entries. Other tasks put inputs into the shard's inbox, and each *turn*
//! takes them as a batch. Inputs gather while the log is written, so batches grow with the load.

pub(crate) mod apply_pass;
pub(crate) mod events;
pub(crate) mod log_repair;
pub(crate) mod offline;
mod overtake;
pub(crate) mod raft_loop;
pub(crate) mod recovery;
pub(crate) mod regulator;
pub(crate) mod replay;
pub(crate) mod retire;
pub(crate) mod settings;
pub(crate) mod spacing;
mod sst_gate;
