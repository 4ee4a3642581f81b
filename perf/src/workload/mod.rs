//! Workloads: raw requests and the echo, transactions, YCSB, and requests to other stores.

pub(crate) mod calls;
pub(crate) mod competitors;
pub(crate) mod data;
pub(crate) mod raw;
pub(crate) mod txn;
pub(crate) mod ycsb;
mod zipf;
