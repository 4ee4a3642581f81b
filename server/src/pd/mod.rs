//! The node's communication with PD. All of it runs on core 0.

pub(crate) mod conditions;
pub(crate) mod heartbeat;
pub(crate) mod keyspace_bounds;
pub(crate) mod notices;
pub(crate) mod policy;
pub(crate) mod resolved_ts;
pub(crate) mod resource_groups;
pub(crate) mod time;
pub(crate) mod watermarks;
