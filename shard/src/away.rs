//! Leave for a peer that moves to another shard: it is deaf on its way, and its region may need it.
//!
//! ```text
//!  member                      leader
//!  ── may I be away? ───────▶  without it, and without those that are away or silent, a quorum keeps up: noted
//!  ◀── yes or no ────────────
//!  freeze, move, wake up
//!  ── back ─────────────────▶  forgotten
//! ```
//!
//! These are raft messages of the region without a message of raft, with [`Word`] in `extra_ctx`. They may be lost like all
//! others: who hears nothing asks again, and leave that nobody gives back ends by its time. A new leader knows of none; but who
//! is away does not answer it, and counts as silent.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Instant, PeerId, RegionId, StoreId};
use bytes::Bytes;
use futures_channel::oneshot;
use proto::{metapb, raft_serverpb};

use super::error::RegionError;
use super::membership::keeps_quorum;
use super::peer::{PeerState, Phase};
use super::shard::{Shard, add};

/// How long leave lasts that nobody gives back. A slow disk takes seconds for what a region takes along at last.
const LEAVE_LASTS: Duration = Duration::from_secs(30);
/// How long an answer is awaited.
const ANSWER_WAIT: Duration = Duration::from_millis(100);

/// What a member and its leader say to each other: a letter, and the name of the question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Word {
    /// May I be away?
    Ask(u64),
    /// The answer to the question of this name.
    Answer { name: u64, granted: bool },
    /// I am back, or did not go.
    Back,
}

impl Word {
    fn encode(self) -> Bytes {
        let (kind, name) = match self {
            Word::Ask(name) => (b'a', name),
            Word::Answer { name, granted: true } => (b'y', name),
            Word::Answer { name, granted: false } => (b'n', name),
            Word::Back => (b'b', 0),
        };
        [&[kind][..], &name.to_be_bytes()].concat().into()
    }

    fn decode(bytes: &[u8]) -> Option<Word> {
        let (kind, name) = bytes.split_first()?;
        let name = u64::from_be_bytes(name.try_into().ok()?);
        match kind {
            b'a' => Some(Word::Ask(name)),
            b'y' => Some(Word::Answer { name, granted: true }),
            b'n' => Some(Word::Answer { name, granted: false }),
            b'b' => Some(Word::Back),
            _ => None,
        }
    }
}

/// Who is away by this leader's leave, and this member's own question.
#[derive(Default)]
pub(crate) struct Away {
    granted: BTreeMap<u64, Instant>,
    asked: Option<(u64, oneshot::Sender<bool>)>,
    /// It is back, and its leader is to be told.
    is_back: bool,
}

impl Away {
    /// Whether a member is away.
    pub(crate) fn is(&self, peer: u64, now: Instant) -> bool {
        self.granted.get(&peer).is_some_and(|until| now < *until)
    }
}

impl PeerState {
    /// Whether `who` may be away, as far as this leader knows. Of two voters neither can be spared: then it may go while both
    /// are here, and writes wait.
    fn can_spare(&self, who: u64, now: Instant) -> bool {
        let is_here = |id: u64| !self.away.is(id, now);
        let are_two = raftstore::conf_state(&self.meta.region).voters.len() == 2;
        self.leads() && keeps_quorum(self, &self.meta.region, |id| is_here(id) && (are_two || id != who))
    }

    /// Whether this leader may be away once another one leads.
    pub(crate) fn can_spare_itself(&self) -> bool {
        self.can_spare(self.meta.peer.id, executor::now())
    }

    fn word(&self, to: metapb::Peer, word: Word) -> (StoreId, raft_serverpb::RaftMessage) {
        let region = &self.meta.region;
        let letter = raft_serverpb::RaftMessage {
            region_id: region.id,
            from_peer: Some(self.meta.peer),
            to_peer: Some(to),
            region_epoch: region.region_epoch,
            extra_ctx: word.encode(),
            ..Default::default()
        };
        (StoreId(to.store_id), letter)
    }
}

impl Shard {
    /// Asks the leader of `region` whether our peer may be away; no answer is none.
    ///
    /// # Errors
    /// [`RegionError::NotLeader`] if no leader is known, or our peer leads itself.
    pub(crate) async fn ask_for_leave(&self, region: RegionId) -> Result<bool, RegionError> {
        let answer = {
            let mut peers = self.peers.borrow_mut();
            let peer = peers.get_mut(&region).ok_or(RegionError::RegionNotFound(region))?;
            let leader = peer.leader_peer().filter(|leader| leader.id != peer.meta.peer.id);
            let leader = leader.ok_or(RegionError::NotLeader { region, leader: None })?;
            let name = executor::with_rng(base::Prng::next_u64);
            let (sender, answer) = oneshot::channel();
            peer.away.asked = Some((name, sender));
            let (to, letter) = peer.word(leader, Word::Ask(name));
            self.outlet.send_raft(to, letter);
            answer
        };
        Ok(matches!(executor::timeout(ANSWER_WAIT, answer).await, Ok(Ok(true))))
    }

    /// Our peer is there again, or did not go.
    pub(crate) fn come_back(&self, peer: &mut PeerState) {
        peer.away.is_back = true;
        self.tell_back(peer);
    }

    /// Tells the leader so, once there is one.
    pub(crate) fn tell_back(&self, peer: &mut PeerState) {
        if let Some(leader) = peer.leader_peer().filter(|_| peer.away.is_back) {
            peer.away.is_back = false;
            if leader.id != peer.meta.peer.id {
                let (to, letter) = peer.word(leader, Word::Back);
                self.outlet.send_raft(to, letter);
            }
        }
    }

    /// A letter without a message of raft.
    pub(crate) fn step_away(&self, peer: &mut PeerState, from: metapb::Peer, word: &[u8]) {
        let is_member = peer.meta.region.peers.iter().any(|member| member.id == from.id);
        let Some(word) = Word::decode(word).filter(|_| is_member && peer.phase == Phase::Serving) else { return };
        let now = executor::now();
        match word {
            Word::Ask(name) => {
                let granted = peer.can_spare(from.id, now);
                if granted {
                    peer.away.granted.retain(|_, until| now < *until);
                    peer.away.granted.insert(from.id, now + LEAVE_LASTS);
                }
                let total = if granted { &self.metrics.leave_granted_total } else { &self.metrics.leave_refused_total };
                add(total, 1);
                tracing::debug!(region = peer.meta.region.id, peer = %PeerId(from.id), granted, "leave to be away");
                let (to, letter) = peer.word(from, Word::Answer { name, granted });
                self.outlet.send_raft(to, letter);
            }
            Word::Answer { name, granted } => {
                if let Some((_, sender)) = peer.away.asked.take_if(|(asked, _)| *asked == name) {
                    // Whoever asked may have given up.
                    let _ = sender.send(granted);
                }
            }
            Word::Back => drop(peer.away.granted.remove(&from.id)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_come_out_as_they_went_in() {
        let answers = [true, false].map(|granted| Word::Answer { name: 7, granted });
        for word in [Word::Ask(u64::MAX), Word::Back].into_iter().chain(answers) {
            assert_eq!(Word::decode(&word.encode()), Some(word));
        }
        for strange in [&b""[..], b"a", b"z12345678", b"a123456789"] {
            assert_eq!(Word::decode(strange), None);
        }
    }
}
