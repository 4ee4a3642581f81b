//! The settings of a node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use crate::balance::BalanceConfig;
use pd_client::PdOptions;
use raftlog::LogConfig;
use shard::{ApiMode, ShardConfig, SnapshotConfig};

use crate::DiskConfig;

/// The TiKV version reported to PD and clients. BR 8.5 refuses stores older than 8.2.
pub(crate) const ANNOUNCED_VERSION: &str = "8.5.0";

/// The default capacity of a core's mailbox, in messages.
pub const DEFAULT_MAILBOX_CAPACITY: usize = 4096;

/// The configuration of a node.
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
    /// The initial limits, which [`ConfigSource::update`] can replace.
    pub disk: DiskConfig,
    pub cores: usize,
    /// The capacity of a core's mailbox. When it is full, Raft messages are dropped, requests are rejected, and other
    /// messages wait at their sender.
    pub mailbox_capacity: usize,
    /// The API version, which determines how raw keys and values are encoded.
    pub api: ApiMode,
    /// `metapb.Store.labels`.
    pub labels: Vec<(String, String)>,
    pub shard: ShardConfig,
    pub snapshots: SnapshotConfig,
    pub log: LogConfig,
    /// Settings of the gRPC server and the status port. Outgoing connections use the same certificates.
    pub server: net::ServerConfig,
    /// The interval of region heartbeats (`raftstore.pd-heartbeat-tick-interval`).
    pub region_heartbeat: std::time::Duration,
    /// The interval of store heartbeats (`raftstore.pd-store-heartbeat-tick-interval`).
    pub store_heartbeat: std::time::Duration,
    /// Serves `/config` on the status port. Without it, that path does not exist.
    pub source: Option<Arc<dyn ConfigSource>>,
    /// The memory budget, for `/metrics`.
    pub memory_budget: MemoryBudget,
    /// Settings of load balancing between cores.
    pub balance: BalanceConfig,
    /// The seed for election timeouts and other random choices. 0 picks a random seed.
    pub seed: u64,
}

impl NodeConfig {
    /// Returns the settings for outgoing connections.
    pub(crate) fn channel_config(&self) -> net::ChannelConfig {
        net::ChannelConfig { tls: self.server.tls.clone(), ..Default::default() }
    }
}

/// The configuration as an administrator sees it, by key.
pub trait ConfigSource: std::fmt::Debug + Send + Sync {
    /// Returns the effective configuration as JSON.
    fn document(&self) -> String;
    /// Sets all of these dotted keys or none. Returns the disk limits from now on, or the reason for the refusal.
    fn update(&self, changes: &serde_json::Map<String, serde_json::Value>) -> Result<DiskConfig, String>;
    /// Returns the current `basalt.latency-target`.
    fn latency_target(&self) -> std::time::Duration;
    /// Returns the current `basalt.slow-request-threshold`.
    fn slow_request_threshold(&self) -> std::time::Duration;
}

/// The memory that a node may use, and how it is divided.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The whole budget.
    pub total_bytes: u64,
    /// Name and bytes of each part, for all cores together.
    pub parts: Vec<(&'static str, u64)>,
}
