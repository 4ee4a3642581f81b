//! A peer's view of the verdicts on its region: which replicas are *outvoted*, and which snapshots may pass.
//!
//! Every node reads the verdicts from PD, so no peer depends on what another reports about itself.

use proto::metapb::{Peer, PeerRole, Region};

use crate::context::ShardContext;
use crate::peer::meta::PeerMeta;
use crate::peer::quorum::is_quorum;
use crate::peer::replicas::Replicas;
use crate::peer::state::Consistency;

impl Consistency {
    /// Returns whether `peer` lacks the trusted version of the data, as of the last tick.
    pub(crate) fn is_outvoted(&self, peer: u64) -> bool {
        self.outvoted.contains(&peer)
    }

    /// Returns whether this peer is outvoted, and a voter that is not could lead instead.
    pub(crate) fn must_not_lead(&self, meta: &PeerMeta) -> bool {
        let may_lead = |other: &Peer| other.role() != PeerRole::Learner && !self.is_outvoted(other.id);
        self.is_outvoted(meta.peer.id) && meta.region.peers.iter().any(may_lead)
    }
}

impl Replicas<'_> {
    /// Returns whether PD is to see `follower` as pending, and so give it no leadership. PD replaces a lost peer only if
    /// a quorum is not pending.
    pub(super) fn is_pending_verdict(&self, follower: &Peer) -> bool {
        let is_live = |id| id == self.meta.peer.id || self.responsive_followers().any(|other| other == id);
        self.consistency.is_outvoted(follower.id)
            && follower.role() != PeerRole::Learner
            && follower.id != self.meta.peer.id
            && is_quorum(&self.meta.region, |id| !self.consistency.is_outvoted(id) && is_live(id))
    }

    /// Returns whether the verdicts let a snapshot pass between two peers of the region.
    pub(crate) fn allows_snapshot(&self, ctx: &ShardContext, from: u64, to: u64) -> bool {
        let region = &self.meta.region;
        let store = |id| region.peers.iter().find(|peer| peer.id == id).map_or(0, |peer| peer.store_id);
        ctx.verdicts.borrow().allows_snapshot(region, store(from), store(to))
    }

    /// Returns whether this leader may change its region to `next`. An outvoted leader keeps all that could succeed it,
    /// or could send the trusted data to those that will.
    pub(crate) fn allows_peers(&self, ctx: &ShardContext, next: &Region) -> bool {
        let peers = &self.meta.region.peers;
        let removed: Vec<u64> =
            peers.iter().filter(|peer| role_in(next, peer).is_none()).map(|peer| peer.store_id).collect();
        let is_needed = |peer: &Peer| {
            !self.consistency.is_outvoted(peer.id)
                && is_lost(peer, next, self.responsive_followers().any(|id| id == peer.id))
        };
        ctx.verdicts.borrow().allows_removal(&self.meta.region, &removed)
            && !(self.consistency.is_outvoted(self.meta.peer.id) && peers.iter().any(is_needed))
    }
}

fn role_in(region: &Region, peer: &Peer) -> Option<PeerRole> {
    region.peers.iter().find(|other| other.id == peer.id).map(Peer::role)
}

/// Returns whether `peer` can lead or send a snapshot now, and no longer can in `next`. The trusted voters may all be
/// too far behind, and an outvoted leader sends them no snapshot. A learner is then the only source of a rebuild.
fn is_lost(peer: &Peer, next: &Region, is_responsive: bool) -> bool {
    match peer.role() {
        PeerRole::Voter => role_in(next, peer) != Some(PeerRole::Voter),
        _ => is_responsive && role_in(next, peer).is_none(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outvoted_leader_keeps_a_voter_and_a_responsive_learner() {
        use PeerRole::{Learner, Voter};
        let peer = |role: PeerRole| Peer { id: 1, role: role as i32, ..Peer::default() };
        for (before, after, is_responsive, expected) in [
            (Voter, None, false, true),
            (Voter, Some(Learner), true, true),
            (Voter, Some(Voter), true, false),
            (Learner, None, true, true),
            (Learner, None, false, false),
            (Learner, Some(Voter), true, false),
        ] {
            let next = Region { peers: Vec::from_iter(after.map(peer)), ..Region::default() };
            assert_eq!(is_lost(&peer(before), &next, is_responsive), expected, "{before:?} {after:?} {is_responsive}");
        }
    }
}
