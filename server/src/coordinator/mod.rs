//! The coordinator: node-wide state and tasks on core 0, such as the region map, the PD client and the balancer.

mod advertise;
mod bootstrap;
mod control;
mod merge;
mod pd_probe;
mod routes;
mod stale_peer;
mod startup;
mod uninitialized;
mod unsafe_recovery;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use base::{RegionId, ShardId};
use pd_client::PdClient;
use proto::metapb;
use shard::{CoreHost, RegionMap, ShardMessage, Tombstones, UninitializedPeers};

use crate::NodeError;
use crate::balance::Balancer;
use crate::compare::CompareMetrics;
use crate::deadlock::Detector;
use crate::disk_monitor::DiskReport;
use crate::pd::addresses::StoreAddresses;
use crate::pd::flow::FlowStats;
use crate::pd::response::PdStreamMetrics;

pub(crate) use startup::run;

/// The state that the coordinator's tasks share.
pub(crate) struct Coordinator {
    pub(crate) region_map: RefCell<RegionMap>,
    pd: OnceCell<PdClient>,
    host: OnceCell<Rc<CoreHost>>,
    pub(crate) flow: FlowStats,
    pub(crate) addresses: Rc<StoreAddresses>,
    pub(crate) balancer: Balancer,
    pub(crate) wake_balancer: executor::Notify,
    /// Splits not yet reported to PD, oldest first. Bounded by the number of splits during one round trip to PD.
    pub(crate) unreported_splits: RefCell<VecDeque<(ShardId, Vec<metapb::Region>)>>,
    /// Regions created by local splits for which PD has had no heartbeat yet, each with its parent's id.
    pub(crate) unannounced_regions: RefCell<Vec<(u64, metapb::Region)>>,
    pub(crate) wake_split_reporter: executor::Notify,
    pub(crate) wake_store_heartbeat: executor::Notify,
    /// Whether the node is evicting its leaders in order to shut down.
    pub(crate) is_stopping: Cell<bool>,
    pub(crate) compare_metrics: CompareMetrics,
    pub(crate) pd_metrics: PdStreamMetrics,
    /// The last poll of the disk, unless it failed. A scrape reads it, so that a hung disk does not block the scrape.
    pub(crate) disk: Cell<Option<DiskReport>>,
    /// Whether the store is registered with PD and bootstrap is complete. No region is reported before that.
    pub(crate) registered: Cell<bool>,
    /// The last destroyed peer of each region on this node.
    pub(crate) tombstones: RefCell<Tombstones>,
    pub(crate) detector: Detector,
    pub(crate) recovery: unsafe_recovery::Recovery,
    /// Regions that the balancer must not migrate, each with the expiry of its pin.
    pub(crate) pinned: RefCell<BTreeMap<RegionId, base::Instant>>,
    /// Local regions that other stores report as merged.
    pub(crate) merged_elsewhere: RefCell<BTreeSet<RegionId>>,
    /// Peers that receive Raft messages on this node but have no data yet.
    pub(crate) uninitialized: RefCell<UninitializedPeers>,
    /// Snapshots rejected for overlapping local regions: the record's expiry and the snapshot's region version.
    pub(crate) rejected_snapshots: RefCell<BTreeMap<RegionId, (base::Instant, u64)>>,
}

impl Coordinator {
    pub(crate) fn new(config: &shard::ShardConfig) -> Rc<Coordinator> {
        let (region_map, _) = RegionMap::from_claims([], Vec::new(), &BTreeMap::new());
        Rc::new(Coordinator {
            region_map: RefCell::new(region_map),
            pd: OnceCell::new(),
            host: OnceCell::new(),
            flow: FlowStats::default(),
            addresses: Rc::default(),
            balancer: Balancer::default(),
            wake_balancer: executor::Notify::new(),
            unreported_splits: RefCell::default(),
            unannounced_regions: RefCell::default(),
            tombstones: RefCell::default(),
            detector: Detector::new(config.pessimistic.wait_max),
            recovery: unsafe_recovery::Recovery::default(),
            pinned: RefCell::default(),
            uninitialized: RefCell::default(),
            rejected_snapshots: RefCell::default(),
            merged_elsewhere: RefCell::default(),
            wake_split_reporter: executor::Notify::new(),
            wake_store_heartbeat: executor::Notify::new(),
            is_stopping: Cell::new(false),
            compare_metrics: CompareMetrics::default(),
            pd_metrics: PdStreamMetrics::default(),
            disk: Cell::new(None),
            registered: Cell::new(false),
        })
    }

    /// Gives the coordinator access to the shards and routes of core 0.
    pub(crate) fn attach(&self, host: Rc<CoreHost>) {
        // This is called only once.
        let _ = self.host.set(host);
    }

    pub(crate) fn host(&self) -> Result<Rc<CoreHost>, NodeError> {
        self.host.get().cloned().ok_or(NodeError::Stopped)
    }

    /// Returns the shard that holds `region`, if the region is on this node.
    pub(crate) fn shard_of(&self, region: RegionId) -> Option<ShardId> {
        self.region_map.borrow().placement(region).map(|placement| placement.shard)
    }

    /// Sends `message` to the core of `shard`.
    fn send_to_shard(&self, shard: ShardId, message: ShardMessage) {
        if let Some(host) = self.host.get() {
            host.control(host.core_of(shard), message);
        }
    }

    pub(crate) fn pd(&self) -> Result<PdClient, NodeError> {
        self.pd.get().cloned().ok_or(NodeError::Stopped)
    }
}

pub(crate) fn version_of(region: &metapb::Region) -> u64 {
    region.region_epoch.map_or(0, |epoch| epoch.version)
}
