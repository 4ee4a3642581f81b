//! Configuration of a PD member.

use crate::storage::JournalConfig;
use pd_core::raft::Faults;
use pd_core::schedule::ScheduleConfig;
use serde_json::Value;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The version that PD reports: the TiKV release whose RPCs it serves. Clients would expect more of a later one.
pub const ANNOUNCED_VERSION: &str = "v8.5.0";

/// The value reported as the Git hash. Nodes recognize Basalt's PD by it and then monitor it more closely.
pub(crate) const ANNOUNCED_HASH: &str = "basalt";

/// Configuration of one member. The names in parentheses are PD's keys.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct PdConfig {
    /// The listen address (`client-urls`). Port 0 picks a free port.
    #[default(SocketAddr::from(([127, 0, 0, 1], 2379)))]
    pub listen: SocketAddr,
    /// Further listen addresses (`client-urls`, `peer-urls`), which serve the same as `listen`.
    pub also_listen: Vec<SocketAddr>,
    /// The URL advertised to clients: `http://host:port`, or `https://` with TLS (`advertise-client-urls`). Clients
    /// must be able to reach it. It defaults to the bound address, which then must not be 0.0.0.0.
    pub advertise_url: Option<String>,
    /// The directory of the journal (`data-dir`).
    #[default(PathBuf::from("pd"))]
    pub data_dir: PathBuf,
    /// The member's name (`name`).
    #[default("pd")]
    pub name: String,
    /// The names and URLs of all initial members, including this one (`initial-cluster`); empty for a single member. A
    /// data directory belongs to the group that it was bootstrapped in and tracks later membership changes. The URLs
    /// given here override the persisted ones.
    pub initial_cluster: Vec<(String, String)>,
    /// Whether `initial_cluster` has peer URLs, which are used only until a member has published its advertised URL.
    pub has_peer_urls: bool,
    /// URLs of members of a running group (`join`). A member with an empty data directory joins that group; any other
    /// member stays in its own.
    pub join: Vec<String>,
    /// Replaces the data directory's group with a new group of this member alone (`force-new-cluster`). The value is
    /// the id of the old group. It may be 0 unless that group was forced itself.
    pub force_new_cluster: Option<u64>,
    /// The Raft tick interval.
    #[default(Duration::from_millis(50))]
    pub raft_tick: Duration,
    /// Ticks without a leader before a member grants a vote. A lease lasts 0.9 × (ticks − 1). Members campaign after at
    /// least two more ticks and before twice as many. With 50 ms and 8 ticks, a dead leader is replaced in 0.5 to 0.8
    /// s, and so is one that pauses for 0.4 s.
    #[default(8)]
    pub raft_election_ticks: u32,
    /// Time by which campaigns and the leader's quorum checks are delayed (`--election-delay`). The lease is unchanged,
    /// so members may differ in it.
    pub election_delay: Duration,
    /// The number of replicas per region (`replication.max-replicas`). A value set over HTTP overrides it.
    #[default(3)]
    pub max_replicas: u32,
    /// Scheduling settings (`schedule`, `replication`). Values set over HTTP override them.
    pub schedule: ScheduleConfig,
    /// Items for [`ScheduleConfig::set`], which the first leader of a new cluster stores as if they were set over HTTP.
    pub initial_settings: Vec<(String, Value)>,
    /// The keyspaces that a leader creates if they are missing (`keyspace.pre-alloc`).
    pub initial_keyspaces: Vec<String>,
    /// The settings of the process. Without them, the log level cannot be changed.
    pub process: Option<Arc<dyn ProcessConfig>>,
    /// The maximum size of the keys and values that clients store in PD's memory (`quota-backend-bytes`).
    #[default(256 << 20)]
    pub quota_backend_bytes: usize,
    /// The number of regions from which new ones are refused.
    #[default(1_000_000)]
    pub regions_max: usize,
    /// Journal settings.
    pub journal: JournalConfig,
    /// Server limits and certificates. With certificates the port accepts only TLS.
    pub server: net::ServerConfig,
    /// The keys that inherit the cluster's value.
    pub absent: pd_client::AbsentKeys,
    /// The configured names, which also apply to an inherited mode of authorization.
    pub server_names: pd_client::ServerNames,
    /// Injected bugs, for tests.
    pub faults: Faults,
}

/// The settings of the process that runs a member.
pub trait ProcessConfig: std::fmt::Debug + Send + Sync {
    /// Returns them as a JSON object with the sections of PD's configuration file.
    fn document(&self) -> Value;
    /// Changes the log level until the process exits, or returns the reason for the refusal.
    fn set_log_level(&self, level: &Value) -> Result<(), String>;
}
