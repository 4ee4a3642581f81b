//! Creating and installing Raft snapshots.

use super::{Node, NodeError, Output};
use crate::raft::log::Log;
use crate::raft::{Membership, persistent_state};
use bytes::Bytes;
use raftstore::LogPosition;
use raftstore::eraftpb::{HardState, Message, MessageType};

/// The state sent to a member that needs entries which the leader has truncated.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The sender's id.
    pub from: u64,
    /// The sender's term.
    pub term: u64,
    /// The last entry that the snapshot includes.
    pub position: LogPosition,
    /// The membership at that entry.
    pub membership: Membership,
    /// The state, encoded as a sequence of changes.
    pub data: Bytes,
}

impl Node {
    /// Creates a snapshot at the applied index.
    pub fn snapshot(&self) -> Snapshot {
        self.start_snapshot()()
    }

    /// Like [`snapshot`](Self::snapshot), but leaves the encoding of the regions to the result, for another thread.
    pub fn start_snapshot(&self) -> impl FnOnce() -> Snapshot + Send + use<> {
        let image = self.state.image_after(Default::default());
        let snapshot = Snapshot {
            from: self.id,
            term: self.peer.term(),
            position: self.applied,
            membership: self.membership.clone(),
            data: Bytes::new(),
        };
        move || Snapshot { data: image.encode(), ..snapshot }
    }

    /// Queues a received snapshot for installation, or discards it if it is not needed.
    pub fn install(&mut self, snapshot: Snapshot) {
        let is_newer = |other: &Snapshot| other.position.index < snapshot.position.index;
        if !self.needs_snapshot(&snapshot) {
            self.decline(&snapshot);
        } else if self.incoming.as_ref().is_none_or(is_newer) {
            self.incoming = Some(snapshot);
        }
    }

    /// Reports the commit index to the sender of an unneeded snapshot. The sender may have missed the response to an
    /// earlier snapshot and would otherwise keep sending them.
    fn decline(&mut self, snapshot: &Snapshot) {
        // Acknowledge only durable state. Without a response the sender retries.
        let is_durable = self.pending.is_empty() && self.writing.is_none() && self.held_messages.is_empty();
        let is_committed = snapshot.position.index <= self.peer.committed();
        if is_committed && is_durable && self.is_active() && !self.leaving && self.installing.is_none() {
            let response = self.append_response(snapshot.from, self.peer.term(), self.peer.committed());
            self.outputs.push(Output::Send(response));
        }
    }

    fn append_response(&self, to: u64, term: u64, index: u64) -> Message {
        let msg_type = MessageType::MsgAppendResponse.into();
        Message { msg_type, from: self.id, to, term, index, ..Message::default() }
    }

    /// Returns whether to install `snapshot`. If the log holds its last entry, later entries may have been acknowledged
    /// and must stay. A snapshot that lacks this member predates its addition or follows its removal.
    pub(super) fn needs_snapshot(&self, snapshot: &Snapshot) -> bool {
        let position = snapshot.position;
        let is_member = snapshot.membership.find(self.id).is_some();
        is_member
            && self.is_active()
            && !self.leaving
            && position.index > self.peer.committed()
            && self.log.term(position.index) != Some(position.term)
    }

    /// Replaces the log and the state with `snapshot`.
    pub(super) fn apply_snapshot(&mut self, snapshot: Snapshot) -> Result<(), NodeError> {
        self.state = persistent_state::from_image(&snapshot.data)?;
        self.membership = snapshot.membership;
        self.membership_version += 1;
        self.applied = snapshot.position;
        self.log = Log::new(snapshot.position);
        let vote = if snapshot.term > self.hard_state.term { 0 } else { self.hard_state.vote };
        let term = self.hard_state.term.max(snapshot.term);
        self.hard_state = HardState { term, vote, commit: snapshot.position.index };
        self.reset_peer()?;
        self.image_wanted = true;
        self.installing = Some(self.append_response(snapshot.from, term, snapshot.position.index));
        Ok(())
    }
}
