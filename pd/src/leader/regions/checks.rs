//! The conditions by which `/regions/check` lists regions and `pd_regions_status` counts them.

use pd_core::region_tree::Region;
use pd_core::schedule::view::voters;
use pd_core::schedule::{Scheduler, merge};
use proto::metapb::{Peer, PeerRole};

/// The size above which nodes split a region by default. PD does not know their configuration.
const REGION_MAX_MIB: u64 = 384;

type Check = fn(&Scheduler, &Region) -> bool;

/// The conditions, with PD's names.
pub(crate) const CHECKS: [(&str, Check); 9] = [
    ("miss-peer", |scheduler, region| {
        let (wanted_voters, wanted_peers) = scheduler.rules().wanted(region);
        voters(region).len() < wanted_voters || region.meta.peers.len() < wanted_peers
    }),
    ("extra-peer", |scheduler, region| voters(region).len() > scheduler.rules().wanted(region).0),
    ("offline-peer", |scheduler, region| {
        let is_offline = |peer: &Peer| scheduler.stores().get(&peer.store_id).is_none_or(|store| !store.is_up());
        region.meta.peers.iter().any(is_offline)
    }),
    ("empty-region", |_, region| region.size_mib() <= 1),
    ("oversized-region", |_, region| region.size_mib() > REGION_MAX_MIB),
    ("undersized-region", |scheduler, region| merge::is_small(scheduler.config(), region)),
    ("down-peer", |_, region| !region.down_peers.is_empty()),
    ("pending-peer", |_, region| !region.pending_peers.is_empty()),
    ("learner-peer", |_, region| region.meta.peers.iter().any(|peer| peer.role() == PeerRole::Learner)),
];
