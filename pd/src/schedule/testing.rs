//! A small cluster for the unit tests of this module.

use super::view::{Cluster, StoreView};
use super::{Controller, RegionLabels, ScheduleConfig, placement::PlanContext};
use crate::region_tree::RegionTree;
use base::Instant;
use proto::metapb::{self, Peer, PeerRole};
use proto::pdpb;
use std::collections::BTreeMap;

pub(super) const NOW: Instant = Instant(1_000_000_000_000_000);

pub(super) struct TestCluster {
    pub(super) config: ScheduleConfig,
    pub(super) stores: BTreeMap<u64, StoreView>,
    pub(super) labels: RegionLabels,
    pub(super) region_tree: RegionTree,
    pub(super) controller: Controller,
    pub(super) now: Instant,
}

pub(super) fn peer(store_id: u64, role: PeerRole) -> Peer {
    Peer { id: 100 + store_id, store_id, role: role.into(), is_witness: false }
}

pub(super) fn voter(store_id: u64) -> Peer {
    peer(store_id, PeerRole::Voter)
}

impl TestCluster {
    /// Creates stores 1 to `stores` and no region.
    pub(super) fn new(stores: u64) -> TestCluster {
        let view = |id| StoreView { id, last_heartbeat: NOW, has_reported: true, ..StoreView::default() };
        let mut controller = Controller::default();
        controller.add_ids(1_000..1_100);
        TestCluster {
            config: ScheduleConfig::default(),
            stores: (1..=stores).map(|id| (id, view(id))).collect(),
            labels: RegionLabels::default(),
            region_tree: RegionTree::default(),
            controller,
            now: NOW,
        }
    }

    pub(super) fn report(&mut self, request: pdpb::RegionHeartbeatRequest) {
        self.region_tree.heartbeat(&request, 0).expect("the heartbeat is accepted");
    }

    /// Reports region 1 with these peers. The first is the leader.
    pub(super) fn region(&mut self, conf_ver: u64, peers: &[Peer]) {
        self.report(heartbeat(1, ("", ""), conf_ver, peers));
    }

    pub(super) fn cluster(&self) -> Cluster<'_> {
        Cluster {
            now: self.now,
            config: &self.config,
            stores: &self.stores,
            labels: &self.labels,
            region_tree: &self.region_tree,
        }
    }

    pub(super) fn context(&self) -> PlanContext<'_> {
        PlanContext { cluster: self.cluster(), controller: &self.controller }
    }

    /// Calls `run` with the controller and a view of the cluster.
    pub(super) fn with<T>(&mut self, run: impl FnOnce(&mut Controller, &Cluster<'_>) -> T) -> T {
        let cluster = Cluster {
            now: self.now,
            config: &self.config,
            stores: &self.stores,
            labels: &self.labels,
            region_tree: &self.region_tree,
        };
        run(&mut self.controller, &cluster)
    }
}

pub(super) fn heartbeat(id: u64, range: (&str, &str), conf_ver: u64, peers: &[Peer]) -> pdpb::RegionHeartbeatRequest {
    pdpb::RegionHeartbeatRequest {
        leader: peers.first().copied(),
        region: Some(metapb::Region {
            id,
            start_key: range.0.as_bytes().to_vec().into(),
            end_key: range.1.as_bytes().to_vec().into(),
            region_epoch: Some(metapb::RegionEpoch { conf_ver, version: 1 }),
            peers: peers.to_vec(),
            ..Default::default()
        }),
        approximate_size: 5 << 20,
        approximate_keys: 10,
        ..Default::default()
    }
}
