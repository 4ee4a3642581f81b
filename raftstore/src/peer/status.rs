//! Accessors for the state of a peer.

use super::Peer;
use crate::LogPosition;
use crate::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType, HardState};
use crate::init::conf_state;
use crate::io::{Effect, RejectReason};
use base::{PeerId, RegionId};
use prost::Message as _;
use proto::metapb;
use raft::{GetEntriesContext, ProgressState, StateRole};
use std::sync::Arc;

impl Peer {
    /// Returns the region as of the last [`Peer::set_region`] or [`Input::ConfChanged`](crate::Input::ConfChanged).
    pub fn region(&self) -> &metapb::Region {
        &self.region
    }

    /// Replaces the region after a split or a merge changed its range and epoch. Its peers must be the same.
    pub fn set_region(&mut self, region: metapb::Region) {
        assert!(
            raft_proto::conf_state_eq(&conf_state(&region), &conf_state(&self.region)),
            "only ConfChanged may change the peers"
        );
        self.region = Arc::new(region);
    }

    /// Replaces the peer's copy of the region by `region` if they are equal, to save memory.
    pub fn share_region(&mut self, region: &Arc<metapb::Region>) {
        if self.region == *region {
            self.region = Arc::clone(region);
        }
    }

    /// Returns the region's id.
    pub fn region_id(&self) -> RegionId {
        RegionId(self.region.id)
    }

    /// Returns this peer's metadata.
    pub fn peer(&self) -> &metapb::Peer {
        &self.peer
    }

    /// Returns this peer's id.
    pub fn id(&self) -> PeerId {
        PeerId(self.peer.id)
    }

    /// Returns whether this peer is the leader. The matching [`Effect::Role`] may not have been polled yet.
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Returns the leader of the current term, if known.
    pub fn leader(&self) -> Option<PeerId> {
        Some(PeerId(self.node.raft.leader_id)).filter(|id| id.0 != 0)
    }

    /// Returns the current term.
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// Returns whether a leader's log may have a conf change that it has not applied.
    pub fn has_pending_conf_change(&self) -> bool {
        self.node.raft.has_pending_conf()
    }

    /// Returns whether the log has a conf change that is not applied, and does more than add learners.
    pub fn may_change_voters(&self) -> bool {
        let voters = self.node.raft.prs().conf().voters();
        let adds_learner = |change: &ConfChangeSingle| {
            change.change_type == ConfChangeType::AddLearnerNode as i32 && !voters.contains(change.node_id)
        };
        let keeps_voters = |entry: &Entry| {
            let adds_learners = |all: ConfChangeV2| !all.changes.is_empty() && all.changes.iter().all(adds_learner);
            entry.entry_type == EntryType::EntryNormal as i32
                || ConfChangeV2::decode(&entry.data[..]).is_ok_and(adds_learners)
        };
        let unapplied = self.node.raft.raft_log.entries(self.applied() + 1, None, GetEntriesContext::empty(false));
        !unapplied.is_ok_and(|entries| entries.iter().all(keeps_voters))
    }

    /// Returns whether this peer is the only voter.
    pub fn is_sole_voter(&self) -> bool {
        let conf = self.node.raft.prs().conf();
        self.node.raft.prs().is_singleton() && conf.voters().contains(self.peer.id)
    }

    /// Returns whether this peer is the leader and has applied an entry of its term, and thus all writes acknowledged
    /// in earlier terms. A sole voter may then read. Other leaders also need a lease or a ReadIndex.
    pub fn is_leader_up_to_date(&self) -> bool {
        self.is_leader() && self.node.raft.apply_to_current_term()
    }

    /// Returns the last log index, durable or not.
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Returns the term of the last log entry.
    pub fn last_term(&self) -> u64 {
        self.node.raft.raft_log.last_term()
    }

    /// Returns whether the log, including its truncated position, has this term at this index.
    pub fn match_term(&self, position: LogPosition) -> bool {
        self.node.raft.raft_log.match_term(position.index, position.term)
    }

    /// Returns the commit index.
    pub fn committed(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Returns the index of the last [`Input::Applied`](crate::Input::Applied).
    pub fn applied(&self) -> u64 {
        self.node.raft.raft_log.applied
    }

    /// Returns the index that precedes the log's first entry.
    pub fn truncated(&self) -> u64 {
        self.node.store().truncated()
    }

    /// Returns the position of `index`, or `None` if it is below the truncated index or beyond the last index.
    pub fn position(&self, index: u64) -> Option<LogPosition> {
        let log = &self.node.raft.raft_log;
        if !(self.truncated()..=log.last_index()).contains(&index) {
            return None;
        }
        let term = log.term(index).ok()?;
        Some(LogPosition { index, term })
    }

    /// Returns the hard state of the last [`Effect::Persist`] that had one, or else the recovered one.
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Returns every other peer with its matched index. Empty unless this peer is the leader.
    pub fn followers(&self) -> Vec<(PeerId, u64)> {
        if !self.is_leader() {
            return Vec::new();
        }
        let tracker = self.node.raft.prs().iter();
        let mut followers: Vec<_> = tracker
            .filter(|(id, _)| **id != self.peer.id)
            .map(|(id, progress)| (PeerId(*id), progress.matched))
            .collect();
        followers.sort_unstable();
        followers
    }

    /// Returns the matched index of `follower`, or `None` unless this peer is its leader.
    pub fn matched(&self, follower: PeerId) -> Option<u64> {
        let progress = self.node.raft.prs().get(follower.0).filter(|_| self.is_leader() && follower != self.id());
        progress.map(|progress| progress.matched)
    }

    /// Returns whether the next entry that this leader sends to `follower` is the one at `index`.
    pub fn sends_next(&self, follower: PeerId, index: u64) -> bool {
        self.node.raft.prs().get(follower.0).is_some_and(|progress| progress.next_idx == index)
    }

    /// Returns the peer with the longest log among those that pass [`Peer::can_transfer_to`].
    pub fn best_transferee(&self) -> Option<PeerId> {
        self.best_transferee_among(|_| true)
    }

    /// Returns whether this leader has applied every entry that a follower read may have observed.
    ///
    /// A quorum of followers can commit and apply an entry before the leader has persisted it. A leader read could then
    /// miss a write that a follower read has returned. Every follower read sends a ReadIndex first, so the check is
    /// skipped if none arrived in this term.
    pub fn has_caught_up_with_follower_reads(&self) -> bool {
        !self.has_follower_reads || self.applied() >= self.sent_commit
    }

    /// Like [`Peer::best_transferee`], but considers only peers that pass `filter`.
    pub fn best_transferee_among(&self, filter: impl Fn(PeerId) -> bool) -> Option<PeerId> {
        let followers = self.followers().into_iter().filter(|(id, _)| filter(*id) && self.can_transfer_to(*id));
        followers.max_by_key(|(id, matched)| (*matched, std::cmp::Reverse(*id))).map(|(id, _)| id)
    }

    /// Returns whether this peer is the leader, no transfer is in progress, and `to` is an active voter that keeps up.
    /// A transfer to any other peer would block writes until it times out.
    pub fn can_transfer_to(&self, to: PeerId) -> bool {
        self.can_transfer_if_active(to) && self.node.raft.prs().get(to.0).is_some_and(|progress| progress.recent_active)
    }

    /// Like [`can_transfer_to`](Self::can_transfer_to), for a caller that knows `to` to be active. Each quorum check makes
    /// Raft forget that until the peer's next response.
    pub fn can_transfer_if_active(&self, to: PeerId) -> bool {
        let tracker = self.node.raft.prs();
        // A peer that was reported unreachable stays in `Probe` until the next append. A merge source appends nothing
        // after PrepareMerge, so a peer that has the whole log also qualifies.
        let last = self.last_index();
        let keeps_up =
            |progress: &raft::Progress| progress.state == ProgressState::Replicate || progress.matched == last;
        self.is_leader()
            && to != self.id()
            && self.node.raft.lead_transferee.is_none()
            && tracker.conf().voters().contains(to.0)
            && tracker.get(to.0).is_some_and(keeps_up)
    }

    /// Returns the peer's memory usage, for metrics and limits.
    pub fn load(&self) -> PeerLoad {
        PeerLoad {
            cached_bytes: self.node.store().cached_bytes(),
            applying_bytes: self.applying_bytes,
            proposals: self.proposals.len(),
            persists: self.pending_persists.len(),
        }
    }

    /// Evicts applied entries until the entry cache holds at most `bytes`. Unapplied entries stay.
    pub fn evict_entry_cache(&mut self, bytes: usize) {
        let applied = self.applied();
        self.node.mut_store().evict(applied, bytes);
    }

    /// Shuts the peer down, and rejects every pending proposal with `Unknown`.
    pub fn close(mut self) -> impl Iterator<Item = Effect> {
        let reason = RejectReason::Unknown;
        self.proposals.drain().into_iter().map(move |id| Effect::Rejected { id, reason })
    }
}

/// The memory usage of a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerLoad {
    /// Bytes of cached entries.
    pub cached_bytes: usize,
    /// The part of `cached_bytes` that is in unfinished `Apply`s.
    pub applying_bytes: usize,
    /// Proposals not applied yet.
    pub proposals: usize,
    /// `Persist`s not durable yet.
    pub persists: usize,
}
