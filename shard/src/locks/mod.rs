//! Pessimistic locks in the leader's memory.

pub(crate) mod memory;
pub(crate) mod persist;

pub use memory::{keep_in_memory, lock_memory_bytes, remove_memory_locks, will_apply, with_pessimistic_locks};
