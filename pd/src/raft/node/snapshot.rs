//! Creating and installing Raft snapshots.

use super::{Node, NodeError, Output};
use crate::raft::log::Log;
use crate::raft::{Roster, persistent_state};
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
    //RENAME roster membership
    pub roster: Roster,
    /// The state, encoded as a sequence of changes.
    pub data: Bytes,
}

impl Node {
    /// Creates a snapshot at the applied index.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            from: self.id,
            term: self.peer.term(),
            position: self.applied,
            roster: self.roster.clone(),
            data: self.state.image(),
        }
    }

    /// Queues a received snapshot for installation, or discards it if it is not needed.
    pub fn install(&mut self, snapshot: Snapshot) {
        let is_newer = |other: &Snapshot| other.position.index < snapshot.position.index;
        if !self.is_news(&snapshot) {
            self.decline(&snapshot);
        } else if self.incoming.as_ref().is_none_or(is_newer) {
            self.incoming = Some(snapshot);
        }
    }

    /// Reports the commit index to the sender of an unneeded snapshot. The sender may have missed the response to an
    /// earlier snapshot and would otherwise keep sending them.
    fn decline(&mut self, snapshot: &Snapshot) {
        // Acknowledge only durable state. Without a response the sender retries.
        let is_durable = self.pending.is_empty() && self.writing.is_none() && self.held.is_empty();
        let is_committed = snapshot.position.index <= self.peer.committed();
        if is_committed && is_durable && self.has_begun() && !self.leaving && self.installing.is_none() {
            self.outputs.push(Output::Send(Message {
                msg_type: MessageType::MsgAppendResponse as i32,
                from: self.id,
                to: snapshot.from,
                term: self.peer.term(),
                index: self.peer.committed(),
                ..Message::default()
            }));
        }
    }

    /// Returns whether to install `snapshot`. If the log holds its last entry, later entries may have been acknowledged
    /// and must stay. A snapshot that lacks this member predates its addition or follows its removal.
    //RENAME is_news needs_snapshot
    pub(super) fn is_news(&self, snapshot: &Snapshot) -> bool {
        let position = snapshot.position;
        let is_member = snapshot.roster.find(self.id).is_some();
        is_member
            && self.has_begun()
            && !self.leaving
            && position.index > self.peer.committed()
            && self.log.term(position.index) != Some(position.term)
    }

    /// Replaces the log and the state with `snapshot`.
    //RENAME take_over apply_snapshot
    pub(super) fn take_over(&mut self, snapshot: Snapshot) -> Result<(), NodeError> {
        self.state = persistent_state::from_image(&snapshot.data)?;
        self.roster = snapshot.roster;
        self.roster_version += 1;
        self.applied = snapshot.position;
        self.log = Log::new(snapshot.position);
        let voted = if snapshot.term > self.hard_state.term { 0 } else { self.hard_state.vote };
        let term = self.hard_state.term.max(snapshot.term);
        self.hard_state = HardState { term, vote: voted, commit: snapshot.position.index };
        self.begin_anew()?;
        self.image_wanted = true;
        self.installing = Some(Message {
            msg_type: MessageType::MsgAppendResponse as i32,
            from: self.id,
            to: snapshot.from,
            term,
            index: snapshot.position.index,
            ..Message::default()
        });
        Ok(())
    }
}
