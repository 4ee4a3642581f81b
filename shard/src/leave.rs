//! Leader eviction, before a node shuts down and while its disk is full.

use std::rc::Rc;

use base::PeerId;
use proto::metapb;

use super::peer::Phase;
use super::shard::Shard;

impl Shard {
    /// Starts up to `limit` leader transfers to the best followers, not counting transfers in progress. Returns the
    /// number of local leaders that have other voters, including those being transferred.
    pub fn evict_leaders(self: &Rc<Self>, limit: usize) -> usize {
        self.evict_leaders_to(limit, |_| true)
    }

    /// Like [`evict_leaders`](Self::evict_leaders), but only to stores that have not reported a full disk.
    pub fn evict_leaders_for_space(self: &Rc<Self>, limit: usize) -> usize {
        self.evict_leaders_to(limit, |peer| self.has_free_space(peer))
    }

    fn evict_leaders_to(self: &Rc<Self>, limit: usize, is_eligible: impl Fn(&metapb::Peer) -> bool) -> usize {
        if self.finished.get() {
            return 0;
        }
        let (mut remaining, mut transfers) = (0, Vec::new());
        for (region, peer) in self.peers.borrow().iter() {
            if !peer.is_leader() || peer.phase != Phase::Serving || peer.raft.is_sole_voter() {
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
            self.transfer_leader(region, to);
        }
        remaining
    }
}
