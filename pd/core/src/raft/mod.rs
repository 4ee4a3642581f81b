//! A PD member's Raft state machine. It turns inputs into outputs and owns no socket, file or clock.
//!
//! ```text
//!   tick, message, proposal,          poll: messages to send, committed proposals,
//!   write done, snapshot    ─▶ Node ─▶      members that need a snapshot
//!                                     start_write: one record or image; dependent messages wait for it
//! ```
//!
//! - [`Node`] holds the `raftstore` peer, the in-memory log, and the state at the applied index.
//! - [`Lease`] tracks how long a leader may serve without contacting a quorum.
//! - `stall` decides when a leader with a stalled disk transfers leadership.
//! - [`Membership`] lists the members. Log entries change it, one member at a time.
//! - [`PersistentState`] is the on-disk form of the above; its module describes the format.
//!
//! A single member is its own quorum: an entry is committed once written, and the leader needs no lease.

mod lease;
mod log;
mod membership;
mod node;
mod persistent_state;
mod stall;

pub use lease::{Lease, LeaseState};
pub use membership::{ChangeError, MEMBERS_MAX, MemberChange, MemberRecord, MemberRole, Membership, strip_scheme};
pub use node::{Node, NodeConfig, NodeError, Output, Snapshot, Write};
pub use persistent_state::{PersistentState, PersistentStateError, Stage};

/// Injected bugs, used to check that the tests detect them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// Timestamps are allocated without persisting the TSO upper bound.
    pub bound_not_persisted: bool,
    /// Timestamps follow every step of the leader's wall clock.
    pub trusts_own_clock: bool,
    /// Votes and append responses are sent before the write that they depend on is durable.
    pub send_before_persist: bool,
    /// The leader serves without checking its lease.
    pub lease_unchecked: bool,
    /// The leader acknowledges a write before it is committed.
    pub reply_before_commit: bool,
    /// A member votes immediately after a restart, although it may have acknowledged a lease that is still valid.
    pub vote_after_restart: bool,
    /// A member that has lost acknowledged entries goes on voting.
    pub votes_after_loss: bool,
    /// A leader whose disk is stalled keeps its leadership.
    pub keeps_leadership_when_stalled: bool,
}
