//! A shard's context: its identity, its engine, and its connections to its core and to other stores.

use std::cell::RefCell;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use base::{PeerId, RegionId, ShardId, StoreId};
use engine::Engine;
use proto::rpc::{Channel, LocalFuture};
use proto::{metapb, raft_serverpb};
use raftstore::verdict::Verdicts;

use crate::beacon::links::Links;
use crate::shared::disk_usage::DiskUsage;
use crate::shared::resources::NodeResources;
use crate::types::config::ShardConfig;
use crate::types::follower_limits::FollowerLimits;
use crate::types::metrics::ShardMetrics;
use crate::types::outgoing::Outgoing;
use crate::types::report::{PeerView, RegionReport};
use crate::types::tombstone::Tombstone;

/// A shard's connection to other stores.
pub trait Transport {
    /// Sends a Raft message to another store. The message may be lost.
    fn send(&self, to: StoreId, message: Outgoing);
    /// Like [`send`](Self::send), for a message whose payload is already encoded.
    fn send_raft(&self, to: StoreId, message: raft_serverpb::RaftMessage) {
        self.send(to, message.into());
    }
    /// Returns a channel to `store` for small RPCs, or `None` if the store is unknown.
    fn channel(&self, store: StoreId) -> LocalFuture<Option<Rc<dyn Channel>>>;
    /// Returns a dedicated connection to `store` for one snapshot, or `None` if the store is unknown.
    fn snapshot_channel(&self, store: StoreId) -> LocalFuture<Option<net::Channel>>;
    /// Resolves the address of `store` in advance, because it may be needed while PD is down.
    fn prefetch_address(&self, store: StoreId);
    /// Returns the bytes of appends that wait to be sent to `store`.
    fn queued_bytes(&self, store: StoreId) -> usize;
}

/// An event that a shard reports to its core.
#[derive(Debug)]
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum ShardEvent {
    /// A leader's region heartbeat for PD.
    Heartbeat(RegionReport),
    /// A split was applied, producing `regions` in key order. If `is_leader`, this node reports them to PD.
    Split { is_leader: bool, regions: Vec<metapb::Region>, bytes: u64 },
    /// `region` is too large and should be split at `keys`.
    SplitDue { region: metapb::Region, keys: Vec<Vec<u8>> },
    /// The shard has failed. The process must exit without acknowledging anything more.
    Failed(String),
    /// A local peer has won an election.
    BecameLeader { region: RegionId, peer: PeerId, term: u64 },
    /// A new leader has applied an entry of its term and is about to serve requests.
    LeaderReady(RegionId),
    /// A leader is about to propose an import, whose versions may be above the timestamps that its core has cached.
    ImportStarting(RegionId),
    /// A peer has had no leader for a long time.
    LeaderMissing(PeerView),
    /// The node has found that it lacks entries which it had acknowledged.
    LogLost,
    /// A merge needs its source on its target's shard. `version` is the target's at PrepareMerge.
    Colocate { source: RegionId, target: RegionId, version: u64 },
    /// A remote peer reports that `region` has merged into `target`, which is given in its pre-merge state.
    MergedRemotely { region: RegionId, peer: PeerId, target: metapb::Region },
    /// A merge step has changed a region's range or version.
    RangeChanged { region: metapb::Region, bytes: u64 },
    /// A peer was destroyed durably.
    PeerDestroyed { region: RegionId, tombstone: Tombstone },
}

/// Receives the events of shards. It is called while the peers are borrowed, so it must not call the shard.
pub type EventHandler = Rc<dyn Fn(ShardId, ShardEvent)>;

/// The parts of a shard that all its modules use.
pub struct ShardContext {
    /// The shard's id within the node.
    pub id: ShardId,
    /// The node's store id.
    pub store: StoreId,
    /// The storage engine.
    pub engine: Engine,
    /// The settings at the start. Read those that can change from [`settings`](Self::settings).
    pub config: ShardConfig,
    pub(crate) settings: RefCell<Rc<ShardConfig>>,
    /// Directory of the SSTs that wait to be ingested. Opening the shard empties it.
    pub snap_dir: PathBuf,
    /// Counters.
    pub metrics: ShardMetrics,
    /// The connection to other stores.
    pub transport: Rc<dyn Transport>,
    pub(crate) resources: Arc<NodeResources>,
    pub(crate) on_event: EventHandler,
    pub(crate) seed: u64,
    /// The links to other stores, as of the last tick.
    pub(crate) links: RefCell<Arc<Links>>,
    pub(crate) follower_limits: FollowerLimits,
    /// The key ranges whose replicas differ.
    pub(crate) verdicts: RefCell<Arc<Verdicts>>,
}

impl ShardContext {
    /// Returns the current settings, which [`change_settings`](crate::change_settings) replaces.
    pub fn settings(&self) -> Rc<ShardConfig> {
        self.settings.borrow().clone()
    }

    /// Returns whether the cluster is the standby of a mirror.
    pub fn is_standby(&self) -> bool {
        self.resources.mirror.frontier().is_some()
    }

    pub(crate) fn emit(&self, event: ShardEvent) {
        (self.on_event)(self.id, event);
    }

    pub(crate) fn links(&self) -> Arc<Links> {
        self.links.borrow().clone()
    }

    /// Returns how full the node's disk is.
    pub(crate) fn disk(&self) -> DiskUsage {
        self.resources.disk.usage()
    }
}
