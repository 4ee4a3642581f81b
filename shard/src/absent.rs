//! What a node says in the name of peers that it does not have yet.
//!
//! A peer that a region was just given has nothing on its store, and nobody makes it: "I have nothing" is the answer to its
//! leader's first messages, which makes the leader send a snapshot, and the snapshot makes the peer. It confirms no entry
//! and no read by that.
//!
//! It votes, though, or a region could not lose a voter while another one is still to come. A vote must outlast its voter's
//! beginning, and a split or a snapshot may make the peer on any shard of the node. So every shard writes the vote to its log
//! before the answer leaves, and a log never takes a promise back: see [`promised`](super::lifecycle::promised).
//!
//! That is dear, the votes stay in the logs where the peer never begins, and most such peers come within milliseconds, when their store applies the split that made them. So none votes
//! before its region has had no leader for an election timeout.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::{Instant, PeerId, RegionId, StoreId};
use executor::Class;
use futures_channel::oneshot;
use prost::Message as _;
use proto::raft_serverpb::RaftMessage;
use raftstore::eraftpb::{Message, MessageType};

use super::host::CoreHost;
use super::mail::Reply;
use super::shard::{Input, Shard};
use super::turn::{ShardFailure, Turn, log_failed};
use raftlog::{HardState, RaftLog, Record};

/// Regions without a peer here that are remembered; beyond, none votes.
const REGIONS_MAX: usize = 10_000;

/// A vote in the name of a peer that is not here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbsentVote {
    /// The region.
    pub region: RegionId,
    /// Who votes.
    pub peer: PeerId,
    /// In which term.
    pub term: u64,
    /// For whom.
    pub candidate: PeerId,
}

/// The regions that ask for peers which are not here.
#[derive(Debug, Default)]
pub struct AbsentPeers {
    asking: BTreeMap<RegionId, Asking>,
}

#[derive(Clone, Copy, Debug)]
struct Asking {
    /// Since when it has had no leader, as far as this node knows.
    leaderless_since: Instant,
    /// The last term in which its peer to come voted. Leaders of those before it hear from nobody here.
    voted: u64,
}

impl AbsentPeers {
    /// The answer in the name of the peer that `letter` is for, and the vote in it, which all shards must note before it leaves.
    /// `None` if the message asks for no answer, or for one that such a peer must not give. `timeout`: an election timeout.
    /// `comes_by_split`: whether a region that is here may yet bear the peer, which then votes itself.
    pub fn answer(
        &mut self,
        letter: &RaftMessage,
        store: StoreId,
        timeout: Duration,
        comes_by_split: impl FnOnce() -> bool,
    ) -> Option<(RaftMessage, Option<AbsentVote>)> {
        let (from, to) = (letter.from_peer?, letter.to_peer?);
        if to.store_id != store.0 || letter.is_tombstone {
            return None;
        }
        let asked = Message::decode(letter.message.clone()).ok()?;
        let (region, now) = (RegionId(letter.region_id), executor::now());
        let mut stranger = Asking { leaderless_since: now, voted: 0 };
        let has_room = self.asking.len() < REGIONS_MAX || self.asking.contains_key(&region);
        let known = if has_room { self.asking.entry(region).or_insert(stranger) } else { &mut stranger };
        if asked.term < known.voted {
            return None;
        }
        let is_vote = matches!(asked.msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        if is_vote && (now.since(known.leaderless_since) < timeout || comes_by_split()) {
            return None;
        }
        let mut answer = Message { from: to.id, to: from.id, term: asked.term, ..Message::default() };
        let mut vote = None;
        let kind = match asked.msg_type() {
            MessageType::MsgAppend => {
                known.leaderless_since = now;
                (answer.index, answer.reject) = (asked.index, true);
                MessageType::MsgAppendResponse
            }
            MessageType::MsgHeartbeat => {
                known.leaderless_since = now;
                // Without its context: that would confirm that the sender leads, which a peer may say that keeps its votes.
                MessageType::MsgHeartbeatResponse
            }
            MessageType::MsgRequestPreVote => MessageType::MsgRequestPreVoteResponse,
            MessageType::MsgRequestVote => {
                known.voted = asked.term;
                vote = Some(AbsentVote { region, peer: PeerId(to.id), term: asked.term, candidate: PeerId(from.id) });
                MessageType::MsgRequestVoteResponse
            }
            _ => return None,
        };
        answer.msg_type = kind as i32;
        let answer = RaftMessage {
            region_id: letter.region_id,
            from_peer: Some(to),
            to_peer: Some(from),
            message: answer.encode_to_vec().into(),
            region_epoch: letter.region_epoch,
            ..Default::default()
        };
        Some((answer, vote))
    }

    /// `region` has a peer here.
    pub fn forget(&mut self, region: RegionId) {
        self.asking.remove(&region);
    }
}

/// Has the shards of this core note `vote`, and tells whether all of them did.
pub fn note_vote(host: &CoreHost, vote: AbsentVote, reply: Reply<bool>) {
    let shards: Vec<Rc<Shard>> = host.shards();
    executor::spawn_local(Class::Raft, async move {
        for shard in shards {
            let (noted, answer) = oneshot::channel();
            shard.push(Input::NoteVote { vote, reply: noted });
            if answer.await != Ok(true) {
                return reply.send(false);
            }
        }
        reply.send(true);
    });
}

impl Shard {
    /// Notes `vote`: whichever peer of the region begins here has cast it. `reply` hears of that once it is durable, or that it
    /// cannot be: a peer is here or was, or its vote in that term went to somebody else.
    pub(crate) fn step_vote(
        &self,
        vote: &AbsentVote,
        reply: oneshot::Sender<bool>,
        turn: &mut Turn,
        log: &RaftLog,
    ) -> Result<(), ShardFailure> {
        let AbsentVote { region, peer, term, candidate } = *vote;
        let is_buried = self.tombstones.borrow().get(&region).is_some_and(|last| last.peer >= peer);
        let is_coming = turn.ingesting.as_ref().is_some_and(|coming| coming.region() == region);
        let is_here = is_coming || self.peers.borrow().contains_key(&region);
        let known = log.peer(region).filter(|known| known.peer >= peer);
        let is_other = known.is_some_and(|known| known.peer > peer || known.damaged);
        let before = known.and_then(|known| known.hard_state).unwrap_or_default();
        let has_voted = before.term > term || (before.term == term && ![0, candidate.0].contains(&before.vote));
        if is_buried || is_here || is_other || has_voted {
            // Whoever asked may have given up.
            let _ = reply.send(false);
            return Ok(());
        }
        let state = HardState { term, vote: candidate.0, commit: before.commit };
        if state != before {
            log.append(Record::HardState { region, peer, state }).map_err(log_failed)?;
        }
        turn.votes.push(reply);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proto::metapb;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn letter(kind: MessageType) -> RaftMessage {
        let message = Message {
            msg_type: kind as i32,
            from: 11,
            to: 21,
            term: 8,
            index: 40,
            log_term: 7,
            context: "read".into(),
            ..Message::default()
        };
        RaftMessage {
            region_id: 1,
            from_peer: Some(metapb::Peer { id: 11, store_id: 1, ..Default::default() }),
            to_peer: Some(metapb::Peer { id: 21, store_id: 2, ..Default::default() }),
            message: message.encode_to_vec().into(),
            ..Default::default()
        }
    }

    fn answer(peers: &mut AbsentPeers, kind: MessageType, timeout: Duration) -> Option<(Message, Option<AbsentVote>)> {
        let (letter, vote) = peers.answer(&letter(kind), StoreId(2), timeout, || false)?;
        assert_eq!((letter.from_peer.map(|peer| peer.id), letter.to_peer.map(|peer| peer.id)), (Some(21), Some(11)));
        Some((Message::decode(letter.message).expect("a message"), vote))
    }

    #[test]
    fn an_absent_peer_has_nothing_and_confirms_nothing() {
        let mut peers = AbsentPeers::default();
        let (append, _) = answer(&mut peers, MessageType::MsgAppend, TIMEOUT).expect("an answer");
        assert!(append.reject);
        assert_eq!((append.msg_type(), append.index, append.reject_hint), (MessageType::MsgAppendResponse, 40, 0));
        let (heartbeat, _) = answer(&mut peers, MessageType::MsgHeartbeat, TIMEOUT).expect("an answer");
        assert!(heartbeat.context.is_empty(), "it confirms no read");
        assert_eq!(answer(&mut peers, MessageType::MsgTimeoutNow, TIMEOUT), None);
        let strange = peers.answer(&letter(MessageType::MsgAppend), StoreId(3), TIMEOUT, || false);
        assert_eq!(strange, None, "another store's");
    }

    #[test]
    fn an_absent_peer_votes_once_its_region_has_long_had_no_leader() {
        let mut peers = AbsentPeers::default();
        for kind in [MessageType::MsgRequestPreVote, MessageType::MsgRequestVote] {
            assert_eq!(answer(&mut peers, kind, TIMEOUT), None);
        }
        let (pre, vote) = answer(&mut peers, MessageType::MsgRequestPreVote, Duration::ZERO).expect("an answer");
        assert_eq!((pre.msg_type(), pre.reject, vote), (MessageType::MsgRequestPreVoteResponse, false, None));
        let (real, vote) = answer(&mut peers, MessageType::MsgRequestVote, Duration::ZERO).expect("an answer");
        assert_eq!((real.msg_type(), real.reject, real.term), (MessageType::MsgRequestVoteResponse, false, 8));
        assert_eq!(vote, Some(AbsentVote { region: RegionId(1), peer: PeerId(21), term: 8, candidate: PeerId(11) }));
        let soon = peers.answer(&letter(MessageType::MsgRequestVote), StoreId(2), Duration::ZERO, || true);
        assert_eq!(soon, None, "the peer comes by a split, and votes itself");
    }
}
