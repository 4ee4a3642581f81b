//! The state of the PD leader during one term. The next leader starts from the committed state, and learns the rest
//! from heartbeats.
//!
//! [`LeaderState`] is a handle to several *owners*, one per module, whose fields are private. What concerns one owner
//! is its method. What involves several is a function over the handle, in the module of the owner that it changes.
//! Other tasks run at each await, so no borrow is held across one.

mod clock_votes;
mod cluster_clock;
pub(crate) mod etcd_leases;
pub(crate) mod findings;
mod handle;
mod header;
pub(crate) mod history;
pub(crate) mod initial_keyspaces;
mod mirror;
mod proposal_queue;
pub(crate) mod recovery;
pub(crate) mod regions;
pub(crate) mod resource_usage;
pub(crate) mod scheduling;
pub(crate) mod stores;
pub(crate) mod streams;
pub(crate) mod tso;
pub(crate) mod unsafe_recovery;

pub(crate) use handle::{Identity, LeaderState, MemberContext, check_cluster_id, not_leader};
