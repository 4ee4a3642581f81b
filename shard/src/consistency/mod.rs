//! Comparison of the replicas' stored data.

pub(crate) mod check;
pub(crate) mod inspect;
pub mod protocol;
pub mod session;
pub mod verdicts;

pub use check::{compute_hash, start_check};
