//! Destroys leaderless peers that were removed from their region.

use std::rc::Rc;

use base::{RegionId, ShardId};
use executor::Class;
use shard::{PeerView, ShardMessage, reply};

use super::Coordinator;

impl Coordinator {
    /// Queries PD for the region, and destroys the peer if a newer epoch no longer lists it. If PD does not know the
    /// region, nothing happens and the peer requests another check later.
    pub(super) fn check_stale_peer(self: &Rc<Self>, shard: ShardId, peer: PeerView) {
        let coordinator = self.clone();
        executor::spawn_local(Class::Background, async move {
            let Ok(pd) = coordinator.pd() else { return };
            let Ok(Some(latest)) = pd.region_by_id(peer.region.id).await else { return };
            if peer.is_removed_in(&latest) {
                let region = RegionId(peer.region.id);
                tracing::info!(%region, peer = peer.peer.0, "destroying a stale peer that was removed from its region");
                let (reply, _) = reply();
                coordinator.send_to_shard(shard, ShardMessage::DestroyPeer { shard, region, peer: peer.peer, reply });
            }
        });
    }
}
