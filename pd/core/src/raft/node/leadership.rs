//! Leadership: lease renewal, leader transfer, and the reaction to a stalled disk.

use super::{Node, PROBE_ID, RENEWAL_FLAG};
use crate::raft::lease::LeaseState;
use crate::raft::stall::Action;
use base::{Instant, PeerId};
use bytes::Bytes;
use raftstore::Input;
use std::time::Duration;

impl Node {
    /// Returns the term if this member is the leader, has applied all earlier terms, and is not giving up leadership.
    pub fn leader_term(&self) -> Option<u64> {
        let stays = self.transfer_deadline.is_none() && !self.needs_reset && !self.leaving;
        let is_leader = self.peer.is_leader_up_to_date() && stays;
        is_leader.then(|| self.peer.term())
    }

    /// Returns whether, and until when, this member may serve as leader.
    pub fn lease_state(&self) -> LeaseState {
        match (self.leader_term(), self.lease.until()) {
            (None, _) => LeaseState::Invalid,
            (Some(_), _) if self.is_sole_voter() || self.config.faults.lease_unchecked => LeaseState::Unlimited,
            (Some(_), None) => LeaseState::Invalid,
            (Some(_), Some(until)) => LeaseState::ValidUntil(until),
        }
    }

    /// Delays campaigns and quorum checks by twice the `round_trip` to the other members, which a retransmission takes.
    pub fn set_round_trip(&mut self, round_trip: Duration) {
        self.peer.set_distance_ticks((2 * round_trip).div_duration_f64(self.config.tick) as u32);
    }

    /// Returns whether to withhold ticks from Raft, so that this member neither sends heartbeats nor campaigns.
    pub(super) fn suspends_ticks(&self) -> bool {
        if self.config.faults.keeps_leadership_when_stalled {
            return false;
        }
        if self.peer.is_leader() {
            // A leader that has to step down (`needs_reset`) does so only after its pending writes, which a stalled
            // disk delays. Stopping its heartbeats lets the others elect a new leader sooner.
            return self.needs_reset;
        }
        // A member does not campaign while its disk is stalled, or while the votes of an election may still be waiting
        // for slow disks.
        self.stall.is_stalled() || self.leader().is_none() && self.stall.delays_election()
    }

    /// During a stalled write, tests the followers' disks with an empty entry, and transfers leadership if they are
    /// faster. The `stall` module gives the rule.
    pub(super) fn transfer_if_stalled(&mut self, now: Instant) {
        if !self.stall.is_stalled() || self.config.faults.keeps_leadership_when_stalled {
            return;
        }
        let last = self.peer.last_index();
        let up_to_date = self.voting_followers().iter().filter(|(_, matched)| *matched == last).count();
        match self.stall.action(up_to_date > self.membership.voters().count() / 2) {
            Action::Wait => {}
            Action::Probe => {
                self.peer.handle(Input::Propose { id: PROBE_ID, data: Bytes::new(), context: Bytes::new() });
                if self.peer.last_index() > last {
                    self.stall.probed();
                }
            }
            Action::TransferLeader => self.stall_transfers += u64::from(self.start_transfer(now, None)),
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

    pub(super) fn renew_lease(&mut self, now: Instant) {
        self.last_renewal += 1;
        self.lease.renewal_sent(self.last_renewal, now);
        self.peer.handle(Input::ReadIndex { id: RENEWAL_FLAG | self.last_renewal });
    }

    /// Campaigns without waiting for the election timeout. Used by a sole voter.
    pub fn campaign(&mut self) {
        self.peer.handle(Input::Campaign);
    }

    /// Transfers leadership to `to`, or else to the most up-to-date voter, and stops serving. Returns false if this
    /// member is not the leader or there is no such voter.
    pub fn transfer_leader(&mut self, now: Instant, to: Option<u64>) -> bool {
        self.leader_term().is_some() && self.start_transfer(now, to)
    }

    /// Returns the other voters with their matched indexes.
    pub(super) fn voting_followers(&self) -> Vec<(PeerId, u64)> {
        let mut others = self.peer.followers();
        others.retain(|(member, _)| self.membership.voters().any(|voter| voter == member.0));
        others
    }

    fn start_transfer(&mut self, now: Instant, to: Option<u64>) -> bool {
        let others = self.voting_followers();
        let priority = |member: u64| self.has_caught_up(member).then(|| self.state.leader_priority(member));
        let best =
            others.iter().max_by_key(|(member, matched)| (*matched, priority(member.0), self.last_contact(member.0)));
        let Some(to) = to.map(PeerId).or(best.map(|(member, _)| *member)) else { return false };
        if !others.iter().any(|(member, _)| *member == to) {
            return false;
        }
        self.lease.expire();
        self.transfer_deadline = Some(now + self.config.tick * 2 * self.config.raft.election_ticks);
        self.peer.handle(Input::TransferLeader { to });
        true
    }

    /// Steps down without a transferee. Pending proposals get no response.
    pub fn step_down(&mut self) {
        self.needs_reset |= self.peer.is_leader();
    }
}
