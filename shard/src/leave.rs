//! Leader eviction, before a node shuts down and while its disk is full.

use std::rc::Rc;

use base::PeerId;
use proto::metapb;

use super::peer::Phase;
use super::shard::Shard;

impl Shard {
    /// Starts up to `limit` leader transfers to the best followers, not counting transfers in progress. Returns the
    /// number of local leaders that have other voters, including those being transferred.
    //RENAME hand_leaders_over evict_leaders
    pub fn hand_leaders_over(self: &Rc<Self>, limit: usize) -> usize {
        self.hand_over_to(limit, |_| true)
    }

    /// Like [`evict_leaders`](Self::evict_leaders), but only to stores that have not reported a full disk.
    //RENAME hand_leaders_to_room evict_leaders_for_space
    pub fn hand_leaders_to_room(self: &Rc<Self>, limit: usize) -> usize {
        self.hand_over_to(limit, |peer| self.has_room(peer))
    }

    //RENAME hand_over_to evict_leaders_to
    fn hand_over_to(self: &Rc<Self>, limit: usize, is_eligible: impl Fn(&metapb::Peer) -> bool) -> usize {
        if self.finished.get() {
            return 0;
        }
        let (mut remaining, mut transfers) = (0, Vec::new());
        for (region, peer) in self.peers.borrow().iter() {
            if !peer.leads() || peer.phase != Phase::Serving || peer.raft.is_sole_voter() {
                continue;
            }
            remaining += 1;
            if transfers.len() < limit
                && let Some(to) = peer.raft.successor_among(|id: PeerId| {
                    peer.meta.region.peers.iter().any(|other| other.id == id.0 && is_eligible(other))
                })
            {
                transfers.push((*region, to));
            }
        }
        for (region, to) in transfers {
            self.transfer(region, to);
        }
        remaining
    }
}
