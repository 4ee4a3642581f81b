//! Detects stale peers: peers that were removed from their region without learning of it.
//!
//! A removed voter finds out when it campaigns. Learners and peers with a corrupt log never campaign. So a peer that
//! has had no leader for a long time periodically makes the node check with PD. Learners and broken peers also ask the
//! other peers, which report whether the region was merged away.

use base::{PeerId, RegionId};
use proto::metapb;

use super::mail::PeerView;
use super::peer::{PeerState, Phase};
use super::planted::InjectedBug;
use super::shard::Shard;

impl Shard {
    /// Runs on each tick. Reports `peer` to the node if it has had no leader for too long.
    pub(crate) fn check_leader_missing(&self, peer: &mut PeerState) {
        let now = executor::now();
        let may_be_destroyed = peer.phase == Phase::Serving || peer.is_broken();
        // A broken peer may have lost the entries that added other voters.
        let is_sole_voter = peer.raft.is_sole_voter() && !peer.is_broken();
        if peer.is_leader() || is_sole_voter || !may_be_destroyed {
            peer.leader_seen_at = now;
        }
        let is_missing = now.since(peer.leader_seen_at) > self.config.leader_missing_timeout;
        if is_missing && !self.config.is_injected(InjectedBug::StalePeerStays) {
            peer.leader_seen_at = now;
            self.outlet.leaderless(self.id, peer.view());
            if peer.is_broken() || peer.meta.peer.role() == metapb::PeerRole::Learner {
                // PD does not know a region that was merged away.
                self.probe_peers(peer);
            }
        }
    }
}

impl PeerState {
    /// Returns whether the peer can only be replaced: its log is corrupt, it has diverged, or it is a merge target with
    /// neither a source nor a leader.
    pub(crate) fn is_broken(&self) -> bool {
        let is_stranded = self.merging.is_stranded && !self.merging.parked.is_empty() && self.leader.is_none();
        matches!(self.phase, Phase::Corrupt | Phase::Diverged) || is_stranded
    }

    /// Returns this peer's view of its region.
    pub(crate) fn view(&self) -> PeerView {
        PeerView {
            region: (*self.meta.region).clone(),
            peer: self.meta.peer_id(),
            initial_version: self.meta.began_version,
            leader: self.leader_peer(),
            merge_target: self.meta.merge.as_ref().and_then(|merge| merge.target.clone()),
            is_broken: self.is_broken(),
        }
    }
}

impl PeerView {
    /// Returns whether `known`, a newer state of the region, shows that the peer was removed. Conf changes are
    /// sequential and peer ids are never reused, so the removal is final.
    pub fn is_removed_in(&self, known: &metapb::Region) -> bool {
        let conf_ver = |region: &metapb::Region| region.region_epoch.map_or(0, |epoch| epoch.conf_ver);
        let is_same = RegionId(known.id) == RegionId(self.region.id);
        is_same
            && conf_ver(known) > conf_ver(&self.region)
            && known.peers.iter().all(|peer| PeerId(peer.id) != self.peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(id: u64, conf_ver: u64, peers: &[u64]) -> metapb::Region {
        metapb::Region {
            id,
            region_epoch: Some(metapb::RegionEpoch { conf_ver, version: 1 }),
            peers: peers.iter().map(|id| metapb::Peer { id: *id, store_id: *id, ..Default::default() }).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn only_a_newer_conf_without_the_peer_shows_its_removal() {
        let view = PeerView {
            region: region(1, 5, &[1, 2, 3]),
            peer: PeerId(3),
            initial_version: 1,
            leader: None,
            merge_target: None,
            is_broken: false,
        };
        assert!(view.is_removed_in(&region(1, 6, &[1, 2])));
        assert!(!view.is_removed_in(&region(1, 6, &[1, 2, 3])), "the peer is listed");
        assert!(!view.is_removed_in(&region(1, 5, &[1, 2])), "the same conf_ver proves nothing");
        assert!(!view.is_removed_in(&region(1, 4, &[1, 2])), "before it was added");
        assert!(!view.is_removed_in(&region(2, 6, &[1, 2])), "another region");
    }
}
