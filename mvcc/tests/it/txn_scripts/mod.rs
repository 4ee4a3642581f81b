//! Runs `scripts/*.txt`. Each script checks one behaviour of transactions.
//!
//! Timestamps are plain numbers, `50ms` for a physical time, or `max`. A mutation is `put:key:value`,
//! `insert:key:value`, `del:key`, `lock:key`, `check:key` or `unknown:key`, with an optional assertion `:exist` or
//! `:not_exist`. `v*300` is `v` repeated 300 times.
//!
//! Lock waiting, deadlocks, a new leader's `max_ts`, replica reads and stale reads need time or several nodes. Unit
//! tests and the Python and wire suites cover them.

mod render;
mod script;

const SCRIPTS: &str = "tests/scripts";

#[test]
fn scripts() {
    // Fails if there are fewer than 120 scripts.
    script_runner::run_dir::<script::World>(SCRIPTS, 120);
}

#[test]
fn scripts_with_in_memory_pessimistic_locks() {
    script_runner::run_dir::<script::InMemory>(SCRIPTS, 120);
}
