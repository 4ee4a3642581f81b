//! Batching of Raft's writes into journal records and images.
//!
//! Of what is to be written only one piece is under way at a time, record or image. Whatever raft wants written meanwhile
//! gathers for the next one, and messages that promise something wait for the piece that contains it.

use super::{Node, Output};
use crate::raft::stall::WriteKind;
use crate::raft::{Stored, persistent_state};
use bytes::{Bytes, BytesMut};
use raftstore::Input;
use raftstore::eraftpb::{Entry, HardState, Message};

/// Batches of messages that may wait for the disk. Older ones are lost, which raft tolerates.
const HELD_MAX: usize = 4096;

/// What is to be made durable; tell [`Node::written`] when it is.
#[derive(Debug)]
pub enum Write {
    /// A record behind the others.
    Record(Bytes),
    /// An image in the place of everything.
    Image(Bytes),
}

/// What raft wants written and is not under way yet.
#[derive(Default)]
pub(super) struct Pending {
    /// The last `Persist`; 0 for none.
    number: u64,
    hard_state: bool,
    entries: Vec<Entry>,
}

impl Pending {
    pub(super) fn is_empty(&self) -> bool {
        self.number == 0
    }
}

impl Node {
    pub(super) fn persist(&mut self, number: u64, hard_state: Option<HardState>, entries: Vec<Entry>) {
        self.pending.number = number;
        if let Some(hard_state) = hard_state {
            self.hard_state = hard_state;
            self.pending.hard_state = true;
        }
        for entry in &entries {
            assert!(self.log.append(entry.clone()), "raft's entries join the log");
        }
        self.pending.entries.extend(entries);
    }

    pub(super) fn send(&mut self, messages: Vec<Message>, after: Option<u64>) {
        match after.filter(|number| *number > self.durable && !self.config.faults.promise_before_persist) {
            Some(number) => {
                if self.held.len() == HELD_MAX {
                    self.held.pop_front();
                }
                self.held.push_back((number, messages));
            }
            None => self.outputs.extend(messages.into_iter().map(Output::Send)),
        }
    }

    /// Whether something waits to be written.
    pub fn has_write(&self) -> bool {
        self.writing.is_none() && (self.image_wanted || !self.pending.is_empty())
    }

    /// Begins the next piece to be written: a record if `fits` says that there is room for so many bytes.
    pub fn begin_write(&mut self, fits: impl Fn(usize) -> bool) -> Option<Write> {
        if !self.has_write() {
            return None;
        }
        let pending = std::mem::take(&mut self.pending);
        self.writing = Some(pending.number);
        let vote = (self.hard_state.term, self.hard_state.vote);
        let has_vote = std::mem::replace(&mut self.written_vote, vote) != vote;
        if !self.image_wanted {
            let mut record = BytesMut::new();
            if pending.hard_state {
                persistent_state::put_hard_state(&mut record, self.hard_state);
            }
            pending.entries.iter().for_each(|entry| persistent_state::put_entry(&mut record, entry));
            if record.is_empty() {
                persistent_state::put_hard_state(&mut record, self.hard_state);
            }
            if fits(record.len()) {
                self.stall.begin_write(WriteKind { is_image: false, has_vote });
                return Some(Write::Record(record.freeze()));
            }
        }
        self.stall.begin_write(WriteKind { is_image: true, has_vote });
        self.image_wanted = false;
        self.imaged = Some((self.roster.removed().to_vec(), self.stage));
        Some(Write::Image(self.image()))
    }

    fn image(&mut self) -> Bytes {
        let keep = if self.is_alone() { 0 } else { self.config.keep_bytes };
        let to = self.log.place_to_truncate(self.applied.index, keep);
        self.log.truncate(to);
        self.peer.handle(Input::Compacted { index: to.index });
        let commit = self.peer.committed().min(self.log.last_index());
        let hard_state = HardState { commit, ..self.hard_state };
        Stored::image(hard_state, &self.roster, self.id, &self.log, self.applied, &self.state, self.stage)
    }

    /// The journal begins a write of its own, which holds up the next piece: a seal.
    pub fn begin_seal(&mut self) {
        self.stall.begin_write(WriteKind::default());
    }

    /// The seal is written.
    pub fn sealed(&mut self) {
        self.stall.end_write();
    }

    /// The piece that [`Node::begin_write`] began is durable.
    pub fn written(&mut self) {
        self.stall.end_write();
        let number = self.writing.take().expect("a piece was begun");
        if let Some((removed, stage)) = self.imaged.take() {
            (self.removed, self.durable_stage) = (removed, stage);
        }
        if number > 0 {
            self.durable = number;
            self.peer.handle(Input::Persisted { number });
        }
        while self.held.front().is_some_and(|(after, _)| *after <= self.durable) {
            let (_, messages) = self.held.pop_front().expect("just seen");
            self.outputs.extend(messages.into_iter().map(Output::Send));
        }
        self.outputs.extend(self.installing.take().map(Output::Send));
    }
}
