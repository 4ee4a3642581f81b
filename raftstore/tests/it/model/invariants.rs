//! The invariants that every run must keep.

use super::Run;
use crate::harness::node::Outcome;
use bytes::Bytes;
use raftstore::eraftpb::{Message, MessageType};
use raftstore::{RejectReason, RoleKind};
use std::collections::{BTreeMap, BTreeSet};

/// The history of a run that the invariants are checked against.
#[derive(Default)]
pub(crate) struct History {
    pub(crate) leaders: BTreeMap<u64, u64>,
    /// The vote of each (peer, term).
    pub(crate) votes: BTreeMap<(u64, u64), u64>,
    /// The term and data first applied at each index.
    pub(crate) applied: BTreeMap<u64, (u64, Bytes)>,
    /// The data and previous term of each (index, term) seen in a durable log.
    pub(crate) entries: BTreeMap<(u64, u64), (Bytes, u64)>,
    /// For each read id, the highest index applied on any peer when the read started.
    pub(crate) reads: BTreeMap<u64, u64>,
}

impl Run {
    pub(crate) fn check(&mut self) {
        let ids = self.ids.clone();
        for id in ids {
            self.check_roles(id);
            self.check_sent(id);
            self.check_data(id);
            self.check_reads(id);
        }
        self.check_applied();
    }

    /// At most one leader in a term.
    fn check_roles(&mut self, id: u64) {
        for role in std::mem::take(&mut self.cluster.node(id).roles) {
            if role.kind == RoleKind::Leader {
                let leader = *self.history.leaders.entry(role.term).or_insert(id);
                assert_eq!(leader, id, "two leaders in term {}", role.term);
                self.coverage.leaders += 1;
            }
        }
    }

    /// The state that a message depends on is durable when the message is sent.
    fn check_sent(&mut self, id: u64) {
        for message in std::mem::take(&mut self.cluster.node(id).sent) {
            self.coverage.hash = base::hash::fold_bytes(self.coverage.hash, &encoded(&message));
            let disk = &self.cluster.nodes[&id].disk;
            match message.msg_type() {
                MessageType::MsgRequestVoteResponse if !message.reject => {
                    let durable = &disk.hard_state;
                    let same = durable.term == message.term && durable.vote == message.to;
                    assert!(
                        same || durable.term > message.term,
                        "peer {id} voted in term {} before it was durable",
                        message.term
                    );
                    let vote = *self.history.votes.entry((id, message.term)).or_insert(message.to);
                    assert_eq!(vote, message.to, "peer {id} voted twice in term {}", message.term);
                }
                MessageType::MsgRequestVote => {
                    assert!(disk.hard_state.term >= message.term, "peer {id} campaigned before its vote was durable");
                    let vote = *self.history.votes.entry((id, message.term)).or_insert(id);
                    assert_eq!(vote, id, "peer {id} voted twice in term {}", message.term);
                }
                MessageType::MsgAppendResponse if !message.reject => {
                    assert!(disk.last_index() >= message.index, "peer {id} acknowledged {} too early", message.index);
                }
                MessageType::MsgAppend | MessageType::MsgHeartbeat => {
                    assert!(disk.hard_state.term >= message.term, "peer {id} leads before its vote was durable");
                }
                _ => {}
            }
        }
    }

    /// All peers apply the same entry at an index, and only once it is durable on a majority of voters.
    fn check_data(&mut self, id: u64) {
        let node = &self.cluster.nodes[&id];
        for (index, data) in &node.data {
            if let Some((_, known)) = self.history.applied.get(index) {
                assert_eq!(known, data, "peer {id} applied different data at {index}");
            }
        }
        for entry in std::mem::take(&mut self.cluster.node(id).newly_committed) {
            let current = (entry.term, entry.data.clone());
            if let Some(known) = self.history.applied.get(&entry.index) {
                assert_eq!(*known, current, "peer {id} committed a different entry at {}", entry.index);
                continue;
            }
            let voters = self.ids.iter().filter(|id| self.is_voter(**id));
            let all = voters.clone().count();
            let holders = voters.filter(|id| self.cluster.nodes[id].disk.has_entry(entry.index, entry.term)).count();
            assert!(2 * holders > all, "{} was committed with {holders} of {all} holding it", entry.index);
            self.history.applied.insert(entry.index, current);
        }
    }

    fn is_voter(&self, id: u64) -> bool {
        let region = &self.cluster.nodes[&id].disk.region;
        let peer = region.peers.iter().find(|peer| peer.id == id).expect("a member");
        peer.role() == proto::metapb::PeerRole::Voter
    }

    /// A read sees every entry that any peer had applied when the read started.
    fn check_reads(&mut self, id: u64) {
        for (read, index) in std::mem::take(&mut self.cluster.node(id).reads) {
            let newest = self.history.reads[&read];
            assert!(index >= newest, "read {read} at {index} misses {newest}");
            self.coverage.reads += 1;
        }
    }

    /// Log matching: one entry for each index and term, with one predecessor.
    pub(crate) fn check_logs(&mut self) {
        for (id, node) in &self.cluster.nodes {
            let mut previous = None;
            for (index, entry) in &node.disk.log {
                let previous_term = match previous {
                    Some((last, term)) if last + 1 == *index => term,
                    Some((last, _)) => panic!("peer {id} has a gap after {last}"),
                    None => {
                        previous = Some((*index, entry.term));
                        continue;
                    }
                };
                let current = (entry.data.clone(), previous_term);
                let known = self.history.entries.entry((*index, entry.term)).or_insert_with(|| current.clone());
                assert_eq!(*known, current, "peer {id} holds another entry at {index}/{}", entry.term);
                previous = Some((*index, entry.term));
            }
        }
    }

    /// Occasionally checks log matching, and that the terms of applied entries never decrease.
    fn check_applied(&mut self) {
        if self.prng.one_in(50) {
            self.check_logs();
            let terms: Vec<u64> = self.history.applied.values().map(|(term, _)| *term).collect();
            assert!(terms.is_sorted(), "terms of committed entries decrease");
        }
    }

    /// Every successful proposal was applied, and no rejected proposal was.
    pub(crate) fn check_outcomes(&mut self) {
        let ids: BTreeSet<u64> = self
            .history
            .applied
            .values()
            .filter_map(|(_, data)| {
                let text = std::str::from_utf8(data).ok()?;
                text.split_once(':')?.0.parse().ok()
            })
            .collect();
        let data: Vec<_> = self.cluster.nodes.values().map(|node| &node.data).collect();
        assert!(data.windows(2).all(|pair| pair[0] == pair[1]), "the peers' data differ after the cluster settled");
        for (proposal, outcome) in self.cluster.nodes.values().flat_map(|node| &node.outcomes) {
            if self.history.reads.contains_key(proposal) {
                continue;
            }
            match outcome {
                Outcome::Applied => {
                    self.coverage.applied += 1;
                    assert!(ids.contains(proposal), "proposal {proposal} was lost");
                }
                Outcome::Rejected(RejectReason::Unknown) => {}
                Outcome::Rejected(reason) => {
                    self.coverage.stale += u64::from(*reason == RejectReason::Stale);
                    assert!(!ids.contains(proposal), "proposal {proposal} was applied despite {reason:?}");
                }
            }
        }
        self.coverage.fetches = self.cluster.nodes.values().map(|node| node.fetches as u64).sum();
    }
}

fn encoded(message: &Message) -> Vec<u8> {
    prost::Message::encode_to_vec(message)
}
