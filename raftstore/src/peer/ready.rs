//! Turns the `Ready`s of raft-rs into effects.
//!
//! The order is: role change, messages that need not wait, `Persist`, messages that wait for it, `Apply`, reads.

use super::Peer;
use crate::eraftpb::{Entry, HardState, Message, MessageType};
use crate::io::{Committed, Effect, RejectReason, Role, RoleKind};
use crate::log_view::FetchRange;
use crate::send_order::split_by_dependency;
use base::PeerId;
use prost::Message as _;
use raft::{Ready, StateRole};

impl Peer {
    pub(super) fn collect_effects(&mut self) {
        for FetchRange { low, high, max_bytes } in self.node.mut_store().take_new_fetches() {
            self.effects.push_back(Effect::FetchEntries { low, high, max_bytes });
        }
        for to in self.node.mut_store().take_snapshot_requests() {
            self.effects.push_back(Effect::SnapshotNeeded { to: PeerId(to) });
        }
        while self.node.has_ready() {
            let ready = self.node.ready();
            self.handle_ready(ready);
        }
    }

    fn handle_ready(&mut self, mut ready: Ready) {
        self.emit_role_change();
        let number = ready.number();
        let entries = ready.take_entries();
        let committed = ready.take_committed_entries();
        let reads = ready.take_read_states();
        // A `Ready` has its messages in one of the two lists.
        let mut messages = ready.take_persisted_messages();
        if messages.is_empty() {
            messages = ready.take_messages();
        }
        let carries_commit =
            |message: &&Message| matches!(message.msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat);
        let sent_commit = messages.iter().filter(carries_commit).map(|message| message.commit).max();
        self.sent_commit = self.sent_commit.max(sent_commit.unwrap_or(0));

        let hard_state = self.node.raft.hard_state();
        let term_and_vote = |state: &HardState| (state.term, state.vote);
        let vote_changed = term_and_vote(&hard_state) != term_and_vote(&self.hard_state);
        let persist = vote_changed || !entries.is_empty();
        if persist {
            self.pending_persists.push(number, vote_changed);
        }

        let batches = split_by_dependency(messages, &self.pending_persists);
        self.send(batches.immediate, None);
        if persist {
            self.node.mut_store().append(entries.iter().cloned());
            self.effects.push_back(Effect::Persist {
                number,
                hard_state: (hard_state != self.hard_state).then_some(hard_state),
                entries,
            });
            self.hard_state = hard_state;
        }
        self.send(batches.after_vote, self.pending_persists.last_vote());
        self.send(batches.after_log, self.pending_persists.last());

        self.node.advance_append_async(ready);
        if let Some(number) = self.pending_persists.on_ready(number) {
            self.node.on_persist_ready(number);
        }
        self.emit_apply(committed);
        for read in reads {
            if let Some(id) = local_read_id(self.peer.id, &read.request_ctx) {
                self.effects.push_back(Effect::ReadReady { id, index: read.index });
            }
        }
    }

    fn send(&mut self, messages: Vec<Message>, after_persist: Option<u64>) {
        if !messages.is_empty() {
            self.effects.push_back(Effect::Send { messages, after_persist });
        }
    }

    fn emit_role_change(&mut self) {
        let raft = &self.node.raft;
        let role = Role {
            kind: match raft.state {
                StateRole::Follower => RoleKind::Follower,
                StateRole::PreCandidate => RoleKind::PreCandidate,
                StateRole::Candidate => RoleKind::Candidate,
                StateRole::Leader => RoleKind::Leader,
            },
            term: raft.term,
            leader: self.leader(),
        };
        if role != self.role {
            self.has_follower_reads &= role.term == self.role.term;
            self.role = role;
            self.effects.push_back(Effect::Role(role));
        }
    }

    fn emit_apply(&mut self, entries: Vec<Entry>) {
        let Some(last) = entries.last().map(|entry| entry.index) else { return };
        let mut bytes = 0;
        let mut committed = Vec::with_capacity(entries.len());
        for entry in entries {
            let reject = |id| self.effects.push_back(Effect::Rejected { id, reason: RejectReason::Stale });
            let proposal = self.proposals.on_apply(&entry, reject);
            bytes += entry.encoded_len();
            committed.push(Committed { entry, proposal });
        }
        self.last_applying_index = last;
        self.applying.push_back((last, bytes));
        self.applying_bytes += bytes;
        self.effects.push_back(Effect::Apply(committed));
    }
}

/// Returns the read id in `context` if the read is this peer's. Ignores the sequence number that a leader appends.
fn local_read_id(peer: u64, context: &[u8]) -> Option<u64> {
    let (owner, rest) = context.split_first_chunk::<8>()?;
    let (id, _) = rest.split_first_chunk::<8>()?;
    (u64::from_be_bytes(*owner) == peer).then_some(u64::from_be_bytes(*id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_reads_are_reported() {
        let mut context = 3u64.to_be_bytes().to_vec();
        context.extend(9u64.to_be_bytes());
        assert_eq!(local_read_id(3, &context), Some(9));
        assert_eq!(local_read_id(4, &context), None);
        assert_eq!(local_read_id(3, &context[..12]), None);
        context.extend(1u64.to_be_bytes());
        assert_eq!(local_read_id(3, &context), Some(9), "the leader's suffix is ignored");
    }
}
