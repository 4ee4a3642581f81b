//! The state of one peer, and the logic that needs nothing but that peer and its shard's context.

pub(crate) mod apply_hash;
pub(crate) mod checks;
pub(crate) mod lease;
pub(crate) mod messages;
pub(crate) mod meta;
pub(crate) mod migration_permit;
pub(crate) mod pessimistic_locks;
pub(crate) mod proposal;
pub(crate) mod quorum;
pub(crate) mod repair;
pub(crate) mod report;
pub(crate) mod state;
pub(crate) mod stats;
pub(crate) mod undecided;
