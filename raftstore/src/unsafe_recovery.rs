//! The metadata of a region that unsafe recovery rebuilds from one surviving peer.

use crate::epoch::epoch_of;
use proto::metapb::{Peer, PeerRole, Region, RegionEpoch};

/// How far a rebuilt region's epoch, term and log index jump. The lost peers may have advanced them without the
/// survivor, and PD and clients ignore a region that seems older than one that they have seen.
pub const JUMP: u64 = 1000;

/// Returns the epoch of a region that is rebuilt from a peer of `region`.
pub fn next_epoch(region: &Region) -> RegionEpoch {
    let RegionEpoch { conf_ver, version } = epoch_of(region);
    RegionEpoch { conf_ver: conf_ver.saturating_add(JUMP), version: version.saturating_add(JUMP) }
}

/// Returns `region` with the peer `survivor` as its only voter. The `failed` peers are removed, and the others become
/// learners. This leaves any joint configuration.
pub fn demote(region: &Region, survivor: u64, failed: &[Peer]) -> Region {
    let stays = |peer: &&Peer| peer.id == survivor || failed.iter().all(|failed| failed.id != peer.id);
    let with_role = |peer: &Peer| {
        let role = if peer.id == survivor { PeerRole::Voter } else { PeerRole::Learner };
        Peer { role: role as i32, ..*peer }
    };
    let peers = region.peers.iter().filter(stays).map(with_role).collect();
    Region { peers, region_epoch: Some(next_epoch(region)), ..region.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use PeerRole::*;

    #[test]
    fn the_survivor_becomes_the_only_voter_whatever_its_role() {
        let peer = |id, role: PeerRole| Peer { id, store_id: id, role: role as i32, ..Peer::default() };
        for role in [Voter, Learner, IncomingVoter, DemotingVoter] {
            let peers = vec![peer(1, role), peer(2, DemotingVoter), peer(3, Voter), peer(4, Learner)];
            let region = Region { peers, ..Region::default() };
            let next = demote(&region, 1, &[peer(1, role), peer(3, Voter), peer(4, Learner)]);
            assert_eq!(next.peers, [peer(1, Voter), peer(2, Learner)], "{role:?}");
            assert_eq!(epoch_of(&next), RegionEpoch { conf_ver: JUMP, version: JUMP });
        }
    }
}
