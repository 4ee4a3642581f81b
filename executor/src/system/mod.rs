//! Thin wrappers around the operating system, independent of cores and tasks.

pub(crate) mod affinity;
pub(crate) mod allocations;
pub(crate) mod buffered_file;
pub(crate) mod cgroup;
pub(crate) mod clock;
pub(crate) mod cpu_share;
pub(crate) mod direct_file;
pub(crate) mod filesystem;
pub mod mounts;
pub(crate) mod panic;
pub(crate) mod preallocate;
pub(crate) mod probe;
pub(crate) mod process;
pub(crate) mod ring_setup;
pub(crate) mod signal;
pub(crate) mod socket;
pub(crate) mod topology;
