//! The settings of a node.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::ShardId;
use pd_client::PdOptions;
use raftlog::LogConfig;
use service::ServiceConfig;
use shard::{ApiMode, ShardConfig, SnapshotConfig};

/// The TiKV version reported to PD and clients. BR 8.5 refuses stores older than 8.2.
pub(crate) const ANNOUNCED_VERSION: &str = "8.5.0";

/// The default capacity of a core's mailbox, in messages.
pub const DEFAULT_MAILBOX_CAPACITY: usize = 4096;

/// The configuration of a node at its start. Read what can change from the current [`NodeSettings`].
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct NodeConfig {
    /// The listen address for clients and other nodes. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// The advertised address, `host:port`. If empty, the bound address is advertised. A wildcard host is replaced by
    /// the IP address from which the node reaches PD.
    pub advertise: String,
    /// The listen address of the status port. Port 0 picks a free port.
    pub status_listen: SocketAddr,
    /// Like `advertise`, for the status port. A wildcard host is replaced by that of the advertised address.
    pub advertise_status: String,
    /// PD's addresses, `host:port`.
    pub pd: Vec<String>,
    pub pd_options: PdOptions,
    /// Whether the node only joins an existing cluster and never bootstraps one.
    pub join_only: bool,
    pub data_dir: PathBuf,
    pub log_dir: LogDirConfig,
    pub disk: DiskConfig,
    pub cores: usize,
    /// The capacity of a core's mailbox. When it is full, Raft messages are dropped, requests are rejected, and other
    /// messages wait at their sender.
    pub mailbox_capacity: usize,
    /// The API version, which determines how raw keys and values are encoded.
    pub api: ApiMode,
    /// The keys of the cluster facts that inherit the cluster's value.
    pub absent: pd_client::AbsentKeys,
    /// `metapb.Store.labels`.
    pub labels: Vec<(String, String)>,
    pub shard: ShardConfig,
    pub service: ServiceConfig,
    pub snapshots: SnapshotConfig,
    pub log: LogConfig,
    /// Settings of the gRPC server and the status port. Outgoing connections use the same certificates.
    pub server: net::ServerConfig,
    /// The interval of region heartbeats (`raftstore.pd-heartbeat-tick-interval`).
    pub region_heartbeat: std::time::Duration,
    /// The interval of store heartbeats (`raftstore.pd-store-heartbeat-tick-interval`).
    pub store_heartbeat: std::time::Duration,
    /// Serves `/config` on the status port, and gives the settings. Without it, that path does not exist.
    pub source: Option<Arc<dyn ConfigSource>>,
    /// The memory budget, for `/metrics`.
    pub memory_budget: MemoryBudget,
    /// Settings of load balancing between cores.
    pub balance: BalanceConfig,
    /// The seed for election timeouts and other random choices. 0 picks a random seed.
    pub seed: u64,
}

impl NodeConfig {
    /// Returns the node's data keys. The engines must have been given the same handle as the Raft logs.
    pub(crate) fn encryption(&self) -> &encryption::Encryption {
        &self.log.encryption
    }

    /// Returns the settings for outgoing connections.
    pub(crate) fn channel_config(&self) -> net::ChannelConfig {
        net::ChannelConfig { tls: self.server.tls.clone(), ..Default::default() }
    }
}

/// The part of a node's configuration that holds the settings that can change at run time. A change replaces all of it.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "these are fields of `NodeConfig`")]
pub struct NodeSettings {
    pub disk: DiskConfig,
    pub shard: ShardConfig,
    pub service: ServiceConfig,
    pub snapshots: SnapshotConfig,
    pub region_heartbeat: Duration,
    pub store_heartbeat: Duration,
    pub memory_budget: MemoryBudget,
    /// `gc.ratio-threshold`.
    pub gc_ratio: f64,
    /// The settings of the storage engines. Without them, the engines keep those that they were opened with.
    pub engines: Option<EngineSettings>,
}

impl From<&NodeConfig> for NodeSettings {
    fn from(config: &NodeConfig) -> NodeSettings {
        NodeSettings {
            disk: config.disk,
            shard: config.shard.clone(),
            service: config.service,
            snapshots: config.snapshots,
            region_heartbeat: config.region_heartbeat,
            store_heartbeat: config.store_heartbeat,
            memory_budget: config.memory_budget.clone(),
            gc_ratio: shard::NodeResources::DEFAULT_GC_RATIO,
            engines: None,
        }
    }
}

/// The settings of the storage engines that can change at run time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EngineSettings {
    /// `storage.block-cache.capacity`.
    pub block_cache_bytes: u64,
    /// `rocksdb.max-background-jobs`.
    pub background_jobs: i32,
    /// `gc.enable-compaction-filter`.
    pub has_compaction_filter: bool,
}

/// The file in the data directory that keeps the settings that were changed at run time.
pub const OVERRIDES_FILE: &str = "overrides.json";

/// An administrator's change of the configuration.
#[derive(Clone, Debug)]
pub enum ConfigChange {
    /// Overrides keys.
    Set {
        /// The values of dotted keys. `null` ends the override of a key.
        values: serde_json::Map<String, serde_json::Value>,
        /// Whether the change outlasts a restart.
        is_persistent: bool,
    },
    /// Reads the configuration file again.
    Reload,
}

/// One state of the configuration as an administrator sees it, by key. It never changes.
pub trait ConfigSource: std::fmt::Debug + Send + Sync {
    /// Returns the settings that follow from it.
    fn settings(&self) -> NodeSettings;
    /// Returns the effective configuration as JSON.
    fn document(&self) -> String;
    /// Describes the overridden keys as JSON.
    fn overrides(&self) -> String;
    /// Returns whether any override outlasts a restart.
    fn has_stored(&self) -> bool;
    /// Returns the contents of [`OVERRIDES_FILE`].
    fn stored(&self) -> Vec<u8>;
    /// Returns the state after `change` with the warnings about it, or the reason for the refusal. Has no effect, and runs
    /// on the blocking pool.
    fn after(&self, change: &ConfigChange) -> Result<(Arc<dyn ConfigSource>, Vec<String>), String>;
    /// Applies what belongs to the process and not to the node, such as the log level.
    fn activate(&self) {}
}

/// The memory that a node may use, and how it is divided.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The whole budget.
    pub total_bytes: u64,
    /// Name and bytes of each part, for all cores together.
    pub parts: Vec<(&'static str, u64)>,
}

/// Settings of [`BalancePolicy`](crate::BalancePolicy).
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct BalanceConfig {
    /// Interval between rounds; zero disables load balancing. Each round visits the active regions of every core.
    #[default(Duration::from_secs(2))]
    pub interval: Duration,
    /// Consecutive rounds for which the same core must be overloaded. Shorter bursts end before a migration would.
    #[default(5)]
    pub rounds: u32,
    /// Overload threshold in percent of the mean core load. Latency suffers from saturation, not from imbalance, so a
    /// small excess is not worth a copy.
    #[default(130)]
    pub overload_percent: u64,
    /// The node's total load per round below which nothing migrates. The default is about 1,000 requests per second.
    #[default(2000)]
    pub load_min: u64,
    /// How long a migrated region stays in place.
    #[default(Duration::from_secs(60))]
    pub cooldown: Duration,
    /// Whether the node reports its load to PD. If not, it behaves as under a PD that does not schedule cores.
    #[default(true)]
    pub reports_to_pd: bool,
}

/// Limits on a node's disk usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskConfig {
    /// The maximum size of the store's SSTs and Raft logs, in bytes (`raftstore.capacity`). 0 means the whole disk.
    pub capacity_bytes: u64,
    /// The space to keep free, in bytes (`storage.reserve-space`). With less free, client writes that add data are
    /// rejected. The default is 5 GiB or a twentieth of the capacity, whichever is less, but up to a tenth of the
    /// capacity on a node with many cores. 0 disables the check.
    pub reserve_bytes: Option<u64>,
}

/// Where a node's Raft logs should be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogDirConfig {
    /// An absolute path (`raft-engine.dir`), or `None` for the data directory.
    pub path: Option<PathBuf>,
    /// Whether a start moves existing logs there (`basalt.move-raft-logs`).
    pub may_move: bool,
}

impl LogDirConfig {
    /// Returns the path, unless it is the data directory.
    pub(crate) fn wanted(&self, data_dir: &Path) -> Option<&Path> {
        self.path.as_deref().filter(|path| *path != data_dir)
    }
}

/// Returns the directory of a shard.
pub fn shard_dir(data_dir: &Path, shard: ShardId) -> PathBuf {
    data_dir.join(format!("shard-{:03}", shard.0))
}
