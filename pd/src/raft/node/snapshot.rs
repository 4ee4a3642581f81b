//! Creating and installing Raft snapshots.

use super::{Node, NodeError, Output};
use crate::raft::log::Log;
use crate::raft::{Roster, persistent_state};
use bytes::Bytes;
use raftstore::LogPosition;
use raftstore::eraftpb::{HardState, Message, MessageType};

/// A state on its way to a member that lacks the log for it.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// Who sent it.
    pub from: u64,
    /// The sender's term.
    pub term: u64,
    /// The last entry whose effects it holds.
    pub position: LogPosition,
    /// The members as of that entry.
    pub roster: Roster,
    /// The state, as a run of changes.
    pub data: Bytes,
}

impl Node {
    /// The state as of the applied index, for a member that needs it.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            from: self.id,
            term: self.peer.term(),
            position: self.applied,
            roster: self.roster.clone(),
            data: self.state.image(),
        }
    }

    /// A snapshot has come. One that tells nothing new is forgotten.
    pub fn install(&mut self, snapshot: Snapshot) {
        let is_newer = |other: &Snapshot| other.position.index < snapshot.position.index;
        if !self.is_news(&snapshot) {
            self.decline(&snapshot);
        } else if self.incoming.as_ref().is_none_or(is_newer) {
            self.incoming = Some(snapshot);
        }
    }

    /// Tells the sender of a snapshot what this member has without it: it may have missed the answer to an earlier one, and would
    /// send nothing but snapshots.
    fn decline(&mut self, snapshot: &Snapshot) {
        // What is promised is on the disk. If not all is, the sender will ask again.
        let is_durable = self.pending.is_empty() && self.writing.is_none() && self.held.is_empty();
        let has_it = snapshot.position.index <= self.peer.committed();
        if has_it && is_durable && self.has_begun() && !self.leaving && self.installing.is_none() {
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

    /// If the log holds the snapshot's last entry, what follows it may have been acknowledged, and must stay. One that does
    /// not know this member is of before it was added, or of after its removal.
    pub(super) fn is_news(&self, snapshot: &Snapshot) -> bool {
        let position = snapshot.position;
        let is_known = snapshot.roster.find(self.id).is_some();
        is_known
            && self.has_begun()
            && !self.leaving
            && position.index > self.peer.committed()
            && self.log.term(position.index) != Some(position.term)
    }

    /// A snapshot takes the place of the log and of the state.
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
