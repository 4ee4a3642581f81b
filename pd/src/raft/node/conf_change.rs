//! Conf changes, and a member's stages from bootstrap to removal.
//!
//! Members change by entries ([`MemberChange`]). Raft counts the new members from when the entry is applied. Who reads of
//! its own removal serves no more, and votes no more; but the others may forget that it was committed, and want its vote then:
//! they get the answer that it is. It is out when one of them says so that has it on its disk ([`Node::has_removed`]).

use super::{CHANGE, Node, Output};
use crate::raft::{ChangeError, MemberChange, MemberRole, Roster, Stage};
use base::PeerId;
use bytes::Bytes;
use raftstore::Input;
use raftstore::eraftpb::{ConfChangeV2, Message, MessageType};

/// Entries by which a learner may be behind when it is made a voter.
const BEHIND_MAX: u64 = 64;

impl Node {
    /// Whether the member is the whole group.
    pub fn is_alone(&self) -> bool {
        self.roster.members().len() == 1 && self.is_sole_voter()
    }

    /// Whether this member is the only one that votes.
    pub fn is_sole_voter(&self) -> bool {
        self.roster.is_sole_voter(self.id)
    }

    /// The members as of the applied index.
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Rises with each change of the roster.
    pub fn roster_version(&self) -> u64 {
        self.roster_version
    }

    /// Whether this member was removed, as far as it knows by itself.
    pub fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// Whether this member was removed, and has nothing left to do but to end.
    pub fn is_out(&self) -> bool {
        self.stage == Stage::Out
    }

    /// How far this member has come, as it may be told to others.
    pub fn stage(&self) -> Stage {
        if self.stage == Stage::Ready { self.durable_stage } else { self.stage }
    }

    /// None of the others has begun: this first member gets a folder that says so.
    pub fn make_ready(&mut self) {
        if self.stage == Stage::Asking {
            (self.stage, self.image_wanted) = (Stage::Ready, true);
        }
    }

    /// All of the others are ready, or some of them have begun: this first member takes part from here on.
    pub fn begin(&mut self) {
        if self.stage == Stage::Ready {
            (self.stage, self.image_wanted) = (Stage::Begun, true);
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        matches!(self.stage, Stage::Begun | Stage::Out)
    }

    /// Whether `id` was removed, and this member will not forget it. See [`removed`](Self::removed).
    pub fn has_removed(&self, id: u64) -> bool {
        self.removed().contains(&id)
    }

    /// Who was removed, as far as this member will not forget it; nobody if it was removed itself. Two that were removed would
    /// tell each other, both end, and leave those behind who know of neither.
    pub fn removed(&self) -> &[u64] {
        if self.leaving { &[] } else { &self.removed }
    }

    /// The answer of one that was removed to who wants its vote: no, and what is committed, its removal included. By a vote of
    /// its own it could make a leader that knows of fewer changes than were made since; but who has the log and hears that
    /// much stands again among the members that are left.
    pub(super) fn tells_instead_of_voting(&self, asked: &Message) -> Option<Message> {
        let (kind, term) = match asked.msg_type() {
            MessageType::MsgRequestVote => (MessageType::MsgRequestVoteResponse, asked.term),
            // It asks for the term after its own.
            MessageType::MsgRequestPreVote => (MessageType::MsgRequestPreVoteResponse, asked.term.saturating_sub(1)),
            _ => return None,
        };
        let committed = self.peer.position(self.peer.committed()).filter(|_| self.leaving)?;
        Some(Message {
            msg_type: kind as i32,
            from: self.id,
            to: asked.from,
            term,
            reject: true,
            commit: committed.index,
            commit_term: committed.term,
            ..Message::default()
        })
    }

    /// Changes the members. Answered by [`Output::Changed`] or [`Output::NotChanged`], or by [`Node::leads`] being no
    /// longer what it was. The numbers are apart from those of [`Node::propose`].
    ///
    /// Only a leader whose lease the members as they are have confirmed begins a change: see [`Lease`].
    pub fn propose_change(&mut self, number: u64, change: &MemberChange) {
        let is_settled = self.is_sole_voter() || self.lease.is_confirmed();
        if self.leads().is_none() || !is_settled {
            return self.outputs.push(Output::NotChanged(number));
        }
        let id = CHANGE | number;
        let input = match change.to_conf_change() {
            Some(change) => Input::ProposeConfChange { id, change, context: Bytes::new() },
            None => Input::Propose { id, data: Bytes::new(), context: change.encode() },
        };
        self.peer.handle(input);
    }

    /// The learner that is to become a voter, if there is one and it has caught up.
    pub fn ready_to_vote(&self) -> Option<u64> {
        let joining = self.roster.members().iter().filter(|member| member.role == MemberRole::Joining);
        joining.map(|member| member.id).find(|id| self.has_caught_up(*id))
    }

    /// Whether a member has nearly all of the log of this leader, and answers.
    pub fn has_caught_up(&self, member: u64) -> bool {
        let patience = self.config.tick * self.config.raft.election_ticks;
        let is_heard = self.heard(member).is_some_and(|heard| self.now.since(heard) < patience);
        // Nothing that it has acknowledged is nothing on its disk, however short the log is.
        let has_most = |matched: u64| matched > 0 && matched + BEHIND_MAX >= self.peer.last_index();
        let of = |(id, matched): &(PeerId, u64)| id.0 == member && has_most(*matched);
        is_heard && self.leads().is_some() && self.peer.followers().iter().any(of)
    }

    /// Another member, which will not forget it, says that this one was removed.
    pub fn was_removed(&mut self) {
        (self.leaving, self.stage, self.image_wanted) = (true, Stage::Out, true);
    }

    /// Carries out a change of members that is committed. One that makes no sense any more is refused here, and raft is
    /// told nothing of it.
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
        // Who was removed is told so when this is on disk: until then its vote may be needed once more. And a start by the
        // folder alone needs the URLs before anybody says what is committed.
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
