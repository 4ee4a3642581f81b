//! Activates peers, and elects the first leader of a region created by a split.
//!
//! The new peer on the store of the parent's leader campaigns at once. The other stores cannot vote until they have
//! applied the split, so the campaign may fail. The peer retries instead of waiting for an election timeout.

use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use executor::Class;
use raftstore::Input as RaftInput;

use crate::peer::{PeerState, Phase};
use crate::state::{Background, MergeInput, PeerInput, Shard};
use crate::types::ReadyBatch;

/// Delay before each retry. After the last one, Raft's election timeout takes over.
const RETRY_DELAYS_MS: [u64; 5] = [10, 20, 40, 80, 160];

/// Lets a peer serve, and has it campaign if it is the sole voter or `force` is set. Returns whether it serves.
pub(crate) fn activate_peer(shard: &Shard, region: RegionId, force: bool, ready: &mut ReadyBatch) -> bool {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region)
        && matches!(peer.phase, Phase::Serving | Phase::Inactive)
    {
        peer.phase = Phase::Serving;
        shard.repairs.assess(peer, shard.flow.is_backlogged());
        peer.apply_verdicts(&shard.ctx);
        peer.release_permit(&shard.ctx);
        if peer.meta.stats.measured_bytes.is_none() {
            shard.run_state.wake(Background::Maintenance);
        }

        if peer.meta.merge.is_some() {
            shard.inbox.push(MergeInput::Check(region));
        }
        if (force || peer.raft.is_sole_voter()) && !peer.is_doubtful_sole_voter() {
            peer.raft.handle(RaftInput::Campaign);
        }
        ready.mark_dirty(region);
        return true;
    }
    false
}

/// Retries the first campaign of `child` until it has a leader or an election has started.
pub(crate) fn retry_campaign(shard: &Rc<Shard>, child: &PeerState) {
    let (region, term, shard) = (RegionId(child.meta.region.id), child.raft.term(), Rc::downgrade(shard));
    executor::spawn_local(Class::Foreground, async move {
        for delay in RETRY_DELAYS_MS {
            executor::sleep(Duration::from_millis(delay)).await;
            let Some(shard) = shard.upgrade() else { return };
            // A pre-vote keeps the term, so a higher term means that an election has started.
            if !shard.peers.borrow().get(&region).is_some_and(|peer| awaits_election(peer, term)) {
                return;
            }
            shard.inbox.push(PeerInput::ForceCampaign(region));
        }
        tracing::debug!(%region, "new region has no leader after its initial campaigns");
    });
}

fn awaits_election(peer: &PeerState, term: u64) -> bool {
    peer.phase == Phase::Serving && peer.role.leader.is_none() && peer.raft.term() == term
}
