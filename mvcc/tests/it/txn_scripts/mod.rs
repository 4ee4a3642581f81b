//! Runs `scripts/*.txt`: each is one behaviour of transactions, named as a sentence.
//!
//! Timestamps are plain numbers, `50ms` for those of a millisecond, `max`. A mutation is `put:key:value`, `insert:key:value`,
//! `del:key`, `lock:key`, `check:key` or `unknown:key`, with `:exist` or `:not_exist` behind it as a claim. `v*300` is 300 times `v`.
//!
//! What TiKV's semantics say of waiting, garbage and servers takes time or several nodes, and has its tests elsewhere:
//!
//! - Waiting: `mvcc/src/txn/waits.rs`, `tests/python/test_waiting.py`, `tests/wire/tests/it/txn_hot_key.rs`. Locks in memory:
//!   `tests/python/test_lock_memory.py`, and each script runs with them too.
//! - Garbage, besides scripts: `txn_gc.rs`, `tests/python/test_garbage.py`, `tests/wire/tests/it/garbage.rs`.
//! - Deadlocks: `mvcc/src/txn/deadlock.rs`, `tests/python/test_waiting.py`, `tests/wire/tests/it/txn_nodes.rs`.
//! - `max_ts` of a new leader: `tests/python/test_timestamps.py`, `tests/python/test_three_nodes.py`.
//! - Reads at followers and of the past: `tests/python/test_three_nodes.py`, `tests/wire/tests/it/replica_read.rs`,
//!   `tests/wire/tests/it/txn_nodes.rs`.

mod render;
mod script;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts");

#[test]
fn scripts() {
    script_runner::run_folder::<script::World>(SCRIPTS, 120);
}

#[test]
fn nobody_can_tell_which_pessimistic_locks_are_stored() {
    script_runner::run_folder::<script::InMemory>(SCRIPTS, 120);
}
