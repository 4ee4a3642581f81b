//! The regions whose replicas were found to differ. They are keys in PD's etcd, so they outlast restarts and leader
//! changes, with any release of PD.

mod record;
mod storage;
#[cfg(test)]
mod tests;
mod text;

pub use record::{Difference, ReplicaHash};
