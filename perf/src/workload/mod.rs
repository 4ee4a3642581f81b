//! What workers do: raw requests and the echo, transactions, YCSB, and requests to other programs.

pub(crate) mod calls;
pub(crate) mod competitors;
pub(crate) mod data;
pub(crate) mod raw;
pub(crate) mod txn;
pub(crate) mod ycsb;
mod zipf;
