//! Conf changes, and a member's stages from bootstrap to removal.
//!
//! Raft switches to the new configuration when a [`MemberChange`] is applied. A member that applies its own removal
//! stops serving and voting, but does not exit yet. A remaining member that restarts may no longer know that the
//! removal is committed, and then requests the removed member's vote. The removed member rejects the request and
//! reports the commit index. It exits once another member confirms that it has the removal on disk
//! ([`Node::has_removed`]).

use super::{CONF_CHANGE_FLAG, Node, Output};
use crate::raft::{ChangeError, MemberChange, MemberRole, Membership, Stage};
use base::PeerId;
use bytes::Bytes;
use raftstore::Input;
use raftstore::eraftpb::{ConfChangeV2, Message, MessageType};

/// Maximum number of entries that a learner may lag by when it is promoted.
const PROMOTION_LAG_MAX: u64 = 64;

impl Node {
    /// Returns whether this is the only member of the group.
    pub fn is_alone(&self) -> bool {
        self.membership.members().len() == 1 && self.is_sole_voter()
    }

    /// Returns whether this member is the only voter.
    pub fn is_sole_voter(&self) -> bool {
        self.membership.is_sole_voter(self.id)
    }

    /// Returns the membership at the applied index.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns a counter that increases with each membership change.
    pub fn membership_version(&self) -> u64 {
        self.membership_version
    }

    /// Returns whether this member knows of its own removal.
    pub fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// Returns whether another member has confirmed the removal, so that this one must exit.
    pub fn is_removal_confirmed(&self) -> bool {
        self.stage == Stage::Removed
    }

    /// Returns the stage to report to other members. [`Stage::Ready`] is reported only once it is durable.
    pub fn stage(&self) -> Stage {
        if self.stage == Stage::Ready { self.durable_stage } else { self.stage }
    }

    /// Persists [`Stage::Ready`]. An initial member calls this when it has seen that no other member is active.
    pub fn make_ready(&mut self) {
        if self.stage == Stage::Probing {
            (self.stage, self.image_wanted) = (Stage::Ready, true);
        }
    }

    /// Makes a ready member active. An initial member calls this when all others are ready or one is active.
    pub fn activate(&mut self) {
        if self.stage == Stage::Ready {
            (self.stage, self.image_wanted) = (Stage::Active, true);
        }
    }

    pub(super) fn is_active(&self) -> bool {
        matches!(self.stage, Stage::Active | Stage::Removed)
    }

    /// Returns whether the removal of `id` is durable on this member. See [`removed`](Self::removed).
    pub fn has_removed(&self, id: u64) -> bool {
        self.removed().contains(&id)
    }

    /// Returns the ids whose removal is durable on this member. A member that was removed itself returns none:
    /// otherwise two removed members could confirm each other's removal and exit before the remaining members learn of
    /// either.
    pub fn removed(&self) -> &[u64] {
        if self.leaving { &[] } else { &self.removed }
    }

    /// Returns the rejection of a vote request if this member was removed, because its vote could elect a leader that
    /// has missed conf changes. The rejection carries the commit index, so a candidate whose log holds the removal
    /// applies it and campaigns again among the remaining members.
    pub(super) fn reject_vote_if_removed(&self, request: &Message) -> Option<Message> {
        let (kind, term) = match request.msg_type() {
            MessageType::MsgRequestVote => (MessageType::MsgRequestVoteResponse, request.term),
            // A pre-vote request carries the sender's term plus one.
            MessageType::MsgRequestPreVote => (MessageType::MsgRequestPreVoteResponse, request.term.saturating_sub(1)),
            _ => return None,
        };
        let committed = self.peer.position(self.peer.committed()).filter(|_| self.leaving)?;
        Some(Message {
            msg_type: kind as i32,
            from: self.id,
            to: request.from,
            term,
            reject: true,
            commit: committed.index,
            commit_term: committed.term,
            ..Message::default()
        })
    }

    /// Proposes a membership change. It completes with [`Output::ConfChanged`] or [`Output::ConfChangeDropped`], or
    /// when [`Node::leader_term`] changes. `number` is independent of the numbers passed to [`Node::propose`].
    ///
    /// The change is dropped unless the current members have confirmed the lease; see [`crate::raft::Lease`].
    pub fn propose_change(&mut self, number: u64, change: &MemberChange) {
        let is_confirmed = self.is_sole_voter() || self.lease.is_confirmed();
        if self.leader_term().is_none() || !is_confirmed {
            return self.outputs.push(Output::ConfChangeDropped(number));
        }
        let id = CONF_CHANGE_FLAG | number;
        let input = match change.to_conf_change() {
            Some(change) => Input::ProposeConfChange { id, change, context: Bytes::new() },
            None => Input::Propose { id, data: Bytes::new(), context: change.encode() },
        };
        self.peer.handle(input);
    }

    /// Returns a joining learner that has caught up and can be promoted.
    pub fn promotable_learner(&self) -> Option<u64> {
        let joining = self.membership.members().iter().filter(|member| member.role == MemberRole::Joining);
        joining.map(|member| member.id).find(|id| self.has_caught_up(*id))
    }

    /// Returns whether `member` is responsive and has nearly all of this leader's log.
    pub fn has_caught_up(&self, member: u64) -> bool {
        let timeout = self.config.tick * self.config.raft.election_ticks;
        let is_responsive = self.last_contact(member).is_some_and(|at| self.now.since(at) < timeout);
        // A matched index of 0 means an empty disk, however short the log is.
        let has_most = |matched: u64| matched > 0 && matched + PROMOTION_LAG_MAX >= self.peer.last_index();
        let is_caught_up = |(id, matched): &(PeerId, u64)| id.0 == member && has_most(*matched);
        is_responsive && self.leader_term().is_some() && self.peer.followers().iter().any(is_caught_up)
    }

    /// Records that another member has durably applied this member's removal.
    pub fn confirm_removal(&mut self) {
        (self.leaving, self.stage, self.image_wanted) = (true, Stage::Removed, true);
    }

    /// Applies a committed membership change. A change that has become invalid is rejected and not passed to Raft.
    pub(super) fn apply_member_change(
        &mut self,
        change: &MemberChange,
        conf_change: Option<ConfChangeV2>,
    ) -> Result<(), ChangeError> {
        let mut next = self.membership.clone();
        next.apply(change)?;
        let (was_sole_voter, voters_before) = (self.is_sole_voter(), self.membership.voters().count());
        self.leaving |= next.find(self.id).is_none();
        if let Some(change) = conf_change
            && !self.leaving
        {
            self.peer.handle(Input::ConfChanged { change, region: next.region() });
        }
        self.membership = next;
        self.membership_version += 1;
        if let MemberChange::Remove { id } = change {
            self.last_contact.remove(id);
        }
        // Write an image after a removal: the removed member may exit only when a restart cannot make this member
        // forget the removal. Write one after an update too: a restarted member needs the URLs to reach the others, and
        // thus before it learns the commit index.
        self.image_wanted |= matches!(change, MemberChange::Remove { .. } | MemberChange::Update { .. });
        if self.membership.voters().count() != voters_before {
            self.lease.members_changed();
            if was_sole_voter && self.peer.is_leader() {
                self.lease.second_voter_added(self.now);
                self.renew_lease(self.now);
            }
        }
        Ok(())
    }
}
