//! Documents that show a node's configuration: `/config`, `--config-info` and `--print-sample-config`.

use anyhow::Result;
use serde_json::{Value, json};

use super::keys::KEYS;
use super::values::format_size;
use super::{Config, FAULT_LABEL, GrpcCompression, Sizing};

impl Config {
    /// Returns the JSON document that PD, TiDB and client tests read from the status port. It has every key.
    pub(super) fn to_json(&self, sizing: &Sizing) -> Value {
        let values = json!(Config {
            memory_limit: Some(sizing.budget.total_bytes),
            grpc_compression: if sizing.server.gzip { GrpcCompression::Gzip } else { GrpcCompression::None },
            stream_window_size: sizing.server.stream_window_bytes.into(),
            background_jobs: Some(sizing.background_jobs),
            cdc_memory: Some(sizing.service.cdc.memory_bytes),
            log_backup_memory: Some(sizing.service.log_backup.memory_bytes),
            backup_threads: Some(sizing.service.backup.threads as u64),
            gc_bytes_per_second: self.gc_bytes_per_second.or(Some(shard::GcConfig::default().bytes_per_second)),
            scrub_bytes_per_second: self
                .scrub_bytes_per_second
                .or(Some(shard::MaintenanceConfig::default().scrub_bytes_per_second)),
            block_cache: Some(sizing.block_cache_bytes),
            enable_ttl: self.enable_ttl || self.api_version == 2,
            data_encryption_method: sizing.log.encryption.method(),
            max_key_size: sizing.shard.key_bytes_max as u64,
            raft_entry_max_size: sizing.shard.entry_max_bytes,
            region_max_size: Some(sizing.shard.region_max_bytes),
            region_max_keys: Some(sizing.shard.region_max_keys),
            node_lock_memory: Some(sizing.shard.pessimistic.node_bytes_max as u64),
            row_cache: sizing.budget.parts.iter().find(|(part, _)| *part == "row-cache").map(|(_, bytes)| *bytes),
            range_cache: Some(sizing.range_cache_bytes),
            replay_cap: Some(sizing.log.replay_cap_bytes),
            log_segment_size: Some(sizing.log.segment_bytes),
            log_retention: Some(sizing.shard.log_retention_bytes),
            ..self.clone()
        });
        // TiKV settings that clients read and that are fixed in Basalt.
        let fixed = json!({
            "storage": { "engine": "raft-kv" },
            "coprocessor": { "enable-region-bucket": false, "region-bucket-size": "50MiB" },
            "import": { "num-threads": sizing.cores },
        });
        let mut document = nest(fixed, KEYS.iter().map(|key| (key.name, or_auto(&values[key.name]))));
        let parts = sizing.budget.parts.iter().map(|(part, bytes)| (*part, format_size(*bytes)));
        document["basalt"]["memory-budget"] = parts.collect::<Value>();
        if let Some(fault) = executor::LogFault::injected() {
            document["basalt"][FAULT_LABEL] = fault.into();
        }
        document
    }

    /// Returns each key's default, and its value if that differs, in the format of TiKV's `--config-info`.
    pub fn info(&self) -> Value {
        let (values, defaults) = (json!(self), json!(Config::default()));
        let parameter = |name: &str| {
            let mut parameter = json!({ "Name": name, "DefaultValue": or_auto(&defaults[name]) });
            if values[name] != defaults[name] {
                parameter["ValueInFile"] = values[name].clone();
            }
            parameter
        };
        let parameters: Value = KEYS.iter().map(|key| parameter(key.name)).collect();
        let version = pd::ANNOUNCED_VERSION.trim_start_matches('v');
        json!({ "Component": "TiKV Server", "Version": version, "Parameters": parameters })
    }

    /// Returns a file with every default that is not derived at start-up.
    pub fn sample() -> Result<String> {
        let defaults = json!(Config::default());
        let values = KEYS.iter().map(|key| (key.name, defaults[key.name].clone()));
        Ok(toml::to_string(&nest(json!({}), values.filter(|(_, value)| !value.is_null())))?)
    }
}

/// Adds the values of dotted keys to `document`, with an object for each section.
pub(super) fn nest<'a>(mut document: Value, values: impl Iterator<Item = (&'a str, Value)>) -> Value {
    for (key, value) in values {
        *key.split('.').fold(&mut document, |section, name| &mut section[name]) = value;
    }
    document
}

/// Shows a value that is derived later as "auto".
fn or_auto(value: &Value) -> Value {
    if value.is_null() { "auto".into() } else { value.clone() }
}
