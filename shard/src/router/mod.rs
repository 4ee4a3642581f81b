//! Routing between the cores of a node and between stores.
//!
//! Core 0 owns the region map, and each core has a copy of the routes. A copy may be outdated, so the receiving core
//! checks again, and a request for a region that has moved is routed anew.

pub(crate) mod control;
pub(crate) mod core;
pub(crate) mod message;
pub(crate) mod outbox;
pub(crate) mod raft_client;
pub(crate) mod region_map;
pub(crate) mod relay;
pub(crate) mod write_permits;
