//! Raft responses on behalf of uninitialized peers, which are in a region's configuration but not yet on this node.
//!
//! An uninitialized peer has no Raft group. The node rejects the leader's appends for it, so the leader sends a
//! snapshot, which creates the peer. These responses acknowledge no entry and confirm no read. While a split may still
//! create the peer, appends get no response: after a rejection, the leader would send nothing but a snapshot.
//!
//! The peer does vote, or a region could not survive the loss of a voter while another is uninitialized. A split or a
//! snapshot may later create the peer on any shard, so every shard logs the vote before the response is sent. The log
//! keeps the vote when the peer is created: see `logged_hard_state`.
//!
//! Such votes are expensive, and they stay in the logs of the other shards. Most uninitialized peers are created by a
//! split within milliseconds, so they vote only after their region has had no leader for an election timeout.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use base::{Instant, PeerId, RegionId, StoreId};
use executor::Class;
use futures_channel::oneshot;
use prost::Message as _;
use proto::raft_serverpb::RaftMessage;
use raftlog::{HardState, Record};
use raftstore::eraftpb::{Message, MessageType};

use crate::raft::LogWriter;
use crate::router::core::CoreHost;
use crate::router::message::Reply;
use crate::state::{Input, Shard, UninitializedVote};
use crate::types::{ReadyBatch, ShardFailure};

/// Maximum number of tracked regions. Uninitialized peers of further regions do not vote.
const REGIONS_MAX: usize = 100_000;
/// Election timeouts for which appends wait for a split. The overlapping region may be stale and never split.
const SPLIT_WAIT_TIMEOUTS: u32 = 20;

/// The regions that send messages to uninitialized peers on this node.
#[derive(Debug, Default)]
pub struct UninitializedPeers {
    regions: BTreeMap<RegionId, UninitializedPeer>,
}

#[derive(Clone, Copy, Debug)]
struct UninitializedPeer {
    /// When this node first learned of the region.
    first_seen: Instant,
    /// When this node last saw a leader's message for the region, or first learned of the region.
    leaderless_since: Instant,
    /// The last term in which the peer voted. Messages of earlier terms get no response.
    voted_term: u64,
}

impl UninitializedPeers {
    /// Returns the number of peers that are newer than `period`, or whose leader has sent a message within it.
    pub fn count_active(&self, period: Duration) -> usize {
        let now = executor::now();
        self.regions.values().filter(|peer| now.since(peer.leaderless_since) < period).count()
    }

    /// Returns the response to `request`, if an uninitialized peer may send one, and the vote that it grants. All
    /// shards must persist the vote before the response is sent. `timeout` is the election timeout. `awaits_split`
    /// returns whether a local region may still create the peer by a split; that peer then responds itself.
    pub fn respond(
        &mut self,
        request: &RaftMessage,
        store: StoreId,
        timeout: Duration,
        awaits_split: impl Fn() -> bool,
    ) -> Option<(RaftMessage, Option<UninitializedVote>)> {
        let (from, to) = (request.from_peer?, request.to_peer?);
        if to.store_id != store.0 || request.is_tombstone {
            return None;
        }
        let message = Message::decode(request.message.clone()).ok()?;
        let (region, now) = (RegionId(request.region_id), executor::now());
        let mut untracked = UninitializedPeer { first_seen: now, leaderless_since: now, voted_term: 0 };
        let is_tracked = self.regions.len() < REGIONS_MAX || self.regions.contains_key(&region);
        let state = if is_tracked { self.regions.entry(region).or_insert(untracked) } else { &mut untracked };
        if message.term < state.voted_term {
            return None;
        }
        let is_vote = matches!(message.msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        if is_vote && (now.since(state.leaderless_since) < timeout || awaits_split()) {
            return None;
        }
        let mut response = Message { from: to.id, to: from.id, term: message.term, ..Message::default() };
        let mut vote = None;
        let kind = match message.msg_type() {
            MessageType::MsgAppend => {
                state.leaderless_since = now;
                // Leaders of 0.1.0 send no range, and a region that a split creates has a bound.
                let has_range = !request.start_key.is_empty() || !request.end_key.is_empty();
                let may_wait = is_tracked && now.since(state.first_seen) < timeout * SPLIT_WAIT_TIMEOUTS;
                if has_range && may_wait && awaits_split() {
                    return None;
                }
                (response.index, response.reject) = (message.index, true);
                MessageType::MsgAppendResponse
            }
            MessageType::MsgHeartbeat => {
                state.leaderless_since = now;
                // Omit the context. Echoing it would confirm a ReadIndex, which only an initialized peer may do.
                MessageType::MsgHeartbeatResponse
            }
            MessageType::MsgRequestPreVote => MessageType::MsgRequestPreVoteResponse,
            MessageType::MsgRequestVote => {
                state.voted_term = message.term;
                vote = Some(UninitializedVote {
                    region,
                    peer: PeerId(to.id),
                    term: message.term,
                    candidate: PeerId(from.id),
                });
                MessageType::MsgRequestVoteResponse
            }
            _ => return None,
        };
        response.msg_type = kind as i32;
        let response = RaftMessage {
            region_id: request.region_id,
            from_peer: Some(to),
            to_peer: Some(from),
            message: response.encode_to_vec().into(),
            region_epoch: request.region_epoch,
            ..Default::default()
        };
        Some((response, vote))
    }

    /// Stops tracking `region`, whose peer has been created.
    pub fn forget(&mut self, region: RegionId) {
        self.regions.remove(&region);
    }
}

/// Persists `vote` on every shard of this core, and replies whether all of them accepted it.
pub fn record_vote(host: &CoreHost, vote: UninitializedVote, reply: Reply<bool>) {
    let shards: Vec<Rc<Shard>> = host.shards();
    executor::spawn_local(Class::Raft, async move {
        for shard in shards {
            let (sender, receiver) = oneshot::channel();
            shard.inbox.push(Input::RecordVote { vote, reply: sender });
            if receiver.await != Ok(true) {
                return reply.send(false);
            }
        }
        reply.send(true);
    });
}

/// Logs `vote`, so that the peer inherits it if it is created on this shard. Replies `true` once it is durable.
/// Replies `false` if the peer exists, was destroyed, or has voted for another candidate in that term.
pub(crate) fn step_vote(
    shard: &Shard,
    vote: &UninitializedVote,
    is_ingesting: bool,
    reply: oneshot::Sender<bool>,
    ready: &mut ReadyBatch,
    log: &LogWriter,
) -> Result<(), ShardFailure> {
    let UninitializedVote { region, peer, term, candidate } = *vote;
    let is_destroyed = shard.peers.tombstones().get(&region).is_some_and(|last| last.peer >= peer);

    let exists = is_ingesting || shard.peers.borrow().contains_key(&region);
    let logged = log.raft_log().peer(region).filter(|logged| logged.peer >= peer);
    let is_other = logged.is_some_and(|logged| logged.peer > peer || logged.is_corrupt);
    let before = logged.and_then(|logged| logged.hard_state).unwrap_or_default();
    let has_voted = before.term > term || (before.term == term && ![0, candidate.0].contains(&before.vote));
    if is_destroyed || exists || is_other || has_voted {
        let _ = reply.send(false);
        return Ok(());
    }
    let state = HardState { term, vote: candidate.0, commit: before.commit };
    if state != before {
        log.append(Record::HardState { region, peer, state })?;
    }
    ready.after_log().votes.push(reply);
    Ok(())
}

#[cfg(test)]
mod tests {
    use proto::metapb;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn request(kind: MessageType) -> RaftMessage {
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

    fn respond(
        peers: &mut UninitializedPeers,
        kind: MessageType,
        timeout: Duration,
    ) -> Option<(Message, Option<UninitializedVote>)> {
        let (response, vote) = peers.respond(&request(kind), StoreId(2), timeout, || false)?;
        assert_eq!(
            (response.from_peer.map(|peer| peer.id), response.to_peer.map(|peer| peer.id)),
            (Some(21), Some(11))
        );
        Some((Message::decode(response.message).expect("a message"), vote))
    }

    #[test]
    fn an_uninitialized_peer_rejects_appends_and_confirms_no_reads() {
        let mut peers = UninitializedPeers::default();
        let (append, _) = respond(&mut peers, MessageType::MsgAppend, TIMEOUT).expect("a response");
        assert!(append.reject);
        assert_eq!((append.msg_type(), append.index, append.reject_hint), (MessageType::MsgAppendResponse, 40, 0));
        let (heartbeat, _) = respond(&mut peers, MessageType::MsgHeartbeat, TIMEOUT).expect("a response");
        assert!(heartbeat.context.is_empty(), "the response must not confirm a read");
        assert_eq!(respond(&mut peers, MessageType::MsgTimeoutNow, TIMEOUT), None);
        let misrouted = peers.respond(&request(MessageType::MsgAppend), StoreId(3), TIMEOUT, || false);
        assert_eq!(misrouted, None, "the message is for another store");
    }

    #[test]
    fn appends_wait_for_a_pending_split_for_a_limited_time() {
        for (what, start_key, timeout, awaits_split, is_rejected) in [
            ("a pending split", "k", TIMEOUT, true, false),
            ("no overlapping region", "k", TIMEOUT, false, true),
            ("the wait is over", "k", Duration::ZERO, true, true),
            ("an unknown range", "", TIMEOUT, true, true),
        ] {
            let append = RaftMessage { start_key: start_key.into(), ..request(MessageType::MsgAppend) };
            let response = UninitializedPeers::default().respond(&append, StoreId(2), timeout, || awaits_split);
            assert_eq!(response.is_some(), is_rejected, "{what}");
        }
    }

    #[test]
    fn an_uninitialized_peer_votes_after_an_election_timeout_without_a_leader() {
        let mut peers = UninitializedPeers::default();
        for kind in [MessageType::MsgRequestPreVote, MessageType::MsgRequestVote] {
            assert_eq!(respond(&mut peers, kind, TIMEOUT), None);
        }
        let (pre, vote) = respond(&mut peers, MessageType::MsgRequestPreVote, Duration::ZERO).expect("a response");
        assert_eq!((pre.msg_type(), pre.reject, vote), (MessageType::MsgRequestPreVoteResponse, false, None));
        let (real, vote) = respond(&mut peers, MessageType::MsgRequestVote, Duration::ZERO).expect("a response");
        assert_eq!((real.msg_type(), real.reject, real.term), (MessageType::MsgRequestVoteResponse, false, 8));
        assert_eq!(
            vote,
            Some(UninitializedVote { region: RegionId(1), peer: PeerId(21), term: 8, candidate: PeerId(11) })
        );
        let soon = peers.respond(&request(MessageType::MsgRequestVote), StoreId(2), Duration::ZERO, || true);
        assert_eq!(soon, None, "a split will create the peer, which then votes itself");
    }
}
