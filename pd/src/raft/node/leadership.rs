//! Leadership: lease renewal, leader transfer, and the reaction to a stalled disk.

use super::{Node, PROBE, QUESTION};
use crate::raft::lease::Right;
use crate::raft::stall::Action;
use base::{Instant, PeerId};
use bytes::Bytes;
use raftstore::Input;

impl Node {
    /// The term that this member leads, once its state holds all that was ever acknowledged.
    pub fn leads(&self) -> Option<u64> {
        let stays = self.handing_over.is_none() && !self.begin_anew && !self.leaving;
        let leads = self.peer.is_leader_up_to_date() && stays;
        leads.then(|| self.peer.term())
    }

    /// What the member may answer as a leader.
    pub fn right(&self) -> Right {
        match (self.leads(), self.lease.until()) {
            (None, _) => Right::Never,
            (Some(_), _) if self.is_sole_voter() || self.config.faults.lease_unchecked => Right::Always,
            (Some(_), None) => Right::Never,
            (Some(_), Some(until)) => Right::Until(until),
        }
    }

    /// Whether raft must not see time pass, because of this member's disk.
    pub(super) fn holds_raft_clock(&self) -> bool {
        if self.config.faults.leads_with_stalled_disk {
            return false;
        }
        if self.peer.is_leader() {
            // It steps back only when its writes are done. Without its heartbeats the others need not wait for that.
            return self.begin_anew;
        }
        // A member that cannot write its vote does not campaign.
        self.stall.is_stalled() || self.leader().is_none() && self.stall.delays_election()
    }

    pub(super) fn hand_over_if_stalled(&mut self, now: Instant) {
        if !self.stall.is_stalled() || self.config.faults.leads_with_stalled_disk {
            return;
        }
        let last = self.peer.last_index();
        let up_to_date = self.voting_followers().iter().filter(|(_, matched)| *matched == last).count();
        match self.stall.action(up_to_date > self.roster.voters().count() / 2) {
            Action::Wait => {}
            Action::Probe => {
                self.peer.handle(Input::Propose { id: PROBE, data: Bytes::new(), context: Bytes::new() });
                if self.peer.last_index() > last {
                    self.stall.probed();
                }
            }
            Action::HandOver => {
                self.stall_transfers += u64::from(self.begin_transfer(now, None));
            }
        }
    }

    /// Whether a write has been pending for too long.
    pub fn is_stalled(&self) -> bool {
        self.stall.is_stalled()
    }

    /// How often this member has given its leadership up because of its disk.
    pub fn stall_transfers(&self) -> u64 {
        self.stall_transfers
    }

    /// Asks the members whether this one still leads.
    pub(super) fn ask(&mut self, now: Instant) {
        self.questions += 1;
        self.lease.asked(self.questions, now);
        self.peer.handle(Input::ReadIndex { id: QUESTION | self.questions });
    }

    /// Try to lead now, without waiting for a time-out: for a member that votes alone.
    pub fn campaign(&mut self) {
        self.peer.handle(Input::Campaign);
    }

    /// Hands leadership to `to`, or to whoever has most of the log. From here on this member does not lead. False if there
    /// is nobody to hand it to, or nothing to hand over.
    pub fn transfer(&mut self, now: Instant, to: Option<u64>) -> bool {
        self.leads().is_some() && self.begin_transfer(now, to)
    }

    /// The other voters, each with the index up to which it has written this leader's log.
    fn voting_followers(&self) -> Vec<(PeerId, u64)> {
        let mut others = self.peer.followers();
        others.retain(|(member, _)| self.roster.voters().any(|voter| voter == member.0));
        others
    }

    fn begin_transfer(&mut self, now: Instant, to: Option<u64>) -> bool {
        let others = self.voting_followers();
        let best = others.iter().max_by_key(|(member, matched)| (*matched, self.heard(member.0)));
        let Some(to) = to.map(PeerId).or(best.map(|(member, _)| *member)) else { return false };
        if !others.iter().any(|(member, _)| *member == to) {
            return false;
        }
        self.lease.end();
        self.handing_over = Some(now + self.config.tick * 2 * self.config.raft.election_ticks);
        self.peer.handle(Input::TransferLeader { to });
        true
    }

    /// Steps back without a successor: what was proposed here will not be answered.
    pub fn step_back(&mut self) {
        self.begin_anew |= self.peer.is_leader();
    }
}
