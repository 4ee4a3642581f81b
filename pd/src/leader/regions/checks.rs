//! The conditions by which `/regions/check` lists regions and `pd_regions_status` counts them.

use pd_core::region_tree::Region;
use pd_core::schedule::{Scheduler, merge};
use proto::metapb::{Peer, PeerRole};

/// The size above which nodes split a region by default. PD does not know their configuration.
const REGION_MAX_MIB: u64 = 384;

/// The last argument has the numbers of voters and of peers that the region's rules ask for.
type Check = fn(&Scheduler, &Region, (usize, usize)) -> bool;

/// The conditions, with PD's names.
pub(crate) const CHECKS: [(&str, Check); 9] = [
    ("miss-peer", |_, region, (voters, peers)| voter_count(region) < voters || region.meta.peers.len() < peers),
    ("extra-peer", |_, region, (voters, _)| voter_count(region) > voters),
    ("offline-peer", |scheduler, region, _| {
        let is_offline = |peer: &Peer| scheduler.stores().get(&peer.store_id).is_none_or(|store| !store.is_up());
        region.meta.peers.iter().any(is_offline)
    }),
    ("empty-region", |_, region, _| region.size_mib() <= 1),
    ("oversized-region", |_, region, _| region.size_mib() > REGION_MAX_MIB),
    ("undersized-region", |scheduler, region, _| merge::is_small(scheduler.config(), region)),
    ("down-peer", |_, region, _| !region.down_peers.is_empty()),
    ("pending-peer", |_, region, _| !region.pending_peers.is_empty()),
    ("learner-peer", |_, region, _| region.meta.peers.iter().any(|peer| peer.role() == PeerRole::Learner)),
];

fn voter_count(region: &Region) -> usize {
    region.meta.peers.iter().filter(|peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter)).count()
}
