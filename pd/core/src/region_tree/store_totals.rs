//! Per-store totals, updated with each heartbeat so that reading them needs no scan of all regions.

use super::{Region, RegionTree};
use imbl::OrdSet;
use std::collections::BTreeMap;
use std::ops::Bound;

/// The totals of one store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreTotals {
    peers: OrdSet<u64>,
    leaders: OrdSet<u64>,
    /// Peers on the store that still need a snapshot.
    pub pending: u64,
    /// Peers on the store whose region has no known leader.
    pub leaderless: u64,
    /// Size of its peers in MiB, as the API shows it. Regions of unknown size count as 0.
    pub region_size_mib: u64,
    /// Size of its leaders in MiB.
    pub leader_size_mib: u64,
    /// Size of its peers in MiB, counting at least 1 each so that empty regions are balanced too.
    pub load_mib: u64,
}

impl StoreTotals {
    /// Returns the number of peers on the store.
    pub fn regions(&self) -> u64 {
        self.peers.len() as u64
    }

    /// Returns the number of leaders on the store.
    pub fn leaders(&self) -> u64 {
        self.leaders.len() as u64
    }

    /// Returns the ids of the regions with a peer on the store, starting at `from` and wrapping around.
    pub fn peers_from(&self, from: u64) -> impl Iterator<Item = u64> {
        wrapping_from(&self.peers, from)
    }

    /// Returns the ids of the regions with their leader on the store, in the same order.
    pub fn leaders_from(&self, from: u64) -> impl Iterator<Item = u64> {
        wrapping_from(&self.leaders, from)
    }

    /// Returns the smallest and the largest id of a region with a peer on the store.
    pub fn bounds(&self) -> Option<(u64, u64)> {
        Some((*self.peers.get_min()?, *self.peers.get_max()?))
    }
}

fn wrapping_from(ids: &OrdSet<u64>, from: u64) -> impl Iterator<Item = u64> {
    ids.range(from..).chain(ids.range(..from)).copied()
}

#[derive(Clone, Debug, Default)]
pub(super) struct ClusterTotals {
    by_store: BTreeMap<u64, StoreTotals>,
    regions_with_leader: usize,
}

impl ClusterTotals {
    pub(super) fn dismantle(self) -> impl Iterator<Item = ()> {
        self.by_store.into_values().flat_map(|store| store.peers.into_iter().chain(store.leaders)).map(drop)
    }

    pub(super) fn add(&mut self, region: &Region) {
        let (id, size) = (region.meta.id, region.size_mib());
        for peer in &region.meta.peers {
            let totals = self.by_store.entry(peer.store_id).or_default();
            totals.peers.insert(id);
            totals.leaderless += u64::from(region.leader.is_none());
            totals.region_size_mib += size;
            totals.load_mib += region.load_mib();
        }
        for peer in &region.pending_peers {
            self.by_store.entry(peer.store_id).or_default().pending += 1;
        }
        if let Some(leader) = &region.leader {
            self.regions_with_leader += 1;
            let totals = self.by_store.entry(leader.store_id).or_default();
            totals.leaders.insert(id);
            totals.leader_size_mib += size;
        }
    }

    pub(super) fn subtract(&mut self, region: &Region) {
        let (id, size) = (region.meta.id, region.size_mib());
        let mut change = |store: u64, change: &dyn Fn(&mut StoreTotals)| {
            let totals = self.by_store.entry(store).or_default();
            change(totals);
            if *totals == StoreTotals::default() {
                self.by_store.remove(&store);
            }
        };
        for peer in &region.meta.peers {
            change(peer.store_id, &|totals| {
                totals.peers.remove(&id);
                totals.leaderless -= u64::from(region.leader.is_none());
                totals.region_size_mib -= size;
                totals.load_mib -= region.load_mib();
            });
        }
        for peer in &region.pending_peers {
            change(peer.store_id, &|totals| totals.pending -= 1);
        }
        if let Some(leader) = &region.leader {
            change(leader.store_id, &|totals| {
                totals.leaders.remove(&id);
                totals.leader_size_mib -= size;
            });
            self.regions_with_leader -= 1;
        }
    }
}

impl RegionTree {
    /// Returns the totals of `store`.
    pub fn store_totals(&self, store: u64) -> Option<&StoreTotals> {
        self.totals.by_store.get(&store)
    }

    /// Returns the number of regions with a known leader.
    pub fn regions_with_leader(&self) -> usize {
        self.totals.regions_with_leader
    }

    /// Returns whether any region has a peer on `store`.
    pub fn has_peer_on(&self, store: u64) -> bool {
        self.store_totals(store).is_some_and(|totals| totals.regions() > 0)
    }

    /// Returns the regions with an id above `id`, by id.
    pub fn after_id(&self, id: u64) -> impl Iterator<Item = &std::rc::Rc<Region>> {
        self.by_id.range((Bound::Excluded(id), Bound::Unbounded)).map(|(_, region)| region)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::{metapb, pdpb};

    fn heartbeat(
        id: u64,
        range: (&str, &str),
        version: u64,
        stores: &[u64],
        size: u64,
    ) -> pdpb::RegionHeartbeatRequest {
        let peers: Vec<_> = stores
            .iter()
            .map(|store| metapb::Peer { id: id * 10 + store, store_id: *store, ..Default::default() })
            .collect();
        pdpb::RegionHeartbeatRequest {
            leader: peers.first().copied(),
            pending_peers: peers.get(1).copied().into_iter().collect(),
            region: Some(metapb::Region {
                id,
                start_key: range.0.as_bytes().to_vec().into(),
                end_key: range.1.as_bytes().to_vec().into(),
                region_epoch: Some(metapb::RegionEpoch { conf_ver: version, version }),
                peers,
                ..Default::default()
            }),
            approximate_size: size << 20,
            ..Default::default()
        }
    }

    fn numbers(region_tree: &RegionTree, store: u64) -> (u64, u64, u64, u64, u64) {
        region_tree.store_totals(store).map_or((0, 0, 0, 0, 0), |totals| {
            (totals.regions(), totals.leaders(), totals.pending, totals.region_size_mib, totals.load_mib)
        })
    }

    #[test]
    fn totals_follow_peers_leaders_sizes_and_removals() {
        let mut region_tree = RegionTree::default();
        region_tree.heartbeat(&heartbeat(1, ("", "m"), 1, &[1, 2], 5), 0).expect("accepted");
        region_tree.heartbeat(&heartbeat(2, ("m", ""), 1, &[2, 1], 0), 0).expect("accepted");
        assert_eq!(numbers(&region_tree, 1), (2, 1, 1, 5, 6));
        assert_eq!(numbers(&region_tree, 2), (2, 1, 1, 5, 6));
        // The leader, a peer and the size change.
        region_tree.heartbeat(&heartbeat(1, ("", "m"), 2, &[2, 3], 7), 0).expect("accepted");
        assert_eq!(numbers(&region_tree, 1), (1, 0, 1, 0, 1));
        assert_eq!(numbers(&region_tree, 2), (2, 2, 0, 7, 8));
        assert_eq!(numbers(&region_tree, 3), (1, 0, 1, 7, 7));
        assert_eq!(region_tree.regions_with_leader(), 2);
        // Region 2 absorbs the range of region 1.
        region_tree.heartbeat(&heartbeat(2, ("", ""), 3, &[3], 9), 0).expect("accepted");
        assert_eq!(numbers(&region_tree, 1), (0, 0, 0, 0, 0));
        assert_eq!(numbers(&region_tree, 3), (1, 1, 0, 9, 9));
        assert!(region_tree.remove(2));
        assert!(region_tree.store_totals(3).is_none() && region_tree.regions_with_leader() == 0);
    }
}
