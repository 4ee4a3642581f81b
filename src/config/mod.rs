//! Configuration: defaults, then a TOML file, then the environment, then flags.
//!
//! A key that means what one of TiKV's means bears TiKV's name. Other keys of TiKV are accepted with one warning, so
//! that a TiKV file starts a node; keys that neither knows are an error. Under `security` no key is ignored.

mod effective;
mod machine;
mod security;
mod sizing;
#[cfg(test)]
mod tests;
mod validate;
mod values;

use std::path::Path;
use std::time::Duration;

use engine::rocks::{Compression, RocksOptions};
use pd_client::PdOptions;
use serde::{Deserialize, Serialize};
use shard::{ApiMode, GcConfig, MaintenanceConfig, PessimisticConfig, ShardConfig, SnapshotConfig};
use toml::Value;

pub use machine::Machine;
pub use sizing::Sizing;
use values::{bytes, bytes_or_default, compression, flag, labels, number, size, span, sst_compression, text};

/// The store label that names an injected fault.
pub const FAULT_LABEL: &str = "injected-fault";
/// The variable for `memory-usage-limit`, which is in no section.
pub const MEMORY_LIMIT_VARIABLE: &str = "BASALT_MEMORY_USAGE_LIMIT";

/// Any error on its way to standard error.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// What a node can be told. One field per key; `None` leaves the value to [`Sizing`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// `memory-usage-limit`.
    pub memory_limit: Option<u64>,
    /// `rocksdb.max-background-jobs`.
    pub background_jobs: Option<u64>,
    /// Compaction checks, the scrub and flow control, for the whole node.
    pub maintenance: MaintenanceConfig,
    /// `pessimistic-txn.in-memory-instance-size-limit`.
    pub lock_memory: Option<u64>,
    /// `storage.api-version`: 1 or 2.
    pub api_version: u64,
    /// `storage.enable-ttl`.
    pub enable_ttl: bool,
    /// `coprocessor.region-max-size`.
    pub region_max_size: u64,
    /// `coprocessor.region-split-size`.
    pub region_split_size: u64,
    /// `coprocessor.region-max-keys`.
    pub region_max_keys: u64,
    /// `coprocessor.region-split-keys`.
    pub region_split_keys: u64,
    /// `coprocessor.batch-split-limit`.
    pub batch_split_limit: u64,
    /// `raftstore.region-split-check-diff`.
    pub region_split_check_diff: u64,
    /// `raftstore.raft-entry-max-size`.
    pub raft_entry_max_size: u64,
    /// `raftstore.pd-heartbeat-tick-interval`.
    pub pd_heartbeat: Duration,
    /// `raftstore.pd-store-heartbeat-tick-interval`.
    pub pd_store_heartbeat: Duration,
    /// `pd.update-interval`, at least 100 ms, and `pd.enable-forwarding`.
    pub pd: PdOptions,
    /// `server.grpc-compression-type`: `none` or `gzip`.
    pub gzip: bool,
    /// `storage.block-cache.capacity`.
    pub block_cache: Option<u64>,
    /// `basalt.row-cache`: memory for rows that were read lately, of all shards together.
    pub row_cache: Option<u64>,
    /// `basalt.block-size`: of the data blocks of new SSTs, from 1 KiB to 1 MiB.
    pub block_size: usize,
    /// `basalt.bottommost-compression`: `lz4` or `zstd`.
    pub bottommost_compression: Compression,
    /// `basalt.replay-cap`: log that a restart may have to replay, per shard.
    pub replay_cap: Option<u64>,
    /// `basalt.flush-min-size`: memtables at which a shard with little data flushes.
    pub flush_min: u64,
    /// `basalt.log-stall`: how long a log write may take before leaders are given up.
    pub log_stall: Duration,
    /// `basalt.log-sync`: `auto`, `fdatasync` or `dsync`.
    pub log_sync: String,
    /// `basalt.log-segment-size`.
    pub log_segment: Option<u64>,
    /// `server.snap-io-max-bytes-per-sec`: bytes per second, at least 1 MiB, or 0 for no bound.
    pub snapshots: SnapshotConfig,
    /// `basalt.gc-life-time`, at least 1 s, or 0s for none; `basalt.gc-poll-interval`; and `basalt.gc-io-max-bytes-per-sec`: at
    /// least 1 MiB, or 0 for no bound.
    pub gc: GcConfig,
    /// `pessimistic-txn.pipelined`, `in-memory` and `in-memory-peer-size-limit`.
    pub pessimistic: PessimisticConfig,
    /// `resolved-ts.advance-ts-interval`: at least 100 ms, or 0s for never.
    pub resolve_every: Duration,
    /// `gc.enable-compaction-filter`.
    pub gc_in_compactions: bool,
    /// `raftstore.capacity` and `storage.reserve-space`.
    pub disk: server::DiskConfig,
    /// `server.labels`.
    pub labels: Vec<(String, String)>,
    /// `security.ca-path`, `cert-path`, `key-path`, `cert-allowed-cn`.
    pub security: net::TlsConfig,
}

impl Default for Config {
    fn default() -> Self {
        let (shard, rocks) = (ShardConfig::default(), RocksOptions::default());
        Config {
            memory_limit: None,
            background_jobs: None,
            maintenance: MaintenanceConfig::default(),
            lock_memory: None,
            api_version: 1,
            enable_ttl: false,
            region_max_size: shard.region_max_bytes,
            region_split_size: shard.region_split_bytes,
            region_max_keys: shard.region_max_keys,
            region_split_keys: shard.region_split_keys,
            batch_split_limit: shard.batch_split_limit as u64,
            region_split_check_diff: shard.split_check_diff_bytes,
            raft_entry_max_size: shard.entry_max_bytes,
            pd_heartbeat: Duration::from_secs(60),
            pd_store_heartbeat: Duration::from_secs(10),
            pd: PdOptions::default(),
            gzip: false,
            block_cache: None,
            row_cache: None,
            block_size: rocks.block_bytes,
            bottommost_compression: rocks.bottommost_compression,
            replay_cap: None,
            flush_min: shard.flush_bytes_min,
            log_stall: shard.log_stall,
            log_sync: "auto".into(),
            log_segment: None,
            snapshots: SnapshotConfig::default(),
            gc: GcConfig::default(),
            pessimistic: PessimisticConfig::default(),
            resolve_every: shard.advance_ts_interval,
            gc_in_compactions: true,
            disk: server::DiskConfig::default(),
            labels: Vec::new(),
            security: net::TlsConfig::default(),
        }
    }
}

/// Sections of TiKV's configuration. A key in one of them that Basalt has no use for is accepted with a warning.
const TIKV_SECTIONS: [&str; 25] = [
    "backup",
    "backup-stream",
    "causal-ts",
    "cdc",
    "coprocessor",
    "coprocessor-v2",
    "gc",
    "import",
    "in-memory-engine",
    "log",
    "log-backup",
    "memory",
    "pd",
    "pessimistic-txn",
    "quota",
    "raft-engine",
    "raftdb",
    "raftstore",
    "readpool",
    "resolved-ts",
    "resource-control",
    "resource-metering",
    "rocksdb",
    "server",
    "storage",
];

impl Config {
    /// Defaults, then `file`, then variables named like `BASALT_COPROCESSOR__REGION_MAX_KEYS`.
    pub fn load(file: Option<&Path>) -> Result<Config, Error> {
        let mut config = Config::default();
        let mut unused = Vec::new();
        if let Some(file) = file {
            let text = std::fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
            let table: toml::Table = text.parse().map_err(|error| format!("{}: {error}", file.display()))?;
            config.take_table("", &table, &mut unused).map_err(|error| format!("{}: {error}", file.display()))?;
        }
        config.take_environment(|_| true)?;
        if !unused.is_empty() {
            tracing::warn!(keys = unused.join(" "), "keys of TiKV that Basalt does not need");
        }
        config.check()?;
        Ok(config)
    }

    /// The `security` keys of the environment, for a role that reads no other keys.
    ///
    /// # Errors
    /// As [`Config::load`], for a key that is unknown or cannot be honoured.
    pub fn security_from_environment() -> Result<net::TlsConfig, Error> {
        let mut config = Config::default();
        config.take_environment(security::is_security_key)?;
        Ok(config.security)
    }

    fn take_environment(&mut self, is_wanted: impl Fn(&str) -> bool) -> Result<(), String> {
        for (name, value) in std::env::vars_os() {
            let name = name.to_string_lossy();
            let Some(key) = key_of_variable(&name).filter(|key| is_wanted(key)) else { continue };
            let value = value.into_string().map_err(|_| format!("{name}: the value is not UTF-8"))?;
            if !self.take(&key, &Value::String(value)).map_err(|error| format!("{name}: {error}"))? {
                return Err(format!("{name}: there is no key `{key}`"));
            }
        }
        Ok(())
    }

    fn take_table(&mut self, prefix: &str, table: &toml::Table, unused: &mut Vec<String>) -> Result<(), String> {
        for (name, value) in table {
            let key = if prefix.is_empty() { name.clone() } else { format!("{prefix}.{name}") };
            if self.take(&key, value)? {
                continue;
            }
            match value {
                Value::Table(inner) => self.take_table(&key, inner, unused)?,
                _ if known_to_tikv(&key) => unused.push(key),
                _ => return Err(format!("there is no key `{key}`")),
            }
        }
        Ok(())
    }

    /// Sets one key; false if it is none of ours.
    fn take(&mut self, key: &str, value: &Value) -> Result<bool, String> {
        if security::is_security_key(key) {
            return security::take(&mut self.security, key, value);
        }
        let maintenance = &mut self.maintenance;
        match key {
            "memory-usage-limit" => self.memory_limit = bytes_or_default(key, value)?,
            "rocksdb.max-background-jobs" => self.background_jobs = Some(number(key, value)?),
            "raftstore.region-compact-check-interval" => maintenance.check_interval = span(key, value)?,
            "storage.ttl-check-poll-interval" => maintenance.ttl_interval = span(key, value)?,
            "basalt.scrub-max-bytes-per-sec" => maintenance.scrub_bytes_per_second = bytes(key, value)?,
            "basalt.scrub-interval" => maintenance.scrub_interval = span(key, value)?,
            "storage.flow-control.enable" => maintenance.flow_control = flag(key, value)?,
            "storage.flow-control.l0-files-threshold" => maintenance.l0_files_threshold = number(key, value)?,
            "storage.flow-control.soft-pending-compaction-bytes-limit" => {
                maintenance.soft_pending_bytes = bytes(key, value)?
            }
            "storage.flow-control.hard-pending-compaction-bytes-limit" => {
                maintenance.hard_pending_bytes = bytes(key, value)?
            }
            "storage.api-version" => self.api_version = number(key, value)?,
            "storage.enable-ttl" => self.enable_ttl = flag(key, value)?,
            "storage.reserve-space" => self.disk.reserve_bytes = Some(bytes(key, value)?),
            "raftstore.capacity" => self.disk.capacity_bytes = bytes(key, value)?,
            "storage.block-cache.capacity" => self.block_cache = bytes_or_default(key, value)?,
            "coprocessor.region-max-size" => self.region_max_size = bytes(key, value)?,
            "coprocessor.region-split-size" => self.region_split_size = bytes(key, value)?,
            "coprocessor.region-max-keys" => self.region_max_keys = number(key, value)?,
            "coprocessor.region-split-keys" => self.region_split_keys = number(key, value)?,
            "coprocessor.batch-split-limit" => self.batch_split_limit = number(key, value)?,
            "raftstore.region-split-check-diff" => self.region_split_check_diff = bytes(key, value)?,
            "raftstore.raft-entry-max-size" => self.raft_entry_max_size = bytes(key, value)?,
            "raftstore.pd-heartbeat-tick-interval" => self.pd_heartbeat = span(key, value)?,
            "raftstore.pd-store-heartbeat-tick-interval" => self.pd_store_heartbeat = span(key, value)?,
            "pd.update-interval" => self.pd.update_interval = span(key, value)?,
            "pd.enable-forwarding" => self.pd.enable_forwarding = flag(key, value)?,
            "server.grpc-compression-type" => self.gzip = compression(key, value)?,
            "server.snap-io-max-bytes-per-sec" => self.snapshots.bytes_per_second = bytes(key, value)?,
            "server.labels" => self.labels = labels(key, value)?,
            "pessimistic-txn.pipelined" => self.pessimistic.pipelined = flag(key, value)?,
            "pessimistic-txn.in-memory" => self.pessimistic.in_memory = flag(key, value)?,
            "pessimistic-txn.in-memory-peer-size-limit" => self.pessimistic.region_bytes_max = size(key, value)?,
            "pessimistic-txn.in-memory-instance-size-limit" => self.lock_memory = Some(bytes(key, value)?),
            "resolved-ts.advance-ts-interval" => self.resolve_every = span(key, value)?,
            "gc.enable-compaction-filter" => self.gc_in_compactions = flag(key, value)?,
            "basalt.gc-life-time" => self.gc.life_time = span(key, value)?,
            "basalt.gc-poll-interval" => self.gc.poll_interval = span(key, value)?,
            "basalt.gc-io-max-bytes-per-sec" => self.gc.bytes_per_second = bytes(key, value)?,
            "basalt.row-cache" => self.row_cache = Some(bytes(key, value)?),
            "basalt.block-size" => self.block_size = size(key, value)?,
            "basalt.bottommost-compression" => self.bottommost_compression = sst_compression(key, value)?,
            "basalt.replay-cap" => self.replay_cap = Some(bytes(key, value)?),
            "basalt.flush-min-size" => self.flush_min = bytes(key, value)?,
            "basalt.log-stall" => self.log_stall = span(key, value)?,
            "basalt.log-sync" => self.log_sync = text(key, value)?,
            "basalt.log-segment-size" => self.log_segment = Some(bytes(key, value)?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// How raw keys and values are written.
    pub fn api(&self) -> ApiMode {
        match (self.api_version, self.enable_ttl) {
            (2, _) => ApiMode::V2,
            (_, true) => ApiMode::V1Ttl,
            (_, false) => ApiMode::V1,
        }
    }

    /// How log writes are made durable; `None` lets a probe choose.
    fn sync(&self) -> Result<Option<executor::LogSync>, String> {
        match self.log_sync.as_str() {
            "auto" => Ok(None),
            "fdatasync" => Ok(Some(executor::LogSync::Fdatasync)),
            "dsync" => Ok(Some(executor::LogSync::Dsync)),
            other => Err(format!("basalt.log-sync is `{other}`; it is auto, fdatasync or dsync")),
        }
    }
}

/// The key that an environment variable sets. Any name that begins like a security key counts, so that a misspelt one is refused.
fn key_of_variable(name: &str) -> Option<String> {
    let path = name.strip_prefix("BASALT_")?;
    let key = path.to_lowercase().replace("__", ".").replace('_', "-");
    (path.contains("__") || name == MEMORY_LIMIT_VARIABLE || security::is_security_key(&key)).then_some(key)
}

fn known_to_tikv(key: &str) -> bool {
    let section = key.split('.').next().unwrap_or_default();
    TIKV_SECTIONS.contains(&section) || key == "slow-log-threshold"
}

/// The line that a starting process prints when it is ready.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeLine {
    /// Store id.
    pub store_id: u64,
    /// Where clients connect.
    pub address: String,
    /// The status page.
    pub status: String,
    /// Process id.
    pub pid: u32,
    /// Cores.
    pub cores: usize,
    /// The I/O backend and why.
    pub io: String,
    /// The fault that `--plant` injects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub injected_fault: Option<String>,
}
