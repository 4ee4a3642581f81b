//! Proposals of a leader that has lost its leadership or whose log is stalled.
//!
//! Clients take a region error to mean that nothing was written, and retry. A proposal therefore fails with one only
//! once the log has decided against it. Until then:
//!
//! - A [`Retry::Safe`] request fails with [`RegionError::Undetermined`] after an election timeout, or at once in a
//!   stall, so that its client can try the next leader.
//! - A [`Retry::Unsafe`] request waits for the outcome, and is undetermined only shortly before its deadline.
//!
//! A stalled shard cannot append or apply, so it infers the outcome from the messages of the next leader, the
//! successor. The successor's first append shows which entries of the old term it has. Its response to a ReadIndex
//! request, which needs no disk, shows which entries are committed.

use base::{Instant, PeerId};
use raftstore::eraftpb::{Entry, Message, MessageType};

use crate::context::ShardContext;
use crate::peer::proposal::{Retry, Waiter, WriteResponse};
use crate::peer::state::Proposals;
use crate::peer::state::{PeerState, Phase};
use crate::types::{InjectedBug, RegionError};

/// The log of a later leader, as inferred from its messages.
#[derive(Debug, Default)]
struct SuccessorLog {
    /// The term in which this peer was the leader.
    own_term: u64,
    /// The term of the leader that the other fields describe.
    term: u64,
    /// The highest index at which the successor's log has an entry of `own_term`.
    last_own: u64,
    /// The lowest index at which the successor's log has an entry of a later term.
    first_later: Option<u64>,
    /// The successor's commit index.
    commit: u64,
    /// The `term`, `last_own` and `first_later` of the previous successor that sent an append.
    previous: Option<(u64, u64, u64)>,
}

impl SuccessorLog {
    fn new(own_term: u64) -> SuccessorLog {
        SuccessorLog { own_term, term: own_term, ..SuccessorLog::default() }
    }

    /// Learns from `message`. Returns false unless it is from the latest known successor.
    fn observe(&mut self, message: &Message) -> bool {
        let commit = match message.msg_type() {
            MessageType::MsgAppend | MessageType::MsgHeartbeat => message.commit,
            MessageType::MsgReadIndexResp => message.index,
            _ => return false,
        };
        if message.term <= self.own_term || message.term < self.term {
            return false;
        }
        if message.term > self.term {
            // This leader may have replaced its predecessor's entries.
            let previous = self.first_later.map(|first| (self.term, self.last_own, first)).or(self.previous);
            *self = SuccessorLog { term: message.term, previous, ..SuccessorLog::new(self.own_term) };
        }
        self.commit = self.commit.max(commit);
        if message.msg_type() == MessageType::MsgAppend {
            let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
            for (index, term) in std::iter::once((message.index, message.log_term)).chain(entries) {
                if term == self.own_term {
                    self.last_own = self.last_own.max(index);
                } else if term > self.own_term {
                    self.record_later(index);
                }
                // By log matching, this log equals the previous successor's up to any entry of that one's term.
                if let Some((_, last_own, first_later)) = self.previous.filter(|(previous, ..)| *previous == term) {
                    self.last_own = self.last_own.max(last_own);
                    self.record_later(first_later);
                }
            }
        }
        true
    }

    fn record_later(&mut self, index: u64) {
        self.first_later = Some(self.first_later.map_or(index, |first| first.min(index)));
    }

    /// Returns, by log matching, whether this peer's entry at `index` is committed (true) or never will be (false).
    fn decision(&self, index: u64) -> Option<bool> {
        if index <= self.last_own.min(self.commit) {
            return Some(true);
        }
        self.first_later.is_some_and(|first| first <= index.min(self.commit)).then_some(false)
    }
}

/// The proposals of a stalled leader that its successor can decide.
#[derive(Debug)]
pub(crate) struct StalledProposals {
    log: SuccessorLog,
    /// The proposals' ids, each with whether its entry is certain to pass the epoch and key range checks at apply.
    ids: Vec<(u64, bool)>,
}

impl PeerState {
    /// Starts watching the next leader's messages for the outcomes of this term's proposals.
    pub(crate) fn watch_successor(&mut self) {
        // A committed write is certain to succeed only if no earlier entry can change the region before it.
        let is_stable = self.can_serve() && !self.proposals.has_pending_admin() && !self.meta.region.is_in_flashback;
        let version = Some(self.meta.version());
        let own = self.proposals.waiting.iter().filter(|(_, waiter)| waiter.term == Some(self.role.term));
        let ids = own.map(|(id, waiter)| (*id, is_stable && waiter.replies.valid_at_version == version)).collect();
        self.proposals.stalled_proposals =
            Some(Box::new(StalledProposals { log: SuccessorLog::new(self.role.term), ids }));
    }

    /// Responds to the proposals that `message` decides. Returns a ReadIndex request if others remain undecided.
    pub(crate) fn learn_from(&mut self, message: &Message) -> Option<Message> {
        let stalled = self.proposals.stalled_proposals.as_mut()?;
        if !stalled.log.observe(message) {
            return None;
        }
        let (log, waiting, now) = (&stalled.log, &mut self.proposals.waiting, executor::now());
        stalled.ids.retain(|(id, applies)| {
            let Some(&Waiter { index, proposed, .. }) = waiting.get(id) else { return false };
            let result = match log.decision(index) {
                None => return true,
                Some(true) if *applies => {
                    Ok(WriteResponse { index, proposed, persisted: now, applied: now, ..WriteResponse::default() })
                }
                // The entry is committed but may fail at apply. Its request waits until this peer has applied it.
                Some(true) => return false,
                Some(false) => Err(RegionError::StaleCommand),
            };
            waiting.remove(id).expect("just seen").respond(result);
            false
        });
        // A new leader ignores ReadIndex requests until its first commit, so ask again after each append or heartbeat.
        let needs_read_index = !stalled.ids.is_empty() && message.msg_type() != MessageType::MsgReadIndexResp;
        needs_read_index.then(|| Message {
            msg_type: MessageType::MsgReadIndex as i32,
            from: self.meta.peer.id,
            to: message.from,
            // No read has the id 0, so Raft ignores the response when the shard runs again.
            entries: vec![Entry { data: raftstore::read_context(self.meta.peer.id, 0).into(), ..Entry::default() }],
            ..Message::default()
        })
    }

    /// Runs on each tick. Fails the requests that have waited too long since this peer lost its leadership.
    pub(crate) fn tick_undecided(&mut self, ctx: &ShardContext) {
        let Some(since) = self.proposals.deposed_at else { return };
        let now = executor::now();
        // An expired write fails as `Undetermined`, which does not make its client try another peer. If no leader is
        // known, this peer may be partitioned. Setting `is_isolated` gives the client's next request `NotLeader` at
        // once; otherwise the node would hold that request until an election ends.
        self.proposals.is_isolated |=
            self.role.leader.is_none() && self.proposals.waiting.values().any(|waiter| waiter.replies.has_expired(now));
        self.proposals.abandon_writes(now, now.since(since) > ctx.config.election_timeout());
        if self.proposals.waiting.is_empty() {
            self.proposals.deposed_at = None;
        }
    }

    /// Returns whether this peer is a leader that another voter could replace.
    pub(crate) fn can_resign(&self) -> bool {
        self.is_leader() && self.phase == Phase::Serving && !self.raft.is_sole_voter()
    }

    /// Gives up the leadership without a log write, and tells a follower that was live at `since` to campaign.
    pub(crate) fn resign(&mut self, ctx: &ShardContext, since: Instant) {
        if !ctx.config.is_injected(InjectedBug::TransferKeepsLease) {
            // The follower may win before the lease expires, so end the lease now.
            self.lease.start_transfer();
        }
        self.watch_successor();
        // Fail the reads and the requests that are safe to retry, so that their clients can try the next leader. Writes
        // that are unsafe to retry keep waiting, until `learn_from` decides them or their deadline passes.
        self.abandon_waiters();
        if let Some(transferee) = self.replicas(executor::now()).transferee_at(since) {
            self.send_timeout_now(ctx, transferee);
        }
    }

    /// Tells `transferee` to campaign at once. It loses the election if it lacks entries that a quorum has.
    fn send_timeout_now(&self, ctx: &ShardContext, transferee: PeerId) {
        let message = Message {
            msg_type: MessageType::MsgTimeoutNow as i32,
            from: self.meta.peer.id,
            to: transferee.0,
            term: self.role.term,
            ..Message::default()
        };
        if let Some((to, envelope)) = self.envelope(&message) {
            ctx.transport.send_raft(to, envelope);
        }
    }
}

impl Proposals {
    /// Returns whether a write that is unsafe to retry is pending. The peer must not migrate before it is decided.
    pub(crate) fn has_undecided_writes(&self) -> bool {
        self.waiting.values().any(|waiter| waiter.replies.has_unsafe())
    }

    /// Stops waiting for the outcome of some requests, and fails them with [`RegionError::Undetermined`]. These are the
    /// `Retry::Unsafe` requests whose deadline has passed, and all `Retry::Safe` requests if `includes_retryable` is
    /// set. Their entries stay in the log and may still commit.
    pub(crate) fn abandon_writes(&mut self, now: Instant, includes_retryable: bool) {
        let due = |retry| match retry {
            Retry::Safe => includes_retryable,
            Retry::Unsafe { until } => now >= until,
        };
        for (id, waiter) in std::mem::take(&mut self.waiting) {
            if let Some(replies) = waiter.replies.abandon(due) {
                self.waiting.insert(id, Waiter { replies, ..waiter });
            }
        }
    }

    /// Fails the pending writes with `error`. An earlier entry has changed the region, so no replica applies them.
    pub(crate) fn refuse_writes(&mut self, error: &RegionError) {
        for (_, waiter) in self.waiting.extract_if(.., |_, waiter| !waiter.is_admin) {
            waiter.respond(Err(error.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an append of the leader of `term` whose entries follow `after`, an index and a term.
    fn append(term: u64, after: (u64, u64), entry_terms: &[u64]) -> Message {
        let entry = |(index, term): (u64, &u64)| Entry { index, term: *term, ..Entry::default() };
        let entries = (after.0 + 1..).zip(entry_terms).map(entry).collect();
        let msg_type = MessageType::MsgAppend as i32;
        Message { msg_type, term, index: after.0, log_term: after.1, entries, commit: 8, ..Message::default() }
    }

    fn read_index(term: u64, index: u64) -> Message {
        Message { msg_type: MessageType::MsgReadIndexResp as i32, term, index, ..Message::default() }
    }

    fn decisions(log: &SuccessorLog) -> [Option<bool>; 4] {
        [9, 10, 11, 12].map(|index| log.decision(index))
    }

    #[test]
    fn the_first_commit_of_the_successor_decides_all_proposals() {
        let mut log = SuccessorLog::new(5);
        assert!(log.observe(&append(6, (10, 5), &[6])));
        assert_eq!(decisions(&log), [None; 4], "another leader may yet replace these entries");
        assert!(log.observe(&read_index(6, 11)));
        assert_eq!(decisions(&log), [Some(true), Some(true), Some(false), Some(false)]);
    }

    #[test]
    fn the_log_of_one_leader_is_not_combined_with_the_commit_of_another() {
        let mut log = SuccessorLog::new(5);
        log.observe(&append(6, (10, 5), &[6]));
        log.observe(&read_index(7, 20));
        assert!(!log.observe(&append(6, (10, 5), &[6])));
        assert_eq!(decisions(&log), [None; 4]);
        log.observe(&append(7, (9, 5), &[7]));
        assert_eq!(decisions(&log), [Some(true), Some(false), Some(false), Some(false)]);
    }

    #[test]
    fn a_leader_that_kept_the_entries_of_its_predecessor_decides_all_proposals() {
        let after = |first: &[Message]| {
            let mut log = SuccessorLog::new(5);
            first.iter().chain(&[append(8, (11, 6), &[8]), read_index(8, 12)]).for_each(|next| _ = log.observe(next));
            decisions(&log)
        };
        let decided = [Some(true), Some(true), Some(false), Some(false)];
        assert_eq!(after(&[append(6, (10, 5), &[6])]), decided);
        assert_eq!(after(&[append(6, (10, 5), &[6]), read_index(7, 11)]), decided);
        let unknown = [None, None, Some(false), Some(false)];
        assert_eq!(after(&[]), unknown, "term 6 may start below 11");
        assert_eq!(after(&[append(7, (10, 5), &[7])]), unknown, "the entries of term 7 were replaced");
    }

    #[test]
    fn own_term_and_candidate_messages_decide_nothing() {
        let mut log = SuccessorLog::new(5);
        assert!(!log.observe(&read_index(5, 20)));
        let vote = Message { msg_type: MessageType::MsgRequestVote as i32, commit: 20, ..append(6, (10, 5), &[]) };
        assert!(!log.observe(&vote));
        assert_eq!(decisions(&log), [None; 4]);
    }
}
