//! Elects the first leader of a region created by a split.
//!
//! The new peer on the store of the parent's leader campaigns at once. The other stores cannot vote until they have
//! applied the split, so the campaign may fail. The peer retries instead of waiting for an election timeout.

use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use executor::Class;

use super::peer::{PeerState, Phase};
use super::shard::{Input, Shard};

/// Delay before each retry. After the last one, Raft's election timeout takes over.
const RETRY_DELAYS_MS: [u64; 5] = [10, 20, 40, 80, 160];

impl Shard {
    /// Retries the first campaign of `child` until it has a leader or an election has started.
    pub(crate) fn retry_campaign(self: &Rc<Self>, child: &PeerState) {
        let (region, term, shard) = (RegionId(child.meta.region.id), child.raft.term(), Rc::downgrade(self));
        executor::spawn_local(Class::Foreground, async move {
            for delay in RETRY_DELAYS_MS {
                executor::sleep(Duration::from_millis(delay)).await;
                let Some(shard) = shard.upgrade() else { return };
                // A pre-vote keeps the term, so a higher term means that an election has started.
                if !shard.peers.borrow().get(&region).is_some_and(|peer| awaits_election(peer, term)) {
                    return;
                }
                shard.push(Input::ForceCampaign(region));
            }
            tracing::debug!(%region, "new region has no leader after its initial campaigns");
        });
    }
}

fn awaits_election(peer: &PeerState, term: u64) -> bool {
    peer.phase == Phase::Serving && peer.leader.is_none() && peer.raft.term() == term
}
