//! Leadership: lease renewal, leader transfer, and the reaction to a stalled disk.

use super::{Node, PROBE, QUESTION};
use crate::raft::lease::Right;
use crate::raft::stall::Action;
use base::{Instant, PeerId};
use bytes::Bytes;
use raftstore::Input;

impl Node {
    /// Returns the term if this member is the leader, has applied all earlier terms, and is not giving up leadership.
    //RENAME leads leader_term
    pub fn leads(&self) -> Option<u64> {
        let stays = self.handing_over.is_none() && !self.begin_anew && !self.leaving;
        let is_leader = self.peer.is_leader_up_to_date() && stays;
        is_leader.then(|| self.peer.term())
    }

    /// Returns whether, and until when, this member may serve as leader.
    //RENAME right lease_state
    pub fn right(&self) -> Right {
        match (self.leads(), self.lease.until()) {
            (None, _) => Right::Never,
            (Some(_), _) if self.is_sole_voter() || self.config.faults.lease_unchecked => Right::Always,
            (Some(_), None) => Right::Never,
            (Some(_), Some(until)) => Right::Until(until),
        }
    }

    /// Returns whether Raft ticks are withheld because of this member's disk.
    //RENAME holds_raft_clock suspends_ticks
    pub(super) fn holds_raft_clock(&self) -> bool {
        if self.config.faults.leads_with_stalled_disk {
            return false;
        }
        if self.peer.is_leader() {
            // The leader steps down only after its pending writes. Stopping heartbeats lets the others elect sooner.
            return self.begin_anew;
        }
        // A member that cannot write its vote does not campaign.
        self.stall.is_stalled() || self.leader().is_none() && self.stall.delays_election()
    }

    //RENAME hand_over_if_stalled transfer_if_stalled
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

    /// Returns whether a write has been pending for too long.
    pub fn is_stalled(&self) -> bool {
        self.stall.is_stalled()
    }

    /// Returns the number of leader transfers caused by a stalled disk.
    pub fn stall_transfers(&self) -> u64 {
        self.stall_transfers
    }

    //RENAME ask renew_lease
    pub(super) fn ask(&mut self, now: Instant) {
        self.questions += 1;
        self.lease.asked(self.questions, now);
        self.peer.handle(Input::ReadIndex { id: QUESTION | self.questions });
    }

    /// Campaigns without waiting for the election timeout. Used by a sole voter.
    pub fn campaign(&mut self) {
        self.peer.handle(Input::Campaign);
    }

    /// Transfers leadership to `to`, or else to the most up-to-date voter, and stops serving. Returns false if this
    /// member is not the leader or there is no such voter.
    //RENAME transfer transfer_leader
    pub fn transfer(&mut self, now: Instant, to: Option<u64>) -> bool {
        self.leads().is_some() && self.begin_transfer(now, to)
    }

    /// Returns the other voters with their matched indexes.
    fn voting_followers(&self) -> Vec<(PeerId, u64)> {
        let mut others = self.peer.followers();
        others.retain(|(member, _)| self.roster.voters().any(|voter| voter == member.0));
        others
    }

    //RENAME begin_transfer start_transfer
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

    /// Steps down without a transferee. Pending proposals get no response.
    //RENAME step_back step_down
    pub fn step_back(&mut self) {
        self.begin_anew |= self.peer.is_leader();
    }
}
