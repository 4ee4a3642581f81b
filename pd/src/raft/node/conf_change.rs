//! Conf changes, and a member's stages from bootstrap to removal.
//!
//! Raft switches to the new configuration when a [`MemberChange`] is applied. A member that applies its own removal
//! stops serving and voting. The others may lose their commit index and request its vote; it rejects the request and
//! reports the commit index. It exits once another member confirms the removal from disk ([`Node::has_removed`]).

use super::{CHANGE, Node, Output};
use crate::raft::{ChangeError, MemberChange, MemberRole, Roster, Stage};
use base::PeerId;
use bytes::Bytes;
use raftstore::Input;
use raftstore::eraftpb::{ConfChangeV2, Message, MessageType};

/// Maximum number of entries that a learner may lag by when it is promoted.
//RENAME BEHIND_MAX PROMOTION_LAG_MAX
const BEHIND_MAX: u64 = 64;

impl Node {
    /// Returns whether this is the only member of the group.
    pub fn is_alone(&self) -> bool {
        self.roster.members().len() == 1 && self.is_sole_voter()
    }

    /// Returns whether this member is the only voter.
    pub fn is_sole_voter(&self) -> bool {
        self.roster.is_sole_voter(self.id)
    }

    /// Returns the membership at the applied index.
    //RENAME roster membership
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Returns a counter that increases with each membership change.
    //RENAME roster_version membership_version
    pub fn roster_version(&self) -> u64 {
        self.roster_version
    }

    /// Returns whether this member knows of its own removal.
    pub fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// Returns whether another member has confirmed the removal, so that this one must exit.
    //RENAME is_out is_removal_confirmed
    pub fn is_out(&self) -> bool {
        self.stage == Stage::Out
    }

    /// Returns the stage to report to other members. [`Stage::Ready`] is reported only once it is durable.
    pub fn stage(&self) -> Stage {
        if self.stage == Stage::Ready { self.durable_stage } else { self.stage }
    }

    /// Persists [`Stage::Ready`]. An initial member calls this when it has seen that no other member is active.
    pub fn make_ready(&mut self) {
        if self.stage == Stage::Asking {
            (self.stage, self.image_wanted) = (Stage::Ready, true);
        }
    }

    /// Makes a ready member active. An initial member calls this when all others are ready or one is active.
    //RENAME begin activate
    pub fn begin(&mut self) {
        if self.stage == Stage::Ready {
            (self.stage, self.image_wanted) = (Stage::Begun, true);
        }
    }

    //RENAME has_begun is_active
    pub(super) fn has_begun(&self) -> bool {
        matches!(self.stage, Stage::Begun | Stage::Out)
    }

    /// Returns whether the removal of `id` is durable on this member. See [`removed`](Self::removed).
    pub fn has_removed(&self, id: u64) -> bool {
        self.removed().contains(&id)
    }

    /// Returns the ids whose removal is durable on this member, or none if it was removed itself. Otherwise two removed
    /// members could confirm each other's removal and exit before the remaining members learn of either.
    pub fn removed(&self) -> &[u64] {
        if self.leaving { &[] } else { &self.removed }
    }

    /// Returns a removed member's rejection of a vote request. Its vote could elect a leader that has missed conf
    /// changes. The rejection carries the commit index, so a candidate that has the log applies the removal and
    /// campaigns again among the remaining members.
    //RENAME tells_instead_of_voting reject_vote_if_removed
    pub(super) fn tells_instead_of_voting(&self, request: &Message) -> Option<Message> {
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
        if self.leads().is_none() || !is_confirmed {
            return self.outputs.push(Output::NotChanged(number));
        }
        let id = CHANGE | number;
        let input = match change.to_conf_change() {
            Some(change) => Input::ProposeConfChange { id, change, context: Bytes::new() },
            None => Input::Propose { id, data: Bytes::new(), context: change.encode() },
        };
        self.peer.handle(input);
    }

    /// Returns a joining learner that has caught up and can be promoted.
    //RENAME ready_to_vote promotable_learner
    pub fn ready_to_vote(&self) -> Option<u64> {
        let joining = self.roster.members().iter().filter(|member| member.role == MemberRole::Joining);
        joining.map(|member| member.id).find(|id| self.has_caught_up(*id))
    }

    /// Returns whether `member` is responsive and has nearly all of this leader's log.
    pub fn has_caught_up(&self, member: u64) -> bool {
        let timeout = self.config.tick * self.config.raft.election_ticks;
        let is_responsive = self.heard(member).is_some_and(|at| self.now.since(at) < timeout);
        // A matched index of 0 means an empty disk, however short the log is.
        let has_most = |matched: u64| matched > 0 && matched + BEHIND_MAX >= self.peer.last_index();
        let is_caught_up = |(id, matched): &(PeerId, u64)| id.0 == member && has_most(*matched);
        is_responsive && self.leads().is_some() && self.peer.followers().iter().any(is_caught_up)
    }

    /// Records that another member has durably applied this member's removal.
    //RENAME was_removed confirm_removal
    pub fn was_removed(&mut self) {
        (self.leaving, self.stage, self.image_wanted) = (true, Stage::Out, true);
    }

    /// Applies a committed membership change. A change that has become invalid is rejected and not passed to Raft.
    //RENAME change_members apply_member_change
    pub(super) fn change_members(
        &mut self,
        change: &MemberChange,
        conf_change: Option<ConfChangeV2>,
    ) -> Result<(), ChangeError> {
        let mut next = self.roster.clone();
        next.apply(change)?;
        let (alone_before, voters_before) = (self.is_sole_voter(), self.roster.voters().count());
        self.leaving |= next.find(self.id).is_none();
        if let Some(change) = conf_change
            && !self.leaving
        {
            self.peer.handle(Input::ConfChanged { change, region: next.region() });
        }
        self.roster = next;
        self.roster_version += 1;
        if let MemberChange::Remove { id } = change {
            self.heard.remove(id);
        }
        // A removal is confirmed to the removed member only once it is in an image, because until then that member may
        // have to reject a vote. URLs must be in an image because a restart needs them before it learns the commit
        // index.
        self.image_wanted |= matches!(change, MemberChange::Remove { .. } | MemberChange::Describe { .. });
        if self.roster.voters().count() != voters_before {
            self.lease.members_changed();
            if alone_before && self.peer.is_leader() {
                self.lease.no_longer_alone(self.now);
                self.ask(self.now);
            }
        }
        Ok(())
    }
}
