//! The creation and destruction of peers. Each such change, and each split and merge, is a numbered lifecycle event.

pub(crate) mod event;
pub(crate) mod lost_log;
pub(crate) mod record;
pub(crate) mod removal;
pub(crate) mod stale_peer;
pub(crate) mod uninitialized;

pub use event::{create_peer, destroy_peer, tombstone_peer};
pub use uninitialized::record_vote;
