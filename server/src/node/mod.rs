//! The node handle that all cores share, and the messages that start and stop them.
//!
//! ```text
//!  coordinator (core 0)                        every core
//!  identity, PD ───── Open{shared, logs} ────▶ open shards, replay logs
//!  resolve claims ◀── Opened{claims} ──────────┘
//!      └───────────── Serve{erase, routes} ──▶ erase stale copies, start shards, read the mailbox
//!  register in PD ◀── Started ─────────────────┘
//!  listen, heartbeats, balance
//! ```
//!
//! The coordinator is the node-wide task on core 0. Each shard claims the peers that it has recovered. A crash during a
//! migration can leave a region on two shards, so the coordinator picks one copy and has the other erased.

pub(crate) mod destroyed;
pub(crate) mod facts;
mod log_checkpoints;

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use arc_swap::ArcSwap;
use base::{CoreId, PeerId, RegionId, ShardId};
use engine::{DiskBudget, Engine};
use executor::{MailboxReceiver, MailboxSender};
use raftlog::LogConfig;
use service::ServiceResources;
use service::backup::BackupWorkers;
use service::cdc::CdcLimits;
use shard::{Claim, ConnectionOwners, CoreHost, CoreMessage, NodeShared, Tombstones};

use crate::ident::IdentFile;
use crate::{NodeConfig, NodeError, NodeIdent, NodeSettings};
use destroyed::DestroyedRangesFile;
use log_checkpoints::LogCheckpoints;

/// Opens the storage engines of a node's shards.
pub trait EngineSource: Send + Sync + 'static {
    /// Opens or creates the engine of `shard` in `dir`. Runs on the blocking pool.
    fn open(&self, shard: ShardId, dir: &Path) -> Result<Engine, String>;
    /// Returns 0 if `dir` has no engine, and otherwise a number that never falls. If each open raises it, older copies
    /// are detected. Changes no file, and runs on the blocking pool.
    fn generation(&self, shard: ShardId, dir: &Path) -> std::io::Result<u64>;
    /// Returns a number that each flush within a `generation` raises, and that no crash lowers. `known` is an earlier
    /// result for that generation. Runs on the blocking pool.
    fn progress(&self, _shard: ShardId, _dir: &Path, _generation: u64, _known: Option<u64>) -> std::io::Result<u64> {
        Ok(0)
    }
    /// Returns the budget that the engines use, for the other background work of the node. Called once per start.
    fn disk_budget(&self) -> Arc<DiskBudget> {
        Arc::default()
    }
    /// Returns whether the two directories share a device. Runs on the blocking pool.
    fn is_same_device(&self, data_dir: &Path, log_dir: &Path) -> bool {
        log_dir.starts_with(data_dir)
    }
    /// Sums the files in `data_dir` that [have user data](crate::has_user_data) by their keys. Runs on the blocking pool.
    fn encryption_usage(&self, _data_dir: &Path) -> std::io::Result<encryption::Usage> {
        Ok(encryption::Usage::new())
    }
    /// Runs [`encryption::keys_of_files`] on all that [may be encrypted](crate::may_be_encrypted), on the blocking pool.
    /// The node removes every other key, so the default suits only engines without encrypted files.
    fn keys_of_files(&self, _data_dir: &Path) -> std::io::Result<std::collections::BTreeSet<encryption::KeyId>> {
        Ok(Default::default())
    }
    /// Returns whether the engine's directory `dir` has the whole of `file`. Runs on the blocking pool.
    fn has_sst(&self, _dir: &Path, _file: &engine::SstFile) -> bool {
        true
    }
    /// Called before the directory of `shard` is deleted, for engines that keep their data elsewhere.
    fn on_removal(&self, _shard: ShardId) {}
    /// Sets the capacity of the block cache that the engines share. Runs on the blocking pool.
    fn resize_cache(&self, _bytes: u64) {}
    /// Receives the wall-clock time periodically, for TTL expiry.
    fn tick(&self, _unix_seconds: u64) {}
    /// Called when a peer becomes leader. Tests use it to check that a term has only one leader.
    fn on_leader(&self, _region: RegionId, _peer: PeerId, _term: u64) {}
}

/// The description of a node that is ready to serve.
#[derive(Clone, Debug, Default, serde::Serialize)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct NodeReady {
    pub store_id: u64,
    /// The advertised gRPC address.
    pub address: String,
    /// The URL of the status port.
    pub status: String,
    pub cores: usize,
    pub shards: u32,
    /// The I/O backend, and why it was chosen.
    pub io: String,
}

/// A start-up or shutdown command from the coordinator to a core.
pub(crate) enum ToCore {
    Open { shared: Arc<NodeShared>, config: Arc<shard::ShardConfig>, logs: Vec<LogConfig>, ident: NodeIdent },
    Serve { erase: Vec<(ShardId, RegionId)>, routes: Vec<(RegionId, Option<ShardId>)> },
    Drain,
    Close,
}

/// A core's progress report to the coordinator during start-up or shutdown.
pub(crate) enum FromCore {
    /// A shard that is being opened has a corrupt log. The reply says whether other replicas are to rebuild it.
    CorruptLog(shard::Reply<bool>),
    Opened {
        claims: Vec<Claim>,
        tombstones: Tombstones,
        /// Shards whose logs are corrupt and accept no records.
        corrupt: Vec<ShardId>,
        /// Peers that are known only from those logs.
        lost: Vec<(RegionId, PeerId)>,
    },
    Started,
    Failed,
    /// The core has transferred every leader that another node can take, or has timed out.
    LeadersEvicted(CoreId),
    /// The core has no RPCs in flight, or has exited.
    Drained(CoreId),
}

/// The receivers that a core takes when it starts.
pub(crate) struct CoreStart {
    pub(crate) commands: MailboxReceiver<ToCore>,
    pub(crate) mailbox: MailboxReceiver<CoreMessage>,
}

/// The state that all cores of a node share.
pub struct Node {
    pub(crate) config: NodeConfig,
    pub(crate) source: Arc<dyn EngineSource>,
    pub(crate) ident_file: IdentFile,
    /// The node's copy of the cluster facts, once it has reached PD.
    pub(crate) facts: arc_swap::ArcSwapOption<pd_client::FactsRecord>,
    /// Where PD was at the last store heartbeat. The configured members may all have been replaced since the start.
    pub(crate) pd_endpoints: ArcSwap<Vec<String>>,
    pub(crate) inheritance: OnceLock<pd_client::Inheritance>,
    /// The log directory, if it is on another device. Set before the shards open.
    pub(crate) log_disk: OnceLock<PathBuf>,
    /// Whether this node posts the notice of an upgrade that is neither finalized nor held.
    pub(crate) reminds_of_upgrade: AtomicBool,
    pub(crate) mailboxes: Vec<MailboxSender<CoreMessage>>,
    pub(crate) to_cores: Vec<MailboxSender<ToCore>>,
    pub(crate) to_coordinator: MailboxSender<FromCore>,
    starts: Mutex<Vec<Option<CoreStart>>>,
    pub(crate) from_cores: Mutex<Option<MailboxReceiver<FromCore>>>,
    pub(crate) on_ready: Box<dyn Fn(NodeReady) + Send + Sync>,
    failure: Mutex<Option<String>>,
    /// The current settings. Only `settings::Configurator` replaces them.
    pub(crate) settings: ArcSwap<NodeSettings>,
    /// Whether the disk could fill up between two ordinary polls.
    pub(crate) polls_disk_fast: AtomicBool,
    pub(crate) connections: Vec<net::ConnectionCounter>,
    pub(crate) connection_owners: Arc<ConnectionOwners>,
    pub(crate) services: Arc<ServiceResources>,
    pub(crate) backup_workers: Arc<BackupWorkers>,
    pub(crate) cdc_limits: Arc<CdcLimits>,
    pub(crate) log_checkpoints: LogCheckpoints,
    /// The rate limit for the reads of background comparisons.
    pub(crate) compare_io: base::TokenBucket,
    /// Takes requests to read the verdicts from PD, once the node serves.
    pub(crate) verdict_reloads: OnceLock<MailboxSender<shard::Reply<()>>>,
    pub(crate) destroyed_ranges: DestroyedRangesFile,
    /// The last result of [`EngineSource::encryption_usage`].
    pub(crate) encryption_usage: Mutex<Option<encryption::Usage>>,
}

impl Node {
    /// Creates a node without starting it. `on_ready` is called once, when clients can connect.
    pub fn new(
        config: NodeConfig,
        source: Arc<dyn EngineSource>,
        on_ready: impl Fn(NodeReady) + Send + Sync + 'static,
    ) -> Arc<Node> {
        let cores = config.cores.max(1);
        let settings = config.source.as_ref().map_or_else(|| NodeSettings::from(&config), |source| source.settings());
        let (mailboxes, mailbox_receivers): (Vec<_>, Vec<_>) =
            (0..cores).map(|_| executor::mailbox(config.mailbox_capacity)).unzip();
        let (to_cores, command_receivers): (Vec<_>, Vec<_>) = (0..cores).map(|_| executor::mailbox(4)).unzip();
        let (to_coordinator, from_cores) = executor::mailbox(cores * 4);
        let receivers = mailbox_receivers.into_iter().zip(command_receivers);
        let starts = receivers.map(|(mailbox, commands)| Some(CoreStart { commands, mailbox })).collect();
        Arc::new(Node {
            ident_file: IdentFile::new(config.data_dir.clone()),
            facts: Default::default(),
            pd_endpoints: ArcSwap::from_pointee(config.pd.clone()),
            inheritance: OnceLock::new(),
            log_disk: OnceLock::new(),
            reminds_of_upgrade: AtomicBool::new(false),
            settings: ArcSwap::from_pointee(settings),
            polls_disk_fast: AtomicBool::new(false),
            connection_owners: ConnectionOwners::new(cores, &config.shard),
            services: ServiceResources::new(&config.service),
            backup_workers: BackupWorkers::new(config.service.backup),
            cdc_limits: CdcLimits::new(config.service.cdc),
            log_checkpoints: LogCheckpoints::default(),
            compare_io: config.shard.compare.bucket(),
            verdict_reloads: OnceLock::new(),
            destroyed_ranges: DestroyedRangesFile::default(),
            encryption_usage: Mutex::default(),
            config,
            source,
            mailboxes,
            to_cores,
            to_coordinator,
            starts: Mutex::new(starts),
            from_cores: Mutex::new(Some(from_cores)),
            on_ready: Box::new(on_ready),
            failure: Mutex::new(None),
            connections: (0..cores).map(|_| net::ConnectionCounter::new()).collect(),
        })
    }

    /// Returns the error that stopped the node, if any.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the cluster's values if the node has ended, before it opened a shard, because its absent keys inherit them.
    /// The caller must then run a new node with them.
    pub fn inheritance(&self) -> Option<&pd_client::Inheritance> {
        self.inheritance.get()
    }

    /// Returns the current settings.
    pub(crate) fn settings(&self) -> Arc<NodeSettings> {
        self.settings.load_full()
    }

    pub(crate) fn fail(&self, reason: String) {
        tracing::error!(%reason, "stopping the node after a fatal error");
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(reason);
        executor::request_shutdown();
    }

    pub(crate) fn take_start(&self, core: CoreId) -> Option<CoreStart> {
        self.starts.lock().unwrap_or_else(PoisonError::into_inner)[usize::from(core.0)].take()
    }
}

/// Stops a node that has learned of its removal from the cluster, unless it has no peers. Other removed stores may give
/// those peers a quorum, with which they would serve outdated data.
pub(crate) fn stop_removed(node: &Node, host: &CoreHost) {
    if node.failure().is_none() && !host.routes().is_empty() {
        node.fail(NodeError::Removed.to_string());
    }
}
