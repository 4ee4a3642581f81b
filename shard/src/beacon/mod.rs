//! The beacons between stores, which replace the heartbeats of idle regions. All cores share their state.
//!
//! No core owns it, because a hang of that core would silence the node. Requests read only published copies.

pub(crate) mod cluster_time;
pub(crate) mod links;
pub(crate) mod liveness;
pub(crate) mod log_latency;
#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod promise_tests;
pub(crate) mod promises;

// The model tests compile `promises` with other versions of these two.
use arc_swap::ArcSwap;
use parking_lot::Mutex;

pub(crate) use links::{Links, RemoteShard, Session};
pub(crate) use log_latency::LogWrites;
pub(crate) use promises::{Promise, PromiseRecord};
