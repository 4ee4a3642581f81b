//! Routing between the cores of a node and between stores.

pub(crate) mod control;
pub(crate) mod core;
pub(crate) mod message;
pub(crate) mod outbox;
pub(crate) mod raft_client;
pub(crate) mod region_map;
