//! Raft for the peers of a shard: messages, effects, log writes, flushes and leadership.

pub(crate) mod campaign;
pub(crate) mod effects;
pub(crate) mod entry_cache;
pub(crate) mod flush;
pub(crate) mod log_stall;
pub(crate) mod log_writer;
pub(crate) mod step;
pub(crate) mod transfer_leader;

pub use entry_cache::{entry_cache_bytes, trim_entry_cache};
pub use log_stall::watch_log;
pub use transfer_leader::{evict_leaders, evict_leaders_for_space, transfer_leader};
