//! The checks of a region. One without a quorum has no leader to report that, so its state follows from its last known
//! peers and from the stores that are alive.

use std::collections::BTreeSet;

use proto::metapb::{Peer, PeerRole};
use proto::pdpb::PeerStats;

use super::{Finding, counted};

/// Regions that a message names.
const NAMED_MAX: usize = 10;
/// The roles that vote in the incoming and in the outgoing configuration. The two differ only in a joint configuration.
const INCOMING: [PeerRole; 2] = [PeerRole::Voter, PeerRole::IncomingVoter];
const OUTGOING: [PeerRole; 2] = [PeerRole::Voter, PeerRole::DemotingVoter];

/// What can be wrong with a region, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RegionFault {
    /// Its reachable voters form no quorum.
    Unavailable,
    /// No store that is alive is known to lead it.
    Leaderless,
    /// A flashback has begun and not finished, so it serves no writes and no current reads.
    InFlashback,
    /// It has fewer reachable, caught-up voters or peers than it should.
    UnderReplicated,
}

/// A region as of its last heartbeat.
#[derive(Debug)]
pub struct RegionFacts<'a> {
    /// All peers.
    pub peers: &'a [Peer],
    /// The leader, if it is known.
    pub leader: Option<Peer>,
    /// The peers that do not respond to the leader.
    pub down_peers: &'a [PeerStats],
    /// The peers that wait for a snapshot.
    pub pending_peers: &'a [Peer],
    /// The stores whose replicas differ and are kept. No snapshot lets such a peer catch up.
    pub kept_stores: &'a [u64],
    /// Whether it is in a flashback.
    pub is_in_flashback: bool,
    /// The numbers of voters and of peers that the region should have.
    pub wanted: (usize, usize),
}

impl RegionFacts<'_> {
    /// Returns the worst fault, given the stores that are `alive`.
    pub fn worst_fault(&self, alive: &BTreeSet<u64>) -> Option<RegionFault> {
        RegionFault::ALL.into_iter().find(|fault| self.has(*fault, alive))
    }

    pub(crate) fn has(&self, fault: RegionFault, alive: &BTreeSet<u64>) -> bool {
        let is_reachable = |peer: &&Peer| {
            let is_down = self.down_peers.iter().any(|down| down.peer.is_some_and(|down| down.id == peer.id));
            alive.contains(&peer.store_id) && !is_down
        };
        let is_current = |peer: &&Peer| self.pending_peers.iter().all(|pending| pending.id != peer.id);
        let can_catch_up = |peer: &&Peer| is_current(peer) || !self.kept_stores.contains(&peer.store_id);
        match fault {
            RegionFault::Unavailable => [INCOMING, OUTGOING].iter().any(|roles| {
                let voters = || self.peers.iter().filter(|peer| roles.contains(&peer.role()));
                voters().filter(is_reachable).filter(can_catch_up).count() * 2 <= voters().count()
            }),
            RegionFault::Leaderless => !self.leader.is_some_and(|leader| alive.contains(&leader.store_id)),
            RegionFault::InFlashback => self.is_in_flashback,
            RegionFault::UnderReplicated => {
                let healthy = || self.peers.iter().filter(is_reachable).filter(is_current);
                let voters = healthy().filter(|peer| INCOMING.contains(&peer.role())).count();
                voters < self.wanted.0 || healthy().count() < self.wanted.1
            }
        }
    }
}

impl RegionFault {
    pub(crate) const ALL: [RegionFault; 4] =
        [Self::Unavailable, Self::Leaderless, Self::InFlashback, Self::UnderReplicated];

    /// Describes `count` regions with this fault, whose `ids` may be unknown. A single node cannot replicate, so there
    /// a lack of replicas is only a warning.
    pub fn finding(self, count: usize, ids: &[u64], is_single_node: bool) -> Finding {
        let (kind, text) = match self {
            Self::Unavailable => ("regions-unavailable", "unavailable, without a quorum of live replicas"),
            Self::Leaderless => ("regions-leaderless", "without a leader"),
            Self::InFlashback => ("regions-in-flashback", "closed for a flashback"),
            Self::UnderReplicated => ("regions-under-replicated", "under-replicated"),
        };
        let mut message = format!("{} {} {text}", counted(count, "region"), if count == 1 { "is" } else { "are" });
        if !ids.is_empty() {
            message += &format!(": {}", list_first(ids, count));
        }
        if self == Self::InFlashback {
            message += "; if its client has ended, run `basalt ctl flashback`";
        }
        if self == Self::UnderReplicated && is_single_node {
            return Finding::warning(kind, ids, message + " (the cluster has only one store)");
        }
        Finding::problem(kind, ids, message)
    }
}

/// Lists the first `ids` of `count` regions.
pub(super) fn list_first(ids: &[u64], count: usize) -> String {
    let named: Vec<String> = ids.iter().take(NAMED_MAX).map(u64::to_string).collect();
    format!("{}{}", named.join(", "), if count > named.len() { ", ..." } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_names_only_the_first_regions() {
        let ids: Vec<u64> = (1..=12).collect();
        let many = RegionFault::Leaderless.finding(12, &ids, false);
        assert_eq!(many.message, "12 regions are without a leader: 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, ...");
        assert_eq!(many.ids, ids);
        assert_eq!(RegionFault::UnderReplicated.finding(1, &[2], false).message, "1 region is under-replicated: 2");
    }
}
