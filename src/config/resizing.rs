//! Fits the keys that can change at run time into the sizing of a node's start.
//!
//! Queues, memtables and network limits keep their sizes. The caches can therefore take only what those have left of the
//! memory budget, and the memory that a smaller cache frees goes to nothing else.

use anyhow::{Result, ensure};
use server::{CdcConfig, EngineSettings, LogBackupConfig, NodeSettings, ServiceConfig};
use shard::ShardConfig;

use super::sizing::{background_jobs, service_config, shard_config};
use super::values::format_size;
use super::{Config, Machine, Sizing};

impl Sizing {
    /// Returns the sizing for `config`, where `self` is that of `start`. Its warnings are only the new ones.
    ///
    /// # Errors
    /// The caches would exceed the memory budget, and by more than at the start.
    pub(super) fn changed(&self, start: &Config, config: &Config, machine: &Machine) -> Result<Sizing> {
        let total = self.budget.total_bytes;
        for (key, before, bytes) in [
            ("storage.block-cache.capacity", start.block_cache, config.block_cache),
            ("basalt.row-cache", start.row_cache, config.row_cache),
            ("pessimistic-txn.in-memory-instance-size-limit", start.node_lock_memory, config.node_lock_memory),
        ] {
            let (wanted, budget) = (format_size(bytes.unwrap_or(0)), format_size(total));
            ensure!(bytes == before || bytes <= Some(total), "{key} is {wanted}, but the memory budget is {budget}");
        }
        let mut next = Sizing {
            background_jobs: background_jobs(config, self.cores),
            shard: changed_shard(&self.shard, &shard_config(config, self.shards)),
            service: changed_service(self.service, service_config(config, self.shards)),
            warnings: Vec::new(),
            ..self.clone()
        };
        next.budget.parts.clear();
        next.size_caches(config, machine, self.shards);
        let caches = std::mem::take(&mut next.budget.parts);
        let current = |part: &(&'static str, u64)| *caches.iter().find(|cache| cache.0 == part.0).unwrap_or(part);
        next.budget.parts = self.budget.parts.iter().map(current).collect();
        next.warnings.retain(|warning| !self.warnings.contains(warning));
        let excess = next.assigned_bytes().saturating_sub(total.max(self.assigned_bytes()));
        ensure!(
            excess == 0,
            "the caches would exceed the memory budget of {} by {}MiB; lower storage.block-cache.capacity or \
             basalt.row-cache, or restart the node with a higher memory-usage-limit",
            format_size(total),
            excess.div_ceil(1 << 20)
        );
        Ok(next)
    }

    /// Returns what a running node takes from `config` and its sizing.
    pub(super) fn settings(&self, config: &Config) -> NodeSettings {
        NodeSettings {
            disk: config.disk(),
            shard: self.shard.clone(),
            service: self.service,
            snapshots: config.snapshots(),
            region_heartbeat: config.pd_heartbeat,
            store_heartbeat: config.pd_store_heartbeat,
            memory_budget: self.budget.clone(),
            gc_ratio: config.gc_ratio,
            engines: Some(EngineSettings {
                block_cache_bytes: self.block_cache_bytes,
                background_jobs: self.background_jobs as i32,
                has_compaction_filter: config.gc_compaction_filter,
            }),
        }
    }
}

fn changed_shard(start: &ShardConfig, wanted: &ShardConfig) -> ShardConfig {
    ShardConfig {
        region_max_bytes: wanted.region_max_bytes,
        region_split_bytes: wanted.region_split_bytes,
        region_max_keys: wanted.region_max_keys,
        region_split_keys: wanted.region_split_keys,
        split_check_diff_bytes: wanted.split_check_diff_bytes,
        batch_split_limit: wanted.batch_split_limit,
        load_split: wanted.load_split,
        log_writes_per_second: wanted.log_writes_per_second,
        background_bytes_per_second: wanted.background_bytes_per_second,
        advance_ts_interval: wanted.advance_ts_interval,
        gc: wanted.gc,
        compare: wanted.compare,
        maintenance: wanted.maintenance,
        pessimistic: wanted.pessimistic,
        ..start.clone()
    }
}

fn changed_service(start: ServiceConfig, wanted: ServiceConfig) -> ServiceConfig {
    ServiceConfig {
        latency_target: wanted.latency_target,
        slow_request_threshold: wanted.slow_request_threshold,
        backup: wanted.backup,
        cdc: CdcConfig { memory_bytes: start.cdc.memory_bytes, ..wanted.cdc },
        log_backup: LogBackupConfig { memory_bytes: start.log_backup.memory_bytes, ..wanted.log_backup },
        ..start
    }
}
