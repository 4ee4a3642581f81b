//! PD's decisions, as state machines without I/O. Each takes a command, with the time and a random source if it needs
//! them, and returns changes or messages. The `pd` crate carries those out; the model tests delay, reorder and drop them.
//!
//! - [`raft`] replicates the leader's changes and decides which member may serve.
//! - [`state`] is the durable state: an ordered map with etcd's revisions ([`kv`]), using PD's key layout.
//! - [`region_tree`] is built from region heartbeats. Only region metadata is persisted, lazily.
//! - [`schedule`] places replicas and leaders by sending operators to region leaders.
//! - [`unsafe_recovery`] plans the recovery of regions that have lost their quorum.
//! - [`resource`] divides the request units of resource groups between clients.
//! - [`tso`] allocates timestamps in memory, below a durable upper bound.

pub mod kv;
pub mod raft;
pub mod region_tree;
pub mod resource;
pub mod schedule;
pub mod state;
pub mod tso;
pub mod unsafe_recovery;
