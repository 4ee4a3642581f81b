//! Refuses the snapshots that would spread or destroy a version of data on which the replicas differ.

use std::rc::Rc;

use base::RegionId;
use proto::metapb::{Peer, Region};

use crate::router::core::CoreHost;
use crate::state::Shard;

pub(super) const REFUSAL: &str = "the region's replicas differ; see `basalt ctl health`";

/// Returns whether a snapshot of `region` may be installed. An administrator's rebuild overrides the verdicts.
pub(super) fn may_install(shard: &Shard, region: &Region, from: Peer) -> bool {
    let (verdicts, store, peers) = (shard.ctx.verdicts.borrow(), shard.ctx.store.0, shard.peers.borrow());
    match peers.get(&RegionId(region.id)) {
        Some(peer) if peer.consistency.is_rebuilding && peer.consistency.sources.contains(&from.id) => true,
        // The snapshot also erases the keys that have split off.
        Some(peer) if verdicts.is_kept(&peer.meta.region, store) => false,
        _ => verdicts.allows_snapshot(region, from.store_id, store),
    }
}

/// The same check on any core, before the data is sent.
pub(super) async fn may_receive(host: &CoreHost, region: &Region, from: Peer) -> bool {
    if host.shards().iter().all(|shard| may_install(shard, region, from)) {
        return true;
    }
    let (id, region) = (RegionId(region.id), region.clone());
    let check = async move |host: Rc<CoreHost>| host.local(id).is_ok_and(|shard| may_install(&shard, &region, from));
    host.run_on(host.route(id), check).await.unwrap_or(false)
}
