//! Consistency checkers for the simulator's client histories. Each is a pure function that returns the first anomaly.
//! They are a separate crate so that their tests do not need the simulator, which takes minutes to compile.

pub mod bank;
pub mod counter;
pub mod keys;
pub mod linearizability;
pub mod list_append;
pub mod long_fork;
pub mod snapshot_isolation;
pub mod txn;
pub mod voters;
