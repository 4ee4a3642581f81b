//! Destroys leaderless peers that were removed from their region.

use std::rc::Rc;
use std::time::Duration;

use base::{RegionId, ShardId};
use executor::Class;
use proto::metapb::{Peer, PeerRole, Region};
use proto::rpc::CallContext;
use proto::tikvpb::TikvClient;
use shard::{CoreHost, PeerView, ShardMessage, reply};

use super::{Coordinator, version_of};

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Destroys the peer if PD shows that it is stale. Otherwise the peer requests another check later.
pub(crate) fn check_stale_peer(coordinator: &Rc<Coordinator>, shard: ShardId, peer: PeerView) {
    let coordinator = coordinator.clone();
    executor::spawn_local(Class::Background, async move {
        if is_stale(&coordinator, &peer).await {
            let region = RegionId(peer.region.id);
            tracing::info!(%region, peer = peer.peer.0, "destroying a stale peer that was removed from its region");
            let (reply, _) = reply();
            coordinator.send_to_shard(shard, ShardMessage::DestroyPeer { shard, region, peer: peer.peer, reply });
        }
    });
}

async fn is_stale(coordinator: &Coordinator, peer: &PeerView) -> bool {
    let (Ok(pd), Ok(host)) = (coordinator.pd(), coordinator.host()) else { return false };
    match pd.region_by_id(peer.region.id).await {
        Ok(Some(latest)) => peer.is_removed_in(&latest) && has_live_voter(&host, &latest).await,
        Ok(None) => {
            let successor_at = async |key| {
                let (next, _) = pd.region(key).await.ok()??;
                // A local peer of the successor may still get its data from this one, by a merge or a split.
                let is_independent = if next.peers.iter().any(|peer| peer.store_id == host.node.store.0) {
                    coordinator.merges.is_snapshot_rejected(RegionId(next.id))
                } else {
                    has_live_voter(&host, &next).await
                };
                is_independent.then_some(next)
            };
            // A region can also leave its whole range by a merge and a split, and may have been reported meanwhile.
            is_superseded(&peer.region, successor_at).await && matches!(pd.region_by_id(peer.region.id).await, Ok(None))
        }
        Err(_) => false,
    }
}

/// Returns whether the store of one of the region's voters responds. If all are lost, a stale peer has the last copy
/// of the data, and unsafe recovery needs it.
async fn has_live_voter(host: &CoreHost, region: &Region) -> bool {
    let Some(transport) = host.shards().first().map(|shard| shard.ctx.transport.clone()) else { return false };
    let is_other_voter = |peer: &&Peer| peer.role() != PeerRole::Learner && peer.store_id != host.node.store.0;
    for store in region.peers.iter().filter(is_other_voter).map(|peer| peer.store_id) {
        let Some(channel) = transport.channel(store.into()).await else { continue };
        let cx = CallContext::with_deadline(executor::now() + PROBE_TIMEOUT);
        let response = TikvClient::new(channel).get_health_feedback(cx, &Default::default()).await;
        // Another store may have taken the address.
        if response.is_ok_and(|response| response.health_feedback.is_some_and(|health| health.store_id == store)) {
            return true;
        }
    }
    false
}

/// Returns whether newer regions cover the whole range of `region`, which was then merged away. That PD does not know
/// a region proves nothing: it may be new, or PD may have heard only of the other half of its split.
async fn is_superseded(region: &Region, region_at: impl AsyncFn(bytes::Bytes) -> Option<Region>) -> bool {
    let mut key = region.start_key.clone();
    while let Some(next) = region_at(key).await {
        if next.id == region.id || version_of(&next) <= version_of(region) {
            return false;
        }
        if !base::keys::ends_before(&next.end_key, &region.end_key) {
            return true;
        }
        key = next.end_key;
    }
    false
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use proto::metapb::RegionEpoch;

    use super::*;

    fn region(id: u64, start: &'static str, end: &'static str, version: u64) -> Region {
        let region_epoch = Some(RegionEpoch { conf_ver: 1, version });
        Region { id, start_key: start.into(), end_key: end.into(), region_epoch, ..Default::default() }
    }

    #[test]
    fn only_newer_regions_over_the_whole_range_supersede_a_region() {
        for (what, end, known, expected) in [
            ("a merge", "d", vec![region(2, "", "", 6)], true),
            ("a merge and a split", "d", vec![region(3, "a", "c", 7), region(2, "c", "d", 7)], true),
            ("half of a split", "d", vec![region(2, "b", "c", 6)], false),
            ("half of the last region's split", "", vec![region(2, "b", "c", 6)], false),
            ("a split that is reported meanwhile", "d", vec![region(2, "b", "c", 6), region(1, "c", "d", 6)], false),
            ("the parent before the split", "d", vec![region(2, "", "", 4)], false),
            ("a recovered PD", "d", vec![], false),
        ] {
            let region_at = async |key: bytes::Bytes| {
                known.iter().find(|known| base::keys::contains(&known.start_key, &known.end_key, &key)).cloned()
            };
            assert_eq!(is_superseded(&region(1, "b", end, 5), region_at).now_or_never(), Some(expected), "{what}");
        }
    }
}
