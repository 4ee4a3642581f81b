//! The state that all cores of a node share, which [`NodeResources`] holds.
//!
//! A get, a put, a commit or a Raft batch must not wait for another core here. They use atomics and published values.

pub(crate) mod cache_pool;
pub(crate) mod destroyed_ranges;
pub(crate) mod disk_usage;
pub(crate) mod gap_switch;
pub(crate) mod gc_backlog;
pub(crate) mod log_budget;
pub(crate) mod log_loss;
pub(crate) mod mirror_gate;
pub(crate) mod peer_registry;
pub(crate) mod region_directory;
pub(crate) mod removed_stores;
pub(crate) mod resources;
pub(crate) mod version_gate;

pub(crate) use disk_usage::DiskUsage;
pub(crate) use peer_registry::{PeerRegistry, Presence};
pub(crate) use removed_stores::RemovedStores;
pub(crate) use resources::NodeResources;
