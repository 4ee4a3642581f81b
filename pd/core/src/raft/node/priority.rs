//! Decides when the leader yields to a voter with a higher leader priority.
//!
//! A transfer to a member that cannot write its vote costs an election. The leader therefore tests the candidates in
//! rounds: it appends an empty entry, which a candidate must have written when the round ends. A member that has lost
//! the leadership, or has failed to take it, is no candidate for a while, so that a faulty one cannot make it flap.

use super::{Node, PROBE_ID};
use base::Instant;
use bytes::Bytes;
use raftstore::Input;
use std::collections::BTreeMap;
use std::time::Duration;

const ROUND: Duration = Duration::from_millis(500);
/// A transferee has passed this many rounds in a row.
const ROUNDS_MIN: u32 = 4;
/// For this long a former leader or transferee is no candidate.
const COOLDOWN: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Candidates {
    /// When each member was last the leader or the transferee, within [`COOLDOWN`].
    last_led: BTreeMap<u64, Instant>,
    round: Option<Round>,
}

#[derive(Debug)]
struct Round {
    end: Instant,
    probe_index: u64,
    /// The candidates, with the number of earlier rounds that each has passed.
    passed: BTreeMap<u64, u32>,
}

impl Node {
    /// Returns the member to which the caller must transfer leadership now. Every member calls it after each tick.
    pub fn poll_preferred_leader(&mut self, now: Instant) -> Option<u64> {
        let leader = self.leader();
        self.candidates.last_led.extend(leader.map(|leader| (leader, now)));
        self.candidates.last_led.retain(|_, at| now.since(*at) < COOLDOWN);
        if self.leader_term().is_none() {
            self.candidates.round = None;
            return None;
        }
        if self.candidates.round.as_ref().is_some_and(|round| now < round.end) {
            return None;
        }
        let passed = self.finish_round();
        let proven = passed.iter().filter(|(_, rounds)| **rounds >= ROUNDS_MIN).map(|(member, _)| *member);
        if let Some(best) = proven.max_by_key(|member| self.state.leader_priority(*member)) {
            self.candidates.last_led.insert(best, now);
            return Some(best);
        }
        if !passed.is_empty() {
            self.peer.handle(Input::Propose { id: PROBE_ID, data: Bytes::new(), context: Bytes::new() });
        }
        self.candidates.round = Some(Round { end: now + ROUND, probe_index: self.peer.last_index(), passed });
        None
    }

    /// Returns the candidates, with the number of rounds in a row that each has passed.
    fn finish_round(&self) -> BTreeMap<u64, u32> {
        let own = self.state.leader_priority(self.id);
        let is_candidate = |member: u64| {
            self.state.leader_priority(member) > own
                && !self.candidates.last_led.contains_key(&member)
                && self.has_caught_up(member)
        };
        let passed = |member: u64, matched: u64| {
            let round = self.candidates.round.as_ref().filter(|round| matched >= round.probe_index);
            round.and_then(|round| round.passed.get(&member)).map_or(0, |earlier| earlier + 1)
        };
        let candidates = self.voting_followers().into_iter().filter(|(member, _)| is_candidate(member.0));
        candidates.map(|(member, matched)| (member.0, passed(member.0, matched))).collect()
    }
}
