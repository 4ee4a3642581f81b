//! The coordinator: node-wide state and tasks on core 0, such as the region map, the PD client and the balancer.

mod bootstrap;
mod control;
mod merge;
mod routes;
mod stale_peer;
mod startup;
mod uninitialized;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use base::{RegionId, ShardId};
use pd_client::PdClient;
use proto::metapb;
use shard::directory::{Directory, Tombstones};
use shard::{AbsentPeers, CoreHost};

use crate::NodeError;
use crate::balance::Balancing;
use crate::deadlock::Detector;
use crate::pd::addresses::StoreAddresses;
use crate::pd::flow::Traffic;
use crate::pd::response::PdEvents;

pub(crate) use startup::run;

/// The state that the coordinator's tasks share.
pub(crate) struct Coordinator {
    //RENAME directory region_map
    pub(crate) directory: RefCell<Directory>,
    pd: OnceCell<PdClient>,
    host: OnceCell<Rc<CoreHost>>,
    //RENAME traffic flow
    pub(crate) traffic: Traffic,
    pub(crate) addresses: Rc<StoreAddresses>,
    //RENAME balancing balancer
    pub(crate) balancing: Balancing,
    pub(crate) wake_balancer: executor::Notify,
    /// Splits not yet reported to PD, oldest first. Bounded by the number of splits during one round trip to PD.
    //RENAME splits unreported_splits
    pub(crate) splits: RefCell<VecDeque<(ShardId, Vec<metapb::Region>)>>,
    /// Regions created by local splits for which PD has had no heartbeat yet, each with its parent's id.
    pub(crate) unannounced: RefCell<Vec<(u64, metapb::Region)>>,
    //RENAME wake_reporter wake_split_reporter
    pub(crate) wake_reporter: executor::Notify,
    pub(crate) wake_store_heartbeat: executor::Notify,
    /// Whether the node is evicting its leaders in order to shut down.
    //RENAME is_leaving is_stopping
    pub(crate) is_leaving: Cell<bool>,
    //RENAME pd_events pd_metrics
    pub(crate) pd_events: PdEvents,
    /// Whether the store is registered with PD and bootstrap is complete. No region is reported before that.
    pub(crate) registered: Cell<bool>,
    /// The last destroyed peer of each region on this node.
    //RENAME buried tombstones
    pub(crate) buried: RefCell<Tombstones>,
    pub(crate) detector: Detector,
    /// Regions that the balancer must not migrate, each with the expiry of its pin.
    pub(crate) pinned: RefCell<BTreeMap<RegionId, base::Instant>>,
    /// Local regions that other stores report as merged.
    pub(crate) merged_elsewhere: RefCell<BTreeSet<RegionId>>,
    /// Peers that receive Raft messages on this node but have no data yet.
    //RENAME absent uninitialized
    pub(crate) absent: RefCell<AbsentPeers>,
    /// Snapshots rejected for overlapping local regions: the record's expiry and the snapshot's region version.
    //RENAME refused rejected_snapshots
    pub(crate) refused: RefCell<BTreeMap<RegionId, (base::Instant, u64)>>,
}

impl Coordinator {
    pub(crate) fn new() -> Rc<Coordinator> {
        let (region_map, _) = Directory::settle([], Vec::new(), &BTreeMap::new());
        Rc::new(Coordinator {
            directory: RefCell::new(region_map),
            pd: OnceCell::new(),
            host: OnceCell::new(),
            traffic: Traffic::default(),
            addresses: Rc::default(),
            balancing: Balancing::default(),
            wake_balancer: executor::Notify::new(),
            splits: RefCell::default(),
            unannounced: RefCell::default(),
            buried: RefCell::default(),
            detector: Detector::default(),
            pinned: RefCell::default(),
            absent: RefCell::default(),
            refused: RefCell::default(),
            merged_elsewhere: RefCell::default(),
            wake_reporter: executor::Notify::new(),
            wake_store_heartbeat: executor::Notify::new(),
            is_leaving: Cell::new(false),
            pd_events: PdEvents::default(),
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

    pub(crate) fn pd(&self) -> Result<PdClient, NodeError> {
        self.pd.get().cloned().ok_or(NodeError::Stopped)
    }
}
