//! Consistency checkers for the simulator's client histories. Each is a pure function that returns the first anomaly.
//! They are a separate crate so that their tests do not need the simulator, which takes minutes to compile.

pub mod appends;
pub mod bank;
pub mod counter;
pub mod forks;
pub mod keys;
pub mod linear;
pub mod snapshots;
pub mod txn;
pub mod voters;
