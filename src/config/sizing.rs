//! Fits a configuration to the machine: sizes all caches and queues from one memory budget, and divides the open files.
//!
//! The reserve (memory that no limit controls), the caches and explicit settings are subtracted from the budget first.
//! The rest is divided between two groups: the shards' write path (up to 60%) and the cores' network traffic. If a
//! group's defaults do not fit, all its limits shrink in proportion.

use anyhow::{Result, bail};
use raftlog::{ENTRY_BYTES_MAX, LogConfig};
use server::{BackupConfig, CdcConfig, LogBackupConfig, MemoryBudget, ServiceConfig};
use shard::{ApiMode, GcConfig, LoadSplitConfig, MaintenanceConfig, PessimisticConfig, ShardConfig};

use super::connections::ConnectionRoom;
use super::machine::IDLE_CORE_BYTES;
use super::values::format_size;
use super::{Config, GrpcCompression, LogSyncMode, Machine};

const MIB: u64 = 1 << 20;
/// Memory for code, threads and connections. The reserve adds an eighth of the budget for compactions, snapshots, open
/// SSTs and the allocator's free blocks.
const PROGRAM_BYTES: u64 = 32 * MIB;
/// Memtables take up to twice the bytes of the Raft log that they cover, if the values are small.
const MEMTABLE_FACTOR: u64 = 2;
/// Copies of a Raft entry on a leader: request, entry, log block, write buffer, two messages, batch, memtable.
const ENTRY_COPIES: u64 = 8;
/// Open files of the process, and of each shard besides its log segments and SSTs.
const PROCESS_FILES: u64 = 32;
const SHARD_FILES: u64 = 16;
/// With fewer descriptors for SSTs a node cannot keep 256 GiB open, so it logs a warning at start-up.
const SST_FILES_MIN: u64 = 8192;
/// The assumed size of an SST, for the figure in that warning.
const SST_BYTES: u64 = 32 * MIB;

/// The settings that depend on the machine.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Sizing {
    pub cores: usize,
    pub shards: u64,
    pub budget: MemoryBudget,
    pub block_cache_bytes: u64,
    /// The part of the block cache that the range caches of all shards may take.
    pub range_cache_bytes: u64,
    /// RocksDB's threads for flushes and compactions.
    pub background_jobs: u64,
    /// How many SSTs may stay open.
    pub open_ssts: u64,
    pub shard: ShardConfig,
    pub service: ServiceConfig,
    pub log: LogConfig,
    /// Settings of the gRPC server, without certificates.
    pub server: net::ServerConfig,
    /// Warnings to log about settings that do not fit the machine.
    pub warnings: Vec<String>,
}

/// A factor of at most 1, in 1024ths.
#[derive(Clone, Copy)]
struct Scale(u64);

impl Scale {
    /// Leaves a replay cap of four segments of 1 MiB.
    const WRITE_PATH_MIN: Scale = Scale(16);
    /// Leaves each core 18 MiB for its traffic.
    const TRAFFIC_MIN: Scale = Scale(8);

    /// Returns the factor that fits `wanted` into `available`, at least `min` so that a small node still serves.
    fn fitting(wanted: u64, available: u64, min: Scale) -> Scale {
        Scale((available * 1024 / wanted).clamp(min.0, 1024))
    }

    /// Scales `bytes`, rounding down to whole MiB but to at least 1 MiB.
    fn apply(self, bytes: u64) -> u64 {
        (bytes * self.0 / 1024 / MIB).max(1) * MIB
    }

    fn apply_usize(self, bytes: usize) -> usize {
        self.apply(bytes as u64) as usize
    }
}

impl Sizing {
    /// Sizes a node. `wanted_cores` is the value of `--cores`. `stored_shards` may exceed the number of cores.
    ///
    /// # Errors
    /// The node cannot run within the machine's limits. The message names the keys and the figures.
    pub fn new(config: &Config, machine: &Machine, wanted_cores: usize, stored_shards: usize) -> Result<Sizing> {
        let mut warnings = Vec::new();
        let total_bytes = budget_bytes(config, machine, &mut warnings);
        let cores = machine.cores(wanted_cores, total_bytes, stored_shards)?;
        let shards = cores.max(stored_shards) as u64;
        let sync = match config.log_sync {
            LogSyncMode::Auto => None,
            LogSyncMode::Fdatasync => Some(executor::LogSync::Fdatasync),
            LogSyncMode::Dsync => Some(executor::LogSync::Dsync),
        };
        let mut sizing = Sizing {
            cores,
            shards,
            budget: MemoryBudget { total_bytes, parts: Vec::new() },
            block_cache_bytes: 0,
            range_cache_bytes: 0,
            open_ssts: 0,
            background_jobs: background_jobs(config, cores),
            shard: shard_config(config, shards),
            service: service_config(config, shards),
            log: LogConfig { sync, encryption: config.encryption()?, ..LogConfig::default() },
            server: net::ServerConfig {
                gzip: config.grpc_compression == GrpcCompression::Gzip,
                authorizer: config.authorizer(),
                ..Default::default()
            },
            warnings,
        };
        sizing.budget.parts.push(("reserve", PROGRAM_BYTES + shards * IDLE_CORE_BYTES + total_bytes / 8 / MIB * MIB));
        let cdc_bytes = (total_bytes / 16 / MIB * MIB).clamp(16 * MIB, sizing.service.cdc.memory_bytes);
        sizing.service.cdc.memory_bytes = config.cdc_memory.unwrap_or(cdc_bytes);
        sizing.service.log_backup.memory_bytes = config.log_backup_memory.unwrap_or(cdc_bytes);
        sizing.size_caches(config, machine, shards);
        sizing.size_large_result();
        sizing.size_write_path(config, shards);
        sizing.server.stream_window_bytes = u32::try_from(config.stream_window_size).unwrap_or(u32::MAX);
        sizing.size_traffic();
        sizing.check_memory(config, shards);
        sizing.divide_files(config, machine, shards)?;
        Ok(sizing)
    }

    pub(super) fn assigned_bytes(&self) -> u64 {
        self.budget.parts.iter().map(|(_, bytes)| bytes).sum()
    }

    fn free_bytes(&self) -> u64 {
        self.budget.total_bytes.saturating_sub(self.assigned_bytes())
    }

    pub(super) fn size_caches(&mut self, config: &Config, machine: &Machine, shards: u64) {
        let total = self.budget.total_bytes;
        let mut size = |key: &str, configured: Option<u64>, default: u64| match configured {
            Some(bytes) if bytes > machine.memory_bytes => {
                self.warnings.push(format!(
                    "{key} is {}, but this process may use only {}MiB of memory; {} is used instead",
                    format_size(bytes),
                    machine.memory_bytes / MIB,
                    format_size(default)
                ));
                default
            }
            other => other.unwrap_or(default),
        };
        let blocks = size("storage.block-cache.capacity", config.block_cache, total * 2 / 5 / MIB * MIB);
        let rows = size("basalt.row-cache", config.row_cache, blocks / 8);
        let default_locks = (self.shard.pessimistic.node_bytes_max as u64).min(total / 32 / MIB * MIB);
        let locks = size("pessimistic-txn.in-memory-instance-size-limit", config.node_lock_memory, default_locks);
        let ranges = config.range_cache.unwrap_or(blocks / 2);
        self.range_cache_bytes = ranges.min(blocks / 4 * 3);
        if ranges > self.range_cache_bytes {
            self.warnings.push(format!(
                "basalt.range-cache is {}, but it is a part of the block cache, and may take only three quarters; {} is used \
                 instead; raise storage.block-cache.capacity for more",
                format_size(ranges),
                format_size(self.range_cache_bytes)
            ));
        }
        self.shard.range_cache.bytes_max = self.range_cache_bytes / shards;
        let useful_bytes = 4 * self.shard.range_cache.run_bytes as u64 * shards;
        if config.range_cache.is_some_and(|bytes| (1..useful_bytes).contains(&bytes)) {
            self.warnings.push(format!(
                "basalt.range-cache is {}, but {shards} shards need at least {} to cache ranges; raise it, or set it to 0",
                format_size(ranges),
                format_size(useful_bytes)
            ));
        }
        self.shard.verifies_caches = config.verify_caches;
        self.shard.reads_ask_quorum = config.quorum_reads;
        self.block_cache_bytes = blocks;
        self.shard.row_cache_bytes = rows / shards;
        self.shard.pessimistic.node_bytes_max = locks as usize;
        self.budget.parts.extend([("block-cache", blocks), ("row-cache", rows), ("pessimistic-locks", locks)]);
    }

    /// Makes room for the one coprocessor result that may leave the response quotas. While it is encoded, it takes twice
    /// its size. A small node cannot spare that much, and also draws on the eighth in its reserve.
    fn size_large_result(&mut self) {
        let part_max = self.budget.total_bytes / 16 / MIB * MIB;
        self.service.result_bytes_max =
            self.service.result_bytes_max.min(part_max.midpoint(self.budget.total_bytes / 8));
        if self.service.result_bytes_max > ServiceConfig::RESPONSE_BYTES_MAX {
            self.budget.parts.push(("large-result", part_max.min(2 * self.service.result_bytes_max)));
        }
    }

    fn size_write_path(&mut self, config: &Config, shards: u64) {
        let available = self.free_bytes() / shards * 3 / 5;
        let shard = &mut self.shard;
        let unapplied = |shard: &ShardConfig| shard.raft.uncommitted_bytes_max + shard.raft.applying_bytes_max as u64;
        let queues = (shard.inbox_max_bytes + shard.entry_cache_bytes) as u64 + unapplied(shard);
        let scale = Scale::fitting(MEMTABLE_FACTOR * shard.replay_cap_bytes + queues, available, Scale::WRITE_PATH_MIN);
        let derived_cap = scale.apply(shard.replay_cap_bytes).max(4 * config.log_segment_size.unwrap_or(0));
        let cap = config.replay_cap.unwrap_or(derived_cap);
        self.log.replay_cap_bytes = cap;
        self.log.segment_bytes = config.log_segment_size.unwrap_or(self.log.segment_bytes.min(cap / 4 / MIB * MIB));
        (shard.replay_cap_bytes, shard.flush_at_bytes) = (cap, cap / 2);
        shard.log_retention_bytes = config.log_retention.unwrap_or(4 * cap);
        shard.raft.election_delay_ticks = shard.ticks_in(config.election_delay);
        shard.replay_batch_bytes = scale.apply_usize(shard.replay_batch_bytes);
        shard.inbox_max_bytes = scale.apply_usize(shard.inbox_max_bytes);
        shard.entry_cache_bytes = scale.apply_usize(shard.entry_cache_bytes);
        shard.raft.uncommitted_bytes_max = scale.apply(shard.raft.uncommitted_bytes_max);
        shard.raft.applying_bytes_max = scale.apply_usize(shard.raft.applying_bytes_max);
        shard.raft.apply_bytes_max = scale.apply(shard.raft.apply_bytes_max);
        self.budget.parts.extend([
            ("memtables", shards * MEMTABLE_FACTOR * cap),
            ("inboxes", shards * shard.inbox_max_bytes as u64),
            ("entry-caches", shards * shard.entry_cache_bytes as u64),
            ("unapplied-entries", shards * unapplied(shard)),
        ]);
    }

    fn size_traffic(&mut self) {
        let cores = self.cores as u64;
        let available = self.free_bytes() / cores;
        let (shard, service, server) = (&mut self.shard, &mut self.service, &mut self.server);
        let parts = |shard: &ShardConfig, service: &ServiceConfig, server: &net::ServerConfig| {
            [
                ("raft-send-queues", shard.raft_queue_bytes as u64),
                ("requests", server.core_inbound_bytes),
                ("responses", service.response_bytes + server.core_outbound_bytes),
                ("network-windows", server.core_window_bytes),
            ]
        };
        let wanted = parts(shard, service, server).iter().map(|(_, bytes)| bytes).sum();
        let scale = Scale::fitting(wanted, available, Scale::TRAFFIC_MIN);
        shard.raft_queue_bytes = scale.apply_usize(shard.raft_queue_bytes);
        service.response_bytes = scale.apply(service.response_bytes);
        server.core_inbound_bytes = scale.apply(server.core_inbound_bytes);
        service.latch_queue_bytes = server.core_inbound_bytes / 4;
        server.core_outbound_bytes = scale.apply(server.core_outbound_bytes);
        server.core_window_bytes = scale.apply(server.core_window_bytes);
        // One connection must not take all of a core's windows, nor one stream its connection's whole window.
        server.connection_window_bytes = server.connection_window_bytes.min((server.core_window_bytes / 16) as u32);
        server.stream_window_bytes = server.stream_window_bytes.min(server.connection_window_bytes / 2);
        // A single message may exceed the limits above, so that the largest write fits. Raft streams have their own limit.
        let message_bytes = (self.budget.total_bytes / 4).max(shard.entry_max_bytes + 4 * MIB);
        server.message_bytes_max = server.message_bytes_max.min(message_bytes as usize);
        self.budget.parts.extend(parts(shard, service, server).map(|(part, bytes)| (part, cores * bytes)));
    }

    fn check_memory(&mut self, config: &Config, shards: u64) {
        let (total, entry) = (self.budget.total_bytes, self.shard.entry_max_bytes);
        if self.assigned_bytes() > total {
            let parts = self.budget.parts.iter().map(|(part, bytes)| format!("{part} {}MiB", bytes / MIB));
            self.warnings.push(format!(
                "{shards} shards may take {}MiB of memory ({}), but the budget is {}MiB; raise memory-usage-limit, or lower \
                 storage.block-cache.capacity, basalt.row-cache, basalt.replay-cap or --cores",
                self.assigned_bytes() / MIB,
                parts.collect::<Vec<_>>().join(", "),
                total / MIB
            ));
        }
        if config.raft_entry_max_size > entry {
            self.warnings.push(format!(
                "raftstore.raft-entry-max-size is {}, but the maximum is {}; larger writes are rejected with RaftEntryTooLarge",
                format_size(config.raft_entry_max_size),
                format_size(entry)
            ));
        }
        if entry * ENTRY_COPIES > total / 2 {
            self.warnings.push(format!(
                "a write of raftstore.raft-entry-max-size ({}) takes up to {}MiB of memory, more than half of the budget of \
                 {}MiB; lower it, or raise memory-usage-limit",
                format_size(entry),
                entry * ENTRY_COPIES / MIB,
                total / MIB
            ));
        }
    }

    /// Gives connections half of the open files, or three quarters on request. A node stops if its log or engine cannot
    /// open a file.
    fn divide_files(&mut self, config: &Config, machine: &Machine, shards: u64) -> Result<()> {
        let (limit, log) = (machine.open_files, &self.log);
        // A log cannot outgrow the memory, because the memtables hold the same data.
        let segments = 2 * log.replay_cap_bytes.min(machine.memory_bytes) / log.segment_bytes;
        let needed = PROCESS_FILES + shards * (SHARD_FILES + segments);
        if needed > limit {
            bail!(
                "{shards} shards with basalt.replay-cap {} in segments of {} need {needed} open files, but the limit is \
                 {limit}; raise it (ulimit -Hn, LimitNOFILE), raise basalt.log-segment-size, or lower --cores",
                format_size(log.replay_cap_bytes),
                format_size(log.segment_bytes)
            );
        }
        // Retained log segments stay open too, and may take a quarter of the remaining files.
        let retained_max = ((limit - needed) / 4 / shards).saturating_mul(log.segment_bytes);
        if self.shard.log_retention_bytes > retained_max {
            self.shard.log_retention_bytes = retained_max;
            let retention = format_size(retained_max);
            self.warnings.push(format!("the limit of {limit} open files lowers basalt.log-retention to {retention}"));
        }
        let left = limit - needed - shards * (self.shard.log_retention_bytes / log.segment_bytes);
        let cores = self.cores as u64;
        let files = left.min(limit / 2).max(if config.max_connections > 0 { left / 4 * 3 } else { 0 });
        let room = ConnectionRoom { files, memory_bytes: self.budget.total_bytes, cores };
        room.apply(("basalt.max-connections", config.max_connections), &mut self.server)?;
        // An eighth is left for files that are being written, and for connections to other nodes.
        let ssts =
            left.saturating_sub(cores * (self.server.connections_max + self.server.reserved_connections)) / 8 * 7;
        self.open_ssts = ssts;
        if ssts < SST_FILES_MIN {
            self.warnings.push(format!(
                "the limit of {limit} open files leaves {ssts} for SSTs, so reads get slower beyond {}MiB of data; raise it \
                 (ulimit -Hn, LimitNOFILE)",
                ssts * SST_BYTES / MIB
            ));
        }
        Ok(())
    }
}

fn budget_bytes(config: &Config, machine: &Machine, warnings: &mut Vec<String>) -> u64 {
    match config.memory_limit {
        Some(limit) if limit > machine.memory_bytes => {
            warnings.push(format!(
                "memory-usage-limit is {}, but this process may use only {}MiB of memory; {} is used instead",
                format_size(limit),
                machine.memory_bytes / MIB,
                format_size(machine.default_budget_bytes())
            ));
            machine.default_budget_bytes()
        }
        other => other.unwrap_or(machine.default_budget_bytes()),
    }
}

pub(super) fn background_jobs(config: &Config, cores: usize) -> u64 {
    config.background_jobs.unwrap_or(cores.clamp(4, 64) as u64)
}

/// Returns the settings of the services, with the default memory limits.
pub(super) fn service_config(config: &Config, shards: u64) -> ServiceConfig {
    ServiceConfig {
        inline_value_bytes: config.inline_value_size as usize,
        latency_target: config.latency_target,
        slow_request_threshold: config.slow_request_threshold,
        backup: BackupConfig {
            threads: config.backup_threads.unwrap_or((shards / 2).clamp(1, 8)) as usize,
            piece_bytes: config.backup_sst_max_size,
            default_bytes_per_second: config.backup_bytes_per_second,
        },
        cdc: CdcConfig {
            interval: config.cdc_interval,
            scans: config.cdc_scans as usize,
            scan_bytes_per_second: config.cdc_scan_bytes_per_second,
            ..Default::default()
        },
        metering: server::MeteringConfig {
            report_interval: config.metering_interval,
            tags_max: config.metering_tags as usize,
        },
        log_backup: LogBackupConfig {
            is_enabled: config.log_backup_enabled,
            flush_interval: config.log_backup_interval,
            scans: config.log_backup_scans as usize,
            scan_bytes_per_second: config.log_backup_scan_rate,
            ..Default::default()
        },
        ..Default::default()
    }
}

/// Returns one shard's share of the limits of the compaction debt.
fn pending_limits(config: &Config, shards: u64) -> shard::PendingLimits {
    let [soft_bytes, hard_bytes] =
        [config.soft_pending_bytes, config.hard_pending_bytes].map(|bytes| bytes.div_ceil(shards));
    shard::PendingLimits { soft_bytes, hard_bytes }
}

/// Returns the settings of one of `shards` shards, with the default memory limits.
pub(super) fn shard_config(config: &Config, shards: u64) -> ShardConfig {
    ShardConfig {
        region_max_bytes: config.region_max_size(),
        region_split_bytes: config.region_split_size,
        region_max_keys: config.region_max_keys(),
        region_split_keys: config.region_split_keys,
        split_check_diff_bytes: config.region_split_check_diff,
        batch_split_limit: usize::try_from(config.batch_split_limit).unwrap_or(usize::MAX),
        load_split: LoadSplitConfig {
            qps_threshold: config.split_qps_threshold,
            byte_threshold: config.split_byte_threshold,
            balance_score: config.split_balance_score,
            contained_score: config.split_contained_score,
            detect_times: config.split_detect_times,
            sample_num: config.split_sample_num,
            sample_threshold: config.split_sample_threshold,
            load_share_min: config.split_load_share_min,
        },
        flush_bytes_min: config.flush_min_size,
        entry_max_bytes: config.raft_entry_max_size.min(ENTRY_BYTES_MAX as u64),
        log_stall: config.log_stall,
        key_bytes_max: config.key_bytes_max() as usize,
        log_writes_per_second: config.log_writes_per_second,
        background_bytes_per_second: config.background_bytes_per_second,
        raft_connections: config.raft_connections as usize,
        hibernates: config.hibernate_regions,
        advance_ts_interval: config.advance_ts_interval,
        gc: GcConfig {
            life_time: config.gc_life_time,
            poll_interval: config.gc_poll_interval,
            bytes_per_second: config.gc_bytes_per_second.unwrap_or(GcConfig::default().bytes_per_second),
            follows_backlog: config.gc_bytes_per_second.is_none(),
            ..GcConfig::default()
        },
        compare: shard::CompareConfig {
            interval: config.compare_interval,
            bytes_per_second: config.compare_bytes_per_second,
            ..Default::default()
        },
        maintenance: MaintenanceConfig {
            check_interval: config.compact_check_interval,
            ttl_interval: config.ttl_check_interval,
            scrub_interval: config.scrub_interval,
            cold_after: config.cold_after,
            flow_control: config.flow_control,
            l0_files_threshold: config.l0_files_threshold,
            // Rounded up: 0 would turn the scrub off.
            scrub_bytes_per_second: config
                .scrub_bytes_per_second
                .unwrap_or(MaintenanceConfig::default().scrub_bytes_per_second)
                .div_ceil(shards),
            scrub_keeps_interval: config.scrub_bytes_per_second.is_none(),
            pending_limits: pending_limits(config, shards),
        },
        pessimistic: PessimisticConfig {
            pipelined: config.pipelined_locks,
            in_memory: config.in_memory_locks,
            region_bytes_max: usize::try_from(config.region_lock_memory).unwrap_or(usize::MAX),
            wait_max: config.lock_wait_timeout,
            ..Default::default()
        },
        versioned_raw_keys: config.api() == ApiMode::V2,
        ..Default::default()
    }
}
