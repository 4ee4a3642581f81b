pub(crate) mod affinity;
pub(crate) mod allocations;
pub(crate) mod filesystem;
pub(crate) mod probe;
pub(crate) mod process;
pub(crate) mod signal;
