//! What only core 0 does: identity, PD, the directory, the listener, balancing.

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

/// Core 0's own state, shared by its tasks.
pub(crate) struct Coordinator {
    pub(crate) directory: RefCell<Directory>,
    pd: OnceCell<PdClient>,
    host: OnceCell<Rc<CoreHost>>,
    pub(crate) traffic: Traffic,
    pub(crate) addresses: Rc<StoreAddresses>,
    pub(crate) balancing: Balancing,
    pub(crate) wake_balancer: executor::Notify,
    /// Splits that PD has not been told of yet, in order. Bounded by the splits that one round trip to PD lets happen.
    pub(crate) splits: RefCell<VecDeque<(ShardId, Vec<metapb::Region>)>>,
    /// Regions that splits have made here, with the parent of each, of which PD has not heard yet by heartbeats.
    pub(crate) unannounced: RefCell<Vec<(u64, metapb::Region)>>,
    pub(crate) wake_reporter: executor::Notify,
    pub(crate) wake_store_heartbeat: executor::Notify,
    /// The node hands its leaders away and then stops.
    pub(crate) is_leaving: Cell<bool>,
    pub(crate) pd_events: PdEvents,
    /// PD has this store, and what begins the cluster is settled: only now does it hear of regions.
    pub(crate) registered: Cell<bool>,
    /// The last peer of each region that ended on this node.
    pub(crate) buried: RefCell<Tombstones>,
    pub(crate) detector: Detector,
    /// Regions that balancing leaves where they are, and until when.
    pub(crate) pinned: RefCell<BTreeMap<RegionId, base::Instant>>,
    /// Regions here of which others say that they have merged away.
    pub(crate) merged_elsewhere: RefCell<BTreeSet<RegionId>>,
    /// Peers that others look for here.
    pub(crate) absent: RefCell<AbsentPeers>,
    /// Regions whose snapshots met others in their range, and until when that is not looked into again.
    pub(crate) refused: RefCell<BTreeMap<RegionId, (base::Instant, u64)>>,
}

impl Coordinator {
    pub(crate) fn new() -> Rc<Coordinator> {
        let (directory, _) = Directory::settle([], Vec::new(), &BTreeMap::new());
        Rc::new(Coordinator {
            directory: RefCell::new(directory),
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

    /// Gives core 0's duties the core's shards and routes.
    pub(crate) fn attach(&self, host: Rc<CoreHost>) {
        // Once per start.
        let _ = self.host.set(host);
    }

    pub(crate) fn host(&self) -> Result<Rc<CoreHost>, NodeError> {
        self.host.get().cloned().ok_or(NodeError::Stopped)
    }

    pub(crate) fn pd(&self) -> Result<PdClient, NodeError> {
        self.pd.get().cloned().ok_or(NodeError::Stopped)
    }
}
