//! The inputs and effects of a [`Peer`](crate::Peer).

use crate::eraftpb::{ConfChangeV2, Entry, HardState, Message};
use base::PeerId;
use bytes::Bytes;
use proto::metapb;

/// An event for a peer to handle. The caller chooses the `id` of a proposal or read, unique among pending requests.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum Input {
    /// One tick has elapsed.
    Tick,
    /// Ticks resume after a pause. The peer's last message from a leader, or else its start, was at least
    /// `silent_ticks` whole ticks ago. A higher number would let it vote during that leader's lease.
    Resume { silent_ticks: u32 },
    /// A Raft message from another peer. Invalid messages are dropped.
    Step(Message),
    /// Proposes `data`, a [`command`](crate::command). The entry's `context` is opaque to Raft. The result is a
    /// [`Committed`] with this `id`, or [`Effect::Rejected`].
    Propose { id: u64, data: Bytes, context: Bytes },
    /// Proposes a conf change, like `Propose`. The change's own context holds the admin command.
    ProposeConfChange { id: u64, change: ConfChangeV2, context: Bytes },
    /// Starts an election immediately. Used for a sole voter at startup, and for a region split off by a local leader.
    Campaign,
    /// A committed conf change removes this peer. It keeps voting and acknowledging appends, but never campaigns.
    Retire,
    /// Become a follower in the current term, without a leader.
    StepDown,
    /// Makes a leader broadcast a heartbeat immediately, so that followers learn the commit index.
    Ping,
    /// All [`Effect::Persist`] up to this number are durable.
    Persisted { number: u64 },
    /// The engine has applied all entries of [`Effect::Apply`] up to `index`.
    Applied { index: u64 },
    /// A conf change is being applied, and `region` has the new peers. Must precede the `Applied` that covers its
    /// entry. Omitted if the application rejects the change.
    ConfChanged { change: ConfChangeV2, region: metapb::Region },
    /// Requests a read index. The result is [`Effect::ReadReady`] or [`Effect::Rejected`], or none if a message is
    /// lost.
    ReadIndex { id: u64 },
    /// Transfers leadership to a voter, if it catches up within an election timeout.
    TransferLeader { to: PeerId },
    /// The result of [`Effect::FetchEntries`]: the entries from `low` on, within the requested limits.
    Fetched {
        /// The `low` of the request.
        low: u64,
        /// Empty if the log no longer has the entries. In that case a `Compacted` must have come first.
        entries: Vec<Entry>,
    },
    /// The log no longer holds entries up to and including `index`. All of them are applied.
    Compacted { index: u64 },
    /// Advances the commit index to `index`, if the log has that entry. Used for a merge source whose leader may be
    /// gone. The caller guarantees that every peer had the entries up to `index` when a later entry (PrepareMerge) was
    /// proposed, and that the later entry is committed. Unsafe recovery uses it without this guarantee, on a peer whose
    /// log it then replaces.
    KnownCommitted { index: u64 },
    /// A message to that peer could not be sent.
    Unreachable { peer: PeerId },
}

/// An action for the peer's owner. Effects must be started in the order in which they are returned.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum Effect {
    /// Make this durable, then report [`Input::Persisted`]. A `Persist` may become durable together with an earlier
    /// one, but never before it.
    Persist {
        /// An increasing sequence number.
        number: u64,
        /// The hard state, if it changed since the last `Persist`.
        hard_state: Option<HardState>,
        /// Contiguous entries to append. They replace all existing entries from the first one's index on.
        entries: Vec<Entry>,
    },
    /// Send these messages to other peers. They may be lost, duplicated or reordered.
    Send {
        /// The messages; `to` is a peer id.
        messages: Vec<Message>,
        /// The `Persist` that must be durable before the messages are sent. With `None`, send them immediately.
        after_persist: Option<u64>,
    },
    /// Apply these entries in order, then report [`Input::Applied`]. They are committed and locally durable.
    Apply(Vec<Committed>),
    /// A proposal or read failed.
    Rejected { id: u64, reason: RejectReason },
    /// The peer's role, term or leader changed.
    Role(Role),
    /// Read the entries `[low, high)` from the log for a follower, then report [`Input::Fetched`].
    FetchEntries {
        low: u64,
        high: u64,
        /// Limit on the total size of the entries. The first entry may exceed it.
        max_bytes: u64,
    },
    /// A read may be served once everything up to `index` is applied.
    ReadReady { id: u64, index: u64 },
    /// Follower `to` needs entries that the log no longer holds.
    SnapshotNeeded { to: PeerId },
}

/// A committed entry, with its proposal id if it was proposed locally.
#[derive(Clone, Debug, PartialEq)]
pub struct Committed {
    /// The entry.
    pub entry: Entry,
    /// The `id` of [`Input::Propose`], if this peer proposed it since it started.
    pub proposal: Option<u64>,
}

/// Why a proposal or read failed. Every reason except `Unknown` guarantees that it never takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum RejectReason {
    /// This peer is not the leader. `leader` is the leader, if known.
    NotLeader { leader: Option<PeerId> },
    /// The peer lost leadership before the entry was committed, and another entry replaced it.
    Stale,
    /// A limit was reached. Retry later.
    Busy,
    /// A leader transfer is in progress. Retry shortly at the new leader.
    Transferring,
    /// The leader has not yet committed an entry of its term. Retry shortly.
    NotReady,
    /// Another conf change is pending, or this one is invalid in the current joint or simple configuration.
    ConfChangeRefused,
    /// The peer was shut down or removed while the proposal was pending.
    Unknown,
}

/// A peer's role, term and leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Role {
    /// The role.
    pub kind: RoleKind,
    /// The current term.
    pub term: u64,
    /// The leader of that term, if known.
    pub leader: Option<PeerId>,
}

/// A Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleKind {
    /// Follows a leader or waits for one.
    Follower,
    /// Runs a pre-vote.
    PreCandidate,
    /// Runs an election.
    Candidate,
    /// Leads the group.
    Leader,
}
