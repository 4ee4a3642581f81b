//! Gives a shard the verdicts on replicas that differ, and takes the leadership from its outvoted peers.

use std::sync::Arc;
use std::time::Duration;

pub use raftstore::verdict::{Verdict, Verdicts};

use crate::peer::PeerState;
use crate::state::{PeerInput, Shard};
use crate::types::InjectedBug;

/// Time between two leader transfers. One that fails stops the writes for an election timeout.
const TRANSFER_PAUSE: Duration = Duration::from_secs(3);

/// Replaces the shard's verdicts. It visits all peers, and wakes those that must stop leading.
pub fn adopt(shard: &Shard, verdicts: Arc<Verdicts>) {
    if !shard.ctx.config.is_injected(InjectedBug::VerdictIgnored) {
        shard.ctx.verdicts.replace(verdicts);
        shard.peers.borrow_mut().values_mut().for_each(|peer| peer.apply_verdicts(&shard.ctx));
    }
}

/// Runs on the ticks of a peer that is awake. An outvoted peer can win an election, because it may have the longest log.
pub(crate) fn tick_verdicts(shard: &Shard, peer: &mut PeerState) {
    peer.apply_verdicts(&shard.ctx);
    if !peer.is_leader()
        || !peer.consistency.must_not_lead(&peer.meta)
        || peer.is_merging()
        || executor::now() < peer.consistency.next_transfer
    {
        return;
    }
    if let Some(to) = peer
        .replicas(executor::now())
        .healthiest_transferee(&shard.ctx)
        .filter(|to| !peer.consistency.is_outvoted(to.0))
    {
        base::rare::reached("outvoted leader");
        peer.consistency.next_transfer = executor::now() + TRANSFER_PAUSE;
        shard.inbox.push(PeerInput::TransferLeader { region: peer.meta.region_id(), to });
    }
}
