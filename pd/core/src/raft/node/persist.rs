//! Batches Raft's writes into journal records and images (checkpoints that replace the journal).
//!
//! At most one write, a record or an image, is in flight. Later Raft state accumulates for the next write. Votes and
//! append responses are held until the write that they depend on is durable.

use super::{Node, Output};
use crate::raft::stall::WriteKind;
use crate::raft::{PersistentState, persistent_state};
use crate::state::Image;
use bytes::{Bytes, BytesMut};
use raftstore::Input;
use raftstore::eraftpb::{Entry, HardState, Message};

/// Maximum number of message batches waiting for the disk. Older ones are dropped, which Raft tolerates.
const HELD_MAX: usize = 4096;

/// Data to persist. Call [`Node::finish_write`] when it is durable.
#[derive(Debug)]
pub enum Write {
    /// A record to append to the journal.
    Record(Bytes),
    /// An image that replaces the whole journal.
    Image(Image),
}

/// Raft state accumulated for the next write.
#[derive(Default)]
pub(super) struct Pending {
    /// The number of the last `Persist` effect, or 0 if there is none. `raftstore` numbers the writes that it requests.
    number: u64,
    /// Whether the hard state has changed.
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
            assert!(self.log.append(entry.clone()), "appended entries must be contiguous with the log");
        }
        self.pending.entries.extend(entries);
    }

    /// Sends `messages` once the `Persist` effect numbered `after` is durable, or at once if it is `None`.
    pub(super) fn send(&mut self, messages: Vec<Message>, after: Option<u64>) {
        match after.filter(|number| *number > self.durable && !self.config.faults.send_before_persist) {
            Some(number) => {
                if self.held_messages.len() == HELD_MAX {
                    self.held_messages.pop_front();
                }
                self.held_messages.push_back((number, messages));
            }
            None => self.outputs.extend(messages.into_iter().map(Output::Send)),
        }
    }

    /// Returns whether [`Node::start_write`] has data to write.
    pub fn has_write(&self) -> bool {
        self.writing.is_none() && (self.image_wanted || !self.pending.is_empty())
    }

    /// Starts the next write: a record if no image is due and `fits` accepts its size, otherwise an image.
    pub fn start_write(&mut self, fits: impl Fn(usize) -> bool) -> Option<Write> {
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
            // The journal takes an empty record for a seal, so write at least the hard state.
            if record.is_empty() {
                persistent_state::put_hard_state(&mut record, self.hard_state);
            }
            if fits(record.len()) {
                self.stall.start_write(WriteKind { is_image: false, has_vote });
                return Some(Write::Record(record.freeze()));
            }
        }
        self.stall.start_write(WriteKind { is_image: true, has_vote });
        self.image_wanted = false;
        self.image_in_flight = Some((self.membership.removed().to_vec(), self.stage));
        Some(Write::Image(self.image()))
    }

    /// Returns an image of all that [`Node::start_write`] has returned, and truncates the log. Call it right after that.
    pub fn image(&mut self) -> Image {
        assert!(self.pending.is_empty(), "an image must not include state that a later record repeats");
        let keep = if self.is_alone() { 0 } else { self.config.keep_bytes };
        let to = self.log.truncation_point(self.applied.index, keep);
        self.log.truncate(to);
        self.peer.handle(Input::Compacted { index: to.index });
        let commit = self.peer.committed().min(self.log.last_index());
        let hard_state = HardState { commit, ..self.hard_state };
        PersistentState::image(hard_state, &self.membership, self.id, &self.log, self.applied, &self.state, self.stage)
    }

    /// Reports that the record in flight starts a new file, which takes several syncs.
    pub fn start_file(&mut self) {
        self.stall.extend_write();
    }

    /// Reports that the journal has started to write a seal, which delays the next write.
    pub fn start_seal(&mut self) {
        self.stall.start_write(WriteKind::default());
    }

    /// Reports that the seal is durable.
    pub fn finish_seal(&mut self) {
        self.stall.finish_write();
    }

    /// Reports that the write returned by [`Node::start_write`] is durable.
    pub fn finish_write(&mut self) {
        self.stall.finish_write();
        let number = self.writing.take().expect("a write is in flight");
        if let Some((removed, stage)) = self.image_in_flight.take() {
            (self.removed, self.durable_stage) = (removed, stage);
        }
        if number > 0 {
            self.durable = number;
            self.peer.handle(Input::Persisted { number });
        }
        while let Some((_, messages)) = self.held_messages.pop_front_if(|(after, _)| *after <= self.durable) {
            self.outputs.extend(messages.into_iter().map(Output::Send));
        }
        self.outputs.extend(self.installing.take().map(Output::Send));
    }
}
