//! The effective configuration, as served at `/config`.

use serde_json::{Value, json};

use super::keys::KEYS;
use super::values::format_size;
use super::{Config, FAULT_LABEL, Sizing};

impl Config {
    /// Returns the JSON document that PD, TiDB and client tests read from the status port.
    pub(super) fn to_json(&self, sizing: &Sizing) -> Value {
        let values = json!(Config {
            memory_limit: Some(sizing.budget.total_bytes),
            background_jobs: Some(sizing.background_jobs),
            backup_threads: Some(sizing.shard.backup.threads as u64),
            block_cache: Some(sizing.block_cache_bytes),
            enable_ttl: self.enable_ttl || self.api_version == 2,
            raft_entry_max_size: sizing.shard.entry_max_bytes,
            node_lock_memory: Some(sizing.shard.pessimistic.node_bytes_max as u64),
            replay_cap: Some(sizing.log.replay_cap_bytes),
            log_segment_size: Some(sizing.log.segment_bytes),
            ..self.clone()
        });
        // TiKV settings that clients read and that are fixed in Basalt.
        let mut document = json!({
            "storage": { "engine": "raft-kv" },
            "coprocessor": { "enable-region-bucket": false, "region-bucket-size": "50MiB" },
            "import": { "num-threads": sizing.cores },
        });
        for key in KEYS.iter().filter(|key| key.is_reported && !values[key.name].is_null()) {
            let slot = key.name.split('.').fold(&mut document, |section, name| &mut section[name]);
            *slot = values[key.name].clone();
        }
        let parts = sizing.budget.parts.iter().map(|(part, bytes)| (*part, format_size(*bytes)));
        document["basalt"]["memory-budget"] = parts.collect::<Value>();
        if let Some(fault) = executor::LogFault::injected() {
            document["basalt"][FAULT_LABEL] = fault.into();
        }
        document
    }
}
