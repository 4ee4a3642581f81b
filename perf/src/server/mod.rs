//! The servers under test: starting them, pinning them to a CPU and sampling their counters.

pub(crate) mod child;
pub(crate) mod cluster;
pub(crate) mod cpus;
pub(crate) mod echo_server;
pub(crate) mod metrics;
pub(crate) mod monitor;
pub(crate) mod multi_node;
pub(crate) mod page_cache;
pub(crate) mod proc_stats;
pub(crate) mod syscalls;
