//! The settings of a node.

use std::net::SocketAddr;
use std::path::PathBuf;

use pd_client::PdOptions;
use raftlog::LogConfig;
use shard::spread::SpreadConfig;
use shard::{ApiMode, ShardConfig, SnapshotConfig};

use crate::DiskConfig;

/// Version that we announce: 8.1, so that later protocol duties are not owed (design.md, "Formats").
pub(crate) const ANNOUNCED_VERSION: &str = "8.1.0";

/// Usual room of a core's mailbox, in letters.
pub const MAILBOX_LETTERS: usize = 4096;

/// Everything that a node is told.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Where clients and other nodes connect; port 0 picks a free one.
    pub listen: SocketAddr,
    /// The address that clients are told, `host:port`; empty is the one that was bound.
    pub advertise: String,
    /// Where the status page is; port 0 picks a free one.
    pub status_listen: SocketAddr,
    /// PD's addresses, `host:port`.
    pub pd: Vec<String>,
    /// How the node follows PD's members.
    pub pd_options: PdOptions,
    /// The cluster must be there already: the node does not make its first region.
    pub joins: bool,
    /// Everything that the node keeps.
    pub data_dir: PathBuf,
    /// How much of the disk it takes.
    pub disk: DiskConfig,
    /// Number of cores.
    pub cores: usize,
    /// Letters that wait for a core at most. Beyond, raft messages are lost and requests refused, and the rest waits at its sender.
    pub mailbox_letters: usize,
    /// Raw keys and values.
    pub api: ApiMode,
    /// `metapb.Store.labels`.
    pub labels: Vec<(String, String)>,
    /// Settings of each shard.
    pub shard: ShardConfig,
    /// What snapshots may take.
    pub snapshots: SnapshotConfig,
    /// Settings of each raft log.
    pub log: LogConfig,
    /// Settings of the gRPC server and the status port. Its certificates are also those of the connections that the node
    /// makes: to PD, and to other nodes.
    pub server: net::ServerConfig,
    /// Time between a leader's reports to PD (`raftstore.pd-heartbeat-tick-interval`).
    pub region_heartbeat: std::time::Duration,
    /// Time between the node's reports to PD (`raftstore.pd-store-heartbeat-tick-interval`).
    pub store_heartbeat: std::time::Duration,
    /// The document that the status port gives as `/config`.
    pub config_json: String,
    /// The memory budget, for `/metrics`.
    pub memory_budget: MemoryBudget,
    /// When regions change their core because of load.
    pub spread: SpreadConfig,
    /// Draws of this node: election time-outs and the like. 0 draws the seed, too.
    pub seed: u64,
}

impl NodeConfig {
    /// Settings of the connections that the node makes.
    pub(crate) fn channels(&self) -> net::ChannelConfig {
        net::ChannelConfig { tls: self.server.tls.clone(), ..Default::default() }
    }
}

/// The memory that a node may use, and how it is divided.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The whole budget.
    pub total_bytes: u64,
    /// Name and bytes of each part, for all cores together.
    pub parts: Vec<(&'static str, u64)>,
}
