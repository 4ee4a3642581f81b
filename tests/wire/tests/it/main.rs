//! The wire and process tests, in one program so that they are linked once.

mod bad_input;
mod batch_commands;
mod common;
mod consistency;
mod crash;
mod damaged_log;
mod disk_full;
mod disk_trouble;
mod durability;
mod forbidden_uring;
mod garbage;
mod interop_client_go;
mod interop_pd;
mod operations;
mod pd_members;
mod raw_api;
mod readme;
mod replica_read;
mod rpc;
mod snapshots;
mod three_nodes;
mod timed;
mod tls;
mod txn_api;
mod txn_hot_key;
mod txn_nodes;
