//! The coordinator: the node-wide state on core 0. Cores know only their own shards, so whatever must hold for the whole
//! node is decided here: one peer per range, one shard per region, one connection to PD.
//!
//! [`Coordinator`] is a handle to several *owners*, one per module, whose fields are private. What involves several of
//! them is a function over the handle, in the module of the owner that it changes.

pub(crate) mod addresses;
pub(crate) mod balance;
pub(crate) mod deadlock;
mod flow;
pub(crate) mod log_task;
pub(crate) mod merge;
pub(crate) mod metrics;
pub(crate) mod mirror_role;
pub(crate) mod pause;
pub(crate) mod pd_stream;
mod readiness;
mod recovery;
pub(crate) mod region_reports;
pub(crate) mod regions;
pub(crate) mod stale_peer;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use base::{RegionId, ShardId};
use pd_client::PdClient;
use proto::metapb;
use shard::{CoreHost, ShardMessage};

use crate::NodeError;
use addresses::StoreAddresses;
use balance::Balancer;
use deadlock::Detector;
use flow::FlowStats;
use log_task::LogTaskState;
use merge::Merges;
use metrics::{CompareMetrics, DiskReport};
use mirror_role::MirrorRoleState;
use pd_stream::PdStreamMetrics;
pub(crate) use readiness::Readiness;
use recovery::Recovery;
use region_reports::RegionReports;
use regions::LocalRegions;

/// The state that the coordinator's tasks share.
pub(crate) struct Coordinator {
    pd: OnceCell<PdClient>,
    host: OnceCell<Rc<CoreHost>>,
    is_stopping: Cell<bool>,
    merges: Merges,
    pub(crate) addresses: Rc<StoreAddresses>,
    pub(crate) regions: LocalRegions,
    pub(crate) reports: RegionReports,
    pub(crate) flow: FlowStats,
    pub(crate) balancer: Balancer,
    pub(crate) detector: Detector,
    pub(crate) recovery: Recovery,
    pub(crate) log_task: LogTaskState,
    pub(crate) mirror: MirrorRoleState,
    /// What holds GC back, if this node leads the first region.
    pub(crate) gc_notices: RefCell<Vec<pd_client::Notice>>,
    pub(crate) readiness: Cell<Readiness>,
    pub(crate) wake_store_heartbeat: executor::Notify,
    pub(crate) wake_watermarks: executor::Notify,
    /// Wakes the tasks that wait for an interval of the settings.
    pub(crate) settings_changed: executor::Notify,
    pub(crate) compare_metrics: CompareMetrics,
    pub(crate) pd_metrics: PdStreamMetrics,
    /// The last poll of the disk, unless it failed. A scrape reads it, so that a hung disk does not block the scrape.
    pub(crate) disk: Cell<Option<DiskReport>>,
    /// The same for a log directory on another device.
    pub(crate) log_disk: Cell<Option<DiskReport>>,
}

impl Coordinator {
    pub(crate) fn new(config: &shard::ShardConfig) -> Rc<Coordinator> {
        Rc::new(Coordinator {
            pd: OnceCell::new(),
            host: OnceCell::new(),
            is_stopping: Cell::new(false),
            merges: Merges::default(),
            addresses: Rc::default(),
            regions: LocalRegions::new(),
            reports: RegionReports::default(),
            flow: FlowStats::default(),
            balancer: Balancer::default(),
            detector: Detector::new(config.pessimistic.wait_max),
            recovery: Recovery::default(),
            mirror: MirrorRoleState::default(),
            log_task: LogTaskState::default(),
            gc_notices: RefCell::default(),
            readiness: Cell::new(Readiness::Ready),
            wake_store_heartbeat: executor::Notify::new(),
            wake_watermarks: executor::Notify::new(),
            settings_changed: executor::Notify::new(),
            compare_metrics: CompareMetrics::default(),
            pd_metrics: PdStreamMetrics::default(),
            disk: Cell::new(None),
            log_disk: Cell::new(None),
        })
    }

    pub(crate) fn attach_pd(&self, pd: PdClient) {
        assert!(self.pd.set(pd).is_ok(), "a node connects to PD once");
    }

    /// Returns whether the node is evicting its leaders in order to shut down.
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    /// Reports to PD that the node is stopping, so that PD transfers no leaders to it.
    pub(crate) fn report_stopping(&self) {
        self.is_stopping.set(true);
        self.wake_store_heartbeat.notify();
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
        self.regions.map().placement(region).map(|placement| placement.shard)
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
