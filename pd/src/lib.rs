//! The placement driver (PD): timestamps, the region tree, ids, safe points and keyspaces. One port serves gRPC
//! (PD's services and the subset of etcd's API that stock clients use) and HTTP/1.1.
//!
//! ```text
//!     gRPC, HTTP       member            routes a request: local, to the leader's services, or forwarded
//!        │                │
//!        │          service, http         the leader's request handlers and their errors
//!        │      ┌─────────┼───────────┬────────┐
//!        │    state  region_tree  schedule  tso    pure: commands in, changes out
//!        │      │ changes
//!        │     raft                                pure: one member's Raft state machine
//!        └── storage                               one journal; responses wait until a quorum has written
//! ```
//!
//! - [`raft`] replicates the leader's changes and decides which member may serve.
//! - [`state`] is the durable state: an ordered map with etcd's revisions ([`kv`]), using PD's key layout.
//! - [`region_tree`] is built from region heartbeats. Only region metadata is persisted, lazily.
//! - [`schedule`] places replicas and leaders by sending operators to region leaders.
//! - [`unsafe_recovery`] plans the recovery of regions that have lost their quorum.
//! - [`resource`] divides the request units of resource groups between clients.
//! - [`tso`] allocates timestamps in memory, below a durable upper bound.
//! - `console` serves the web console, whose files are in `pd/console/`.
//! - [`storage`] is the file journal of a member's log and state.
//!
//! The leader's state is rebuilt from the committed state in each term and dropped when the term ends. Uncommitted
//! changes therefore never survive a term, and region and store status is learned again from heartbeats.
//!
//! This crate never decodes a key, reads a clock except through the executor, or exposes a change that is not durable.

mod clock;
mod config;
mod console;
mod http;
pub mod kv;
mod member;
mod metrics;
pub mod raft;
pub mod region_tree;
pub mod resource;
pub mod schedule;
mod server;
mod service;
mod signal;
pub mod state;
pub mod storage;
pub mod tso;
pub mod unsafe_recovery;

pub use config::{ANNOUNCED_VERSION, PdConfig, ProcessConfig};
pub use member::{GroupError, metric_families};
pub use metrics::PdMetrics;
pub use server::{PdError, PdServer, run};
