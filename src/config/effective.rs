//! The settings in effect, as `/config` shows them.

use engine::rocks::Compression;

use super::values::show;
use super::{Config, FAULT_LABEL, Sizing};

impl Config {
    /// The document that PD, TiDB and client tests read from the status port.
    pub fn to_json(&self, sizing: &Sizing) -> String {
        let Sizing { shard, log, budget, .. } = sizing;
        let millis = |time: std::time::Duration| format!("{}ms", time.as_millis());
        let parts: serde_json::Map<_, _> =
            budget.parts.iter().map(|(part, bytes)| ((*part).to_owned(), show(*bytes).into())).collect();
        let kib = |bytes: usize| format!("{}KiB", bytes >> 10);
        let mut document = serde_json::json!({
            "memory-usage-limit": show(budget.total_bytes),
            "rocksdb": { "max-background-jobs": sizing.background_jobs },
            "storage": {
                "block-cache": { "capacity": show(sizing.block_cache_bytes) },
                "ttl-check-poll-interval": millis(self.maintenance.ttl_interval),
                "flow-control": {
                    "enable": self.maintenance.flow_control,
                    "l0-files-threshold": self.maintenance.l0_files_threshold,
                    "soft-pending-compaction-bytes-limit": show(self.maintenance.soft_pending_bytes),
                    "hard-pending-compaction-bytes-limit": show(self.maintenance.hard_pending_bytes),
                },
                "engine": "raft-kv",
                "api-version": self.api_version,
                "enable-ttl": self.enable_ttl || self.api_version == 2,
            },
            "coprocessor": {
                "region-max-size": show(self.region_max_size),
                "region-split-size": show(self.region_split_size),
                "region-max-keys": self.region_max_keys,
                "region-split-keys": self.region_split_keys,
                "batch-split-limit": self.batch_split_limit,
                "enable-region-bucket": false,
                "region-bucket-size": "50MiB",
            },
            "raftstore": {
                "region-split-check-diff": show(self.region_split_check_diff),
                "raft-entry-max-size": show(shard.entry_max_bytes),
                "region-compact-check-interval": millis(self.maintenance.check_interval),
            },
            "pd": {
                "update-interval": millis(self.pd.update_interval),
                "enable-forwarding": self.pd.enable_forwarding,
            },
            "security": {
                "ca-path": self.security.ca_path,
                "cert-path": self.security.cert_path,
                "key-path": self.security.key_path,
                "cert-allowed-cn": self.security.cert_allowed_cn,
                "redact-info-log": false,
                "encryption": { "data-encryption-method": "plaintext" },
            },
            "server": {
                "grpc-compression-type": if self.gzip { "gzip" } else { "none" },
                "snap-io-max-bytes-per-sec": show(self.snapshots.bytes_per_second),
            },
            "pessimistic-txn": {
                "pipelined": self.pessimistic.pipelined,
                "in-memory": self.pessimistic.in_memory,
                "in-memory-peer-size-limit": kib(self.pessimistic.region_bytes_max),
                "in-memory-instance-size-limit": kib(shard.pessimistic.node_bytes_max),
            },
            "resolved-ts": { "advance-ts-interval": format!("{}ms", self.resolve_every.as_millis()) },
            "gc": { "enable-compaction-filter": self.gc_in_compactions },
            "basalt": {
                "gc-life-time": format!("{}ms", self.gc.life_time.as_millis()),
                "gc-poll-interval": format!("{}ms", self.gc.poll_interval.as_millis()),
                "gc-io-max-bytes-per-sec": show(self.gc.bytes_per_second),
                "block-size": format!("{}B", self.block_size),
                "bottommost-compression": if self.bottommost_compression == Compression::Zstd { "zstd" } else { "lz4" },
                "replay-cap": show(log.replay_cap_bytes),
                "flush-min-size": show(self.flush_min),
                "log-sync": self.log_sync,
                "log-segment-size": show(log.segment_bytes),
                "scrub-max-bytes-per-sec": show(self.maintenance.scrub_bytes_per_second),
                "scrub-interval": millis(self.maintenance.scrub_interval),
                "memory-budget": parts,
            },
        });
        if let Some(fault) = executor::LogFault::injected() {
            document["basalt"][FAULT_LABEL] = fault.into();
        }
        document.to_string()
    }
}
