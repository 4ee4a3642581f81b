//! One replica of a region: a raft-rs `RawNode` with proposal tracking, backpressure and message validation.
//!
//! ```text
//!            Input                                  Effect
//!   shard ──────────> handle ─> RawNode ─> Ready ───────────> shard
//!                                  │  reads
//!                                  v
//!                               LogView (terms, and an entry cache)
//! ```
//!
//! A peer is deterministic: the same inputs always produce the same effects. raft-rs draws election timeouts from a
//! thread-local RNG, so the peer overrides the timeout before each tick.

mod ready;
mod status;
mod timers;

pub use status::PeerLoad;

use crate::config::RaftConfig;
use crate::eraftpb::{ConfChangeV2, Entry, EntryType, HardState, Message, MessageType};
use crate::init::{InitError, PeerInit, conf_state};
use crate::io::{Effect, Input, RejectReason, Role, RoleKind};
use crate::log_view::LogView;
use crate::proposals::Proposals;
use crate::send_order::PendingPersists;
use crate::validate::{self, Bounds};
use base::hash;
use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;
use proto::metapb;
use raft::RawNode;
use std::collections::VecDeque;
use std::sync::Arc;

/// A voter that heard the lost leader later than the candidate ignores its first request, so the candidate sends one in
/// this many ticks in a row.
const PRE_VOTE_TICKS: u8 = 3;

/// One replica of a region.
///
/// Pass it any number of inputs, then call [`Peer::poll_effect`] until it returns `None`. Effects are batched, so a
/// turn that steps many messages of a region produces one `Persist`.
pub struct Peer {
    node: RawNode<LogView>,
    config: RaftConfig,
    region: Arc<metapb::Region>,
    peer: metapb::Peer,
    seed: u64,
    /// Remaining ticks of `PeerInit::no_vote_ticks`, during which a restarted peer ignores vote requests.
    no_vote_ticks: u32,
    /// Ticks by which a long round trip delays the timeouts.
    distance_ticks: u32,
    /// Ticks for which the current timeout has been delayed.
    delayed_ticks: u32,
    /// The peer is being removed: it votes and acknowledges appends, but never campaigns.
    is_retired: bool,
    /// The ticks left, including the current one, in which this peer requests pre-votes after giving up on its leader.
    pre_vote_ticks: u8,
    effects: VecDeque<Effect>,
    role: Role,
    proposals: Proposals,
    pending_persists: PendingPersists,
    /// The hard state of the last `Persist`, or the recovered one.
    hard_state: HardState,
    /// The last index and size of each unfinished `Apply`.
    applying: VecDeque<(u64, usize)>,
    applying_bytes: usize,
    /// The last index emitted in an `Apply`.
    last_applying_index: u64,
    /// The number of ReadIndex requests received from other peers while leader.
    read_index_seq: u64,
    /// Whether another peer sent a ReadIndex request in this term.
    has_follower_reads: bool,
    /// The highest commit index sent to other peers.
    sent_commit: u64,
}

impl Peer {
    /// Creates a follower without a leader from recovered state. See [`Input::Campaign`].
    pub fn new(mut init: PeerInit, config: &RaftConfig) -> Result<Peer, InitError> {
        let recovered = init.hard_state;
        let view = init.check()?;
        let raft_config = config.to_raft(init.peer.id, init.applied.index);
        let mut node = RawNode::new(&raft_config, view, &crate::log_bridge::logger())
            .expect("the settings and the state are valid");
        node.raft.maybe_free_inflight_buffers();
        let role = Role { kind: RoleKind::Follower, term: node.raft.term, leader: None };
        Ok(Peer {
            node,
            config: config.clone(),
            region: Arc::new(init.region),
            peer: init.peer,
            seed: init.seed,
            no_vote_ticks: init.no_vote_ticks,
            distance_ticks: 0,
            delayed_ticks: 0,
            is_retired: false,
            pre_vote_ticks: 0,
            effects: VecDeque::new(),
            role,
            proposals: Proposals::default(),
            pending_persists: PendingPersists::default(),
            hard_state: recovered,
            applying: VecDeque::new(),
            applying_bytes: 0,
            last_applying_index: init.applied.index,
            read_index_seq: 0,
            has_follower_reads: false,
            sent_commit: 0,
        })
    }

    /// Handles one input.
    pub fn handle(&mut self, input: Input) {
        match input {
            Input::Tick => self.tick(),
            Input::Resume { silent_ticks } => self.resume(silent_ticks),
            Input::Step(message) => self.step(message),
            Input::Propose { id, data, context } => self.propose(id, Entry { data, context, ..Entry::default() }),
            Input::ProposeConfChange { id, change, context } => self.propose_conf_change(id, &change, context),
            Input::Campaign => self.campaign(),
            Input::Retire => self.is_retired = true,
            Input::StepDown => self.node.raft.become_follower(self.node.raft.term, raft::INVALID_ID),
            Input::Ping => self.node.ping(),
            Input::Persisted { number } => self.persisted(number),
            Input::Applied { index } => self.applied_to(index),
            Input::ConfChanged { change, region } => self.conf_changed(&change, region),
            Input::ReadIndex { id } => self.read_index(id),
            Input::TransferLeader { to } => self.node.transfer_leader(to.0),
            Input::Fetched { low, entries } => self.fetched(low, entries),
            Input::Compacted { index } => self.compacted(index),
            Input::KnownCommitted { index } => self.known_committed(index),
            Input::Unreachable { peer } => self.node.report_unreachable(peer.0),
        }
    }

    /// Returns the next effect of the inputs so far, or `None` if there are no more.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        if self.effects.is_empty() {
            self.collect_effects();
        }
        self.effects.pop_front()
    }

    /// Lets a leader apply the entries that its followers have committed without it. Returns whether there are any.
    /// Messages that depend on the local log still wait for [`Input::Persisted`].
    pub fn apply_unpersisted(&mut self) -> bool {
        let (persisted, committed, term) = (self.node.raft.raft_log.persisted, self.committed(), self.term());
        if self.is_leader() {
            // The leader's own vote for entries that are already committed decides nothing.
            self.node.raft.on_persist_entries(committed, term);
        }
        self.node.raft.raft_log.persisted > persisted
    }

    fn known_committed(&mut self, index: u64) {
        let log = &mut self.node.raft.raft_log;
        if index > log.committed && index <= log.last_index() {
            log.commit_to(index);
        }
    }

    fn tick(&mut self) {
        self.no_vote_ticks = self.no_vote_ticks.saturating_sub(1);
        self.pre_vote_ticks = self.pre_vote_ticks.saturating_sub(1);
        if !self.may_campaign() {
            return;
        }
        if self.is_retired && !self.is_leader() {
            // The peer still votes, but raft-rs ignores vote requests until `election_elapsed` reaches the election
            // timeout. Advance only that counter, because a Raft tick would also start an election.
            self.node.raft.election_elapsed = self.node.raft.election_elapsed.saturating_add(1);
            return;
        }
        let timeout = self.election_timeout();
        self.delay_timeout(if self.is_leader() { self.config.election_ticks as usize } else { timeout });
        self.node.raft.set_randomized_election_timeout(timeout);
        let had_leader = self.leader().is_some();
        self.node.tick();
        if self.node.raft.state != raft::StateRole::PreCandidate {
            self.pre_vote_ticks = 0;
        } else if had_leader {
            self.pre_vote_ticks = PRE_VOTE_TICKS;
        } else if self.pre_vote_ticks > 0 {
            self.campaign();
        }
    }

    /// Returns whether this peer goes first, although the sender of a pre-vote request has timed out with it. Followers
    /// that last heard their leader at different times can tie despite their ranks, and would split the vote.
    fn wins_tie(&self, request: &Message) -> bool {
        let raft = &self.node.raft;
        let own = (raft.term + 1, raft.raft_log.last_term(), raft.raft_log.last_index());
        self.pre_vote_ticks > 0
            && raft.state == raft::StateRole::PreCandidate
            && own == (request.term, request.log_term, request.index)
            && self.peer.id < request.from
    }

    /// Returns whether the sender of a pre-vote request cannot win without this follower, whose log is longer and which
    /// has also lost the leader. The follower then need not wait for its own timeout.
    fn must_replace_candidate(&self, request: &Message) -> bool {
        let raft = &self.node.raft;
        raft.state == raft::StateRole::Follower
            && ![raft::INVALID_ID, request.from].contains(&raft.leader_id)
            && raft.election_elapsed >= self.config.election_ticks as usize
            && request.term == raft.term + 1
            && !raft.raft_log.is_up_to_date(request.index, request.log_term)
            && raft.prs().conf().voters().ids().len() == 3
    }

    /// Returns the election timeout, in ticks.
    ///
    /// A peer that knows a leader derives the timeout from its rank among the other voters, which all peers compute
    /// alike. The voters campaign two ticks apart, which avoids split votes. Voters ignore vote requests for
    /// `election_ticks` after the leader's last message, so the first one campaigns just after that. A peer without a
    /// leader, such as a failed candidate, uses a pseudo-random timeout.
    fn election_timeout(&self) -> usize {
        let (low, high) = self.config.election_timeout_range();
        let raft = &self.node.raft;
        if raft.leader_id == raft::INVALID_ID {
            let draw = hash::fold(hash::fold(self.seed, self.peer.id), raft.term);
            return low + (draw % (high - low) as u64) as usize;
        }
        // Hash with the region id, or the same store would rank first in every region.
        let order = |id: u64| hash::fold(self.region.id, id);
        let is_before = |id: &u64| *id != raft.leader_id && order(*id) < order(self.peer.id);
        let rank = raft.prs().conf().voters().ids().iter().filter(is_before).count();
        (low + 1 + 2 * rank).min(high - 1)
    }

    /// Returns false for a sole voter with unpersisted entries, which must not elect itself until they are durable.
    fn may_campaign(&self) -> bool {
        let log = &self.node.raft.raft_log;
        self.is_leader() || !self.is_sole_voter() || log.persisted == log.last_index()
    }

    fn campaign(&mut self) {
        let must_wait = self.no_vote_ticks > 0 && !self.is_sole_voter();
        if !self.is_leader() && !must_wait && !self.is_retired && self.may_campaign() && self.node.raft.promotable() {
            self.node.campaign().expect("MsgHup is always accepted");
        }
    }

    fn step(&mut self, mut message: Message) {
        let bounds = Bounds { id: self.peer.id, last_index: self.node.raft.raft_log.last_index() };
        if let Err(error) = validate::check(&message, bounds) {
            let (region, peer, from) = (self.region.id, self.peer.id, message.from);
            return tracing::debug!(region, peer, from, %error, "dropped an invalid Raft message");
        }
        match message.msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
                if self.no_vote_ticks > 0 && !self.is_sole_voter() && !is_transfer(&message) =>
            {
                return;
            }
            MessageType::MsgRequestPreVote if self.wins_tie(&message) => return,
            MessageType::MsgRequestPreVote if self.must_replace_candidate(&message) => self.campaign(),
            // Follower reads count towards `reads_max`. The follower retries.
            MessageType::MsgReadIndex
                if self.is_leader() && self.node.raft.pending_read_count() >= self.config.reads_max =>
            {
                return;
            }
            MessageType::MsgReadIndex if self.is_leader() => self.make_read_context_unique(&mut message),
            MessageType::MsgAppend if self.applying_bytes > self.config.applying_bytes_max => {
                // The apply backlog is full, so drop the entries. The response still reports the matched index, and the
                // leader resends them after its next heartbeat.
                message.entries.clear();
            }
            _ => {}
        }
        // An error means an unknown sender or a local message type. Both are safe to ignore.
        let _ = self.node.step(message);
    }

    /// Appends a sequence number to the context of a follower's ReadIndex request. The follower reads only the prefix.
    ///
    /// A retried or duplicated request repeats its context, possibly after the original has completed. raft-rs would
    /// count late heartbeat responses to the original as a quorum for the repeat, and for all reads queued before the
    /// repeat. The leader would then renew its lease without a current quorum.
    fn make_read_context_unique(&mut self, message: &mut Message) {
        self.read_index_seq += 1;
        self.has_follower_reads = true;
        if let Some(entry) = message.entries.first_mut() {
            let mut context = BytesMut::from(&entry.data[..]);
            context.put_u64(self.read_index_seq);
            entry.data = context.freeze();
        }
    }

    fn propose(&mut self, id: u64, entry: Entry) {
        if let Err(reason) = self.check_propose() {
            return self.reject(id, reason);
        }
        let message = Message {
            msg_type: MessageType::MsgPropose as i32,
            from: self.peer.id,
            entries: vec![entry],
            ..Message::default()
        };
        match self.node.raft.step(message) {
            Ok(()) => {
                let raft = &self.node.raft;
                self.proposals.push(id, raft.raft_log.last_index(), raft.term);
            }
            Err(_) => self.reject(id, RejectReason::Busy),
        }
    }

    fn check_propose(&self) -> Result<(), RejectReason> {
        if !self.is_leader() {
            Err(RejectReason::NotLeader { leader: self.leader() })
        } else if self.node.raft.lead_transferee.is_some() {
            Err(RejectReason::Transferring)
        } else if self.proposals.len() >= self.config.proposals_max
            || self.applying_bytes > self.config.applying_bytes_max
        {
            Err(RejectReason::Busy)
        } else {
            Ok(())
        }
    }

    /// Checks the preconditions first, because raft-rs silently replaces a rejected conf change with an empty entry.
    fn propose_conf_change(&mut self, id: u64, change: &ConfChangeV2, context: Bytes) {
        let joint = !self.node.raft.prs().conf().to_conf_state().voters_outgoing.is_empty();
        if self.is_leader() && (self.node.raft.has_pending_conf() || joint != change.changes.is_empty()) {
            return self.reject(id, RejectReason::ConfChangeRefused);
        }
        let entry = Entry {
            entry_type: EntryType::EntryConfChangeV2 as i32,
            data: change.encode_to_vec().into(),
            context,
            ..Entry::default()
        };
        self.propose(id, entry);
    }

    fn persisted(&mut self, number: u64) {
        if let Some(number) = self.pending_persists.persisted(number) {
            self.node.on_persist_ready(number);
        }
    }

    fn applied_to(&mut self, index: u64) {
        assert!(
            index <= self.last_applying_index,
            "applied up to {index}, but the last Apply ended at {}",
            self.last_applying_index
        );
        if index <= self.applied() {
            return;
        }
        while let Some(&(last, bytes)) = self.applying.front()
            && last <= index
        {
            self.applying.pop_front();
            self.applying_bytes -= bytes;
        }
        self.node.advance_apply_to(index);
        // A follower's entry is a slice of the frame in which it came, and would keep all of that.
        let has_followers = self.is_leader() && self.node.raft.prs().iter().len() > 1;
        self.evict_entry_cache(if has_followers { self.config.cache_bytes } else { 0 });
    }

    fn conf_changed(&mut self, change: &ConfChangeV2, region: metapb::Region) {
        let conf = self.node.apply_conf_change(change).expect("the application checked the change against the region");
        assert!(
            raft_proto::conf_state_eq(&conf, &conf_state(&region)),
            "Raft configuration {conf:?} differs from the peers of region {}: {:?}",
            region.id,
            region.peers
        );
        self.region = Arc::new(region);
    }

    fn read_index(&mut self, id: u64) {
        let raft = &self.node.raft;
        if raft.leader_id == 0 {
            self.reject(id, RejectReason::NotLeader { leader: None });
        } else if self.is_leader() && !raft.commit_to_current_term() {
            self.reject(id, RejectReason::NotReady);
        } else if raft.pending_read_count() >= self.config.reads_max {
            self.reject(id, RejectReason::Busy);
        } else {
            self.node.read_index(read_context(self.peer.id, id));
        }
    }

    fn fetched(&mut self, low: u64, entries: Vec<Entry>) {
        for waiter in self.node.mut_store().on_fetched(low, entries) {
            self.node.on_entries_fetched(waiter);
        }
        self.node.mut_store().drop_fetched();
    }

    fn compacted(&mut self, index: u64) {
        assert!(index <= self.applied(), "compacting up to {index}, applied is {}", self.applied());
        self.node.mut_store().compact_to(index);
    }

    fn reject(&mut self, id: u64, reason: RejectReason) {
        self.effects.push_back(Effect::Rejected { id, reason });
    }
}

/// Returns the context of the ReadIndex request `id` of `peer`.
pub fn read_context(peer: u64, id: u64) -> Vec<u8> {
    [peer.to_be_bytes(), id.to_be_bytes()].concat()
}

/// Returns whether a vote request stems from a leader transfer. If so, the old leader has given up its lease.
pub fn is_transfer(message: &Message) -> bool {
    message.context == raft::CAMPAIGN_TRANSFER
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An idle shard moves between cores with its peers.
    #[test]
    fn peer_is_send() {
        fn assert_send<T: Send>() {}
        assert_send::<Peer>();
    }
}
