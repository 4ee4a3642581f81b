//! The state of a running core: its context, its tasks and the stall watchdog.

pub(crate) mod context;
pub(crate) mod registry;
pub(crate) mod watchdog;
