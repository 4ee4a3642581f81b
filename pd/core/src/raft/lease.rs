//! The leader lease: how long a leader may serve without contacting a quorum.
//!
//! On each tick the leader sends a renewal (a Raft ReadIndex). A member that acknowledges it grants no vote for one
//! election timeout (pre-vote and check-quorum), even after a restart. Once a quorum has acknowledged, no other leader
//! can be elected for that long after the renewal was *sent*, less an allowance for clock drift and tick granularity.
//!
//! A conf change adds or removes one voter, so every quorum after it includes a member that acknowledged the renewal,
//! and the lease stays safe. After a second change a quorum might include no such member, and could elect another
//! leader during the lease. The leader therefore starts the next change only after a quorum of the current voters has
//! acknowledged a renewal sent since the last change ([`Lease::is_confirmed`]).

use base::Instant;
use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of unacknowledged renewals. The oldest is dropped: the lease that it would grant has expired.
const PENDING_RENEWALS_MAX: usize = 64;

/// Whether a member may serve as leader without contacting the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// The member is not the leader, or has no confirmed lease.
    Invalid,
    /// The member may serve before this instant.
    ValidUntil(Instant),
    /// The member is the only voter and needs no lease.
    Unlimited,
}

impl LeaseState {
    /// Returns whether the member may serve at `now`.
    pub fn is_valid(self, now: Instant) -> bool {
        match self {
            LeaseState::Invalid => false,
            LeaseState::ValidUntil(until) => now < until,
            LeaseState::Unlimited => true,
        }
    }
}

/// A leader's lease.
#[derive(Debug)]
pub struct Lease {
    duration: Duration,
    until: Option<Instant>,
    /// The ids and send times of unacknowledged renewals, oldest first.
    pending: VecDeque<(u64, Instant)>,
    /// Whether a renewal sent after the last conf change was acknowledged.
    confirmed: bool,
}

impl Lease {
    /// Creates an invalid lease. Each acknowledged renewal makes it valid for `duration` from the send time.
    pub fn new(duration: Duration) -> Lease {
        Lease { duration, until: None, pending: VecDeque::new(), confirmed: false }
    }

    /// Returns the longest safe lease if no member votes within `election_ticks` of a message from its leader. One tick
    /// is subtracted because a voter's first tick may fire right after the message, and a tenth for clock drift.
    pub fn max_duration(tick: Duration, election_ticks: u32) -> Duration {
        tick * election_ticks.saturating_sub(1) * 9 / 10
    }

    /// Records that a renewal was sent. Ids must increase.
    pub fn renewal_sent(&mut self, renewal: u64, now: Instant) {
        if self.pending.len() == PENDING_RENEWALS_MAX {
            self.pending.pop_front();
        }
        self.pending.push_back((renewal, now));
    }

    /// Records that a quorum acknowledged a renewal, and discards the older ones.
    pub fn renewal_acked(&mut self, renewal: u64) {
        let mut sent = None;
        while let Some((number, at)) = self.pending.front().copied().filter(|(number, _)| *number <= renewal) {
            self.pending.pop_front();
            sent = (number == renewal).then_some(at);
        }
        if let Some(sent) = sent {
            self.until = self.until.max(Some(sent + self.duration));
            self.confirmed = true;
        }
    }

    /// Discards the pending renewals after a conf change: it is unknown which quorum would acknowledge them.
    pub fn members_changed(&mut self) {
        self.pending.clear();
        self.confirmed = false;
    }

    /// Grants a lease to a sole voter that gains a second voter at `now`. No election can succeed without this leader's
    /// vote until a third voter is added, and adding one requires a confirmed lease.
    pub fn second_voter_added(&mut self, now: Instant) {
        self.until = self.until.max(Some(now + self.duration));
    }

    /// Returns whether a renewal is in flight.
    pub fn is_renewing(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns whether a quorum has acknowledged a renewal sent since the last conf change.
    pub fn is_confirmed(&self) -> bool {
        self.confirmed
    }

    /// Expires the lease and discards the pending renewals, on step-down or before a leader transfer.
    pub fn expire(&mut self) {
        self.until = None;
        self.members_changed();
    }

    /// Returns when the lease expires, or `None` without a lease.
    pub fn until(&self) -> Option<Instant> {
        self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    fn at(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    #[test]
    fn lease_counts_from_the_send_time() {
        let mut lease = Lease::new(Lease::max_duration(TICK, 6));
        lease.renewal_sent(1, at(1_000));
        assert_eq!(lease.until(), None);
        lease.renewal_acked(1);
        assert_eq!(lease.until(), Some(at(1_450)));
        // A late acknowledgement of an older renewal does not change the lease.
        lease.renewal_sent(2, at(1_100));
        lease.renewal_sent(3, at(1_200));
        lease.renewal_acked(3);
        assert_eq!(lease.until(), Some(at(1_650)));
        lease.renewal_acked(2);
        assert_eq!(lease.until(), Some(at(1_650)));
    }

    #[test]
    fn renewals_sent_before_expiry_are_ignored() {
        let mut lease = Lease::new(Lease::max_duration(TICK, 6));
        lease.renewal_sent(1, at(1_000));
        lease.expire();
        lease.renewal_acked(1);
        assert_eq!(lease.until(), None);
    }

    #[test]
    fn lease_survives_a_conf_change_but_needs_reconfirming() {
        let mut lease = Lease::new(Lease::max_duration(TICK, 6));
        lease.renewal_sent(1, at(1_000));
        lease.renewal_acked(1);
        assert!(lease.is_confirmed());
        lease.renewal_sent(2, at(1_100));
        lease.members_changed();
        lease.renewal_acked(2);
        assert_eq!((lease.until(), lease.is_confirmed()), (Some(at(1_450)), false));
        lease.renewal_sent(3, at(1_200));
        lease.renewal_acked(3);
        assert_eq!((lease.until(), lease.is_confirmed()), (Some(at(1_650)), true));
    }

    #[test]
    fn pending_renewals_are_bounded() {
        let mut lease = Lease::new(TICK);
        (0..1_000).for_each(|renewal| lease.renewal_sent(renewal, at(renewal)));
        assert_eq!(lease.pending.len(), PENDING_RENEWALS_MAX);
        lease.renewal_acked(0);
        assert_eq!(lease.until(), None);
        lease.renewal_acked(999);
        assert_eq!(lease.until(), Some(at(1_099)));
    }
}
