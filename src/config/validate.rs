//! Checks the ranges of values and the constraints between keys. [`super::Sizing`] checks them against the machine.

use std::time::Duration;

use anyhow::{Result, ensure};
use raftlog::LogConfig;

use super::values::format_size;
use super::{Config, FAULT_LABEL};

const MIB: u64 = 1 << 20;
/// Smallest `memory-usage-limit`.
const BUDGET_BYTES_MIN: u64 = 128 * MIB;
const INTERVAL_MIN: Duration = Duration::from_millis(100);

impl Config {
    pub(super) fn validate(&self) -> Result<()> {
        if let Some(limit) = self.memory_limit {
            let (given, min) = (format_size(limit), format_size(BUDGET_BYTES_MIN));
            ensure!(limit >= BUDGET_BYTES_MIN, "memory-usage-limit is {given}; a node needs at least {min}");
        }
        self.encryption()?;
        ensure!(!self.addr.is_empty(), "server.addr must not be empty; write it as host:port");
        ensure!(matches!(self.api_version, 1 | 2), "storage.api-version is {}; it must be 1 or 2", self.api_version);
        ensure!(
            self.region_split_size > 0 && self.region_split_keys > 0,
            "coprocessor.region-split-size and coprocessor.region-split-keys must not be 0"
        );
        ensure!(
            self.region_split_size <= self.region_max_size(),
            "coprocessor.region-max-size must not be below region-split-size; raise it, or lower both"
        );
        ensure!(
            self.region_split_keys <= self.region_max_keys(),
            "coprocessor.region-max-keys must not be below region-split-keys; raise it, or lower both"
        );
        ensure!(self.reserve_space.unwrap_or(0) <= 1 << 50, "storage.reserve-space must be at most 1024TiB");
        ensure!(self.batch_split_limit > 0, "coprocessor.batch-split-limit must not be 0");
        ensure!((1 << 10..=MIB).contains(&self.block_size), "basalt.block-size must be between 1KiB and 1MiB");
        ensure!(
            (255..=16 << 10).contains(&self.inline_value_size),
            "basalt.inline-value-size must be from 255B to 16KiB"
        );
        ensure!(self.flush_min_size >= MIB, "basalt.flush-min-size must be at least 1MiB");
        for (key, rate) in [
            ("server.snap-io-max-bytes-per-sec", self.snapshot_bytes_per_second),
            ("basalt.gc-io-max-bytes-per-sec", self.gc_bytes_per_second.unwrap_or(0)),
            ("basalt.background-io-max-bytes-per-sec", self.background_bytes_per_second),
            ("basalt.backup-io-max-bytes-per-sec", self.backup_bytes_per_second),
            ("cdc.incremental-scan-speed-limit", self.cdc_scan_bytes_per_second),
            ("log-backup.initial-scan-rate-limit", self.log_backup_scan_rate),
        ] {
            ensure!(rate == 0 || rate >= MIB, "{key} must be at least 1MiB, or 0 for no limit");
        }
        for (key, value, min) in [
            ("basalt.latency-target", self.latency_target, Duration::from_millis(1)),
            ("basalt.gc-life-time", self.gc_life_time, Duration::from_secs(1)),
            ("resolved-ts.advance-ts-interval", self.advance_ts_interval, INTERVAL_MIN),
            ("raftstore.region-compact-check-interval", self.compact_check_interval, INTERVAL_MIN),
            ("basalt.cold-compression-after", self.cold_after, Duration::from_secs(1)),
            ("basalt.compare-interval", self.compare_interval, Duration::from_secs(1)),
        ] {
            ensure!(value.is_zero() || value >= min, "{key} must be at least {min:?}, or 0s to disable it");
        }
        for (key, value, min) in [
            ("basalt.gc-poll-interval", self.gc_poll_interval, INTERVAL_MIN),
            ("pessimistic-txn.wait-for-lock-timeout", self.lock_wait_timeout, Duration::from_millis(1)),
            ("pd.update-interval", self.pd_update_interval, INTERVAL_MIN),
            ("basalt.scrub-interval", self.scrub_interval, Duration::from_secs(1)),
        ] {
            ensure!(value >= min, "{key} must be at least {min:?}");
        }
        ensure!(
            (64 << 10..=8 << 20).contains(&self.stream_window_size),
            "server.grpc-stream-initial-window-size must be from 64KiB to 8MiB"
        );
        ensure!(
            self.compare_bytes_per_second >= 1 << 20,
            "basalt.compare-max-bytes-per-sec must be at least 1MiB; to stop comparing, set basalt.compare-interval to 0s"
        );
        ensure!(self.backup_threads.is_none_or(|n| (1..=64).contains(&n)), "backup.num-threads must be from 1 to 64");
        ensure!(
            (64 << 10..=4 << 30).contains(&self.backup_sst_max_size),
            "backup.sst-max-size must be from 64KiB to 4GiB"
        );
        ensure!((10..=60_000).contains(&self.cdc_interval.as_millis()), "cdc.min-ts-interval must be from 10ms to 1m");
        ensure!(
            (500..=500_000).contains(&self.metering_interval.as_millis()),
            "resource-metering.report-receiver-interval must be from 500ms to 500s"
        );
        ensure!(self.metering_tags <= 5000, "resource-metering.max-resource-groups must be at most 5000");
        ensure!((1..=1024).contains(&self.cdc_scans), "cdc.incremental-scan-concurrency must be from 1 to 1024");
        ensure!(self.cdc_memory.is_none_or(|bytes| bytes >= 16 * MIB), "cdc.sink-memory-quota must be at least 16MiB");
        ensure!(self.log_backup_interval.as_secs() >= 1, "log-backup.max-flush-interval must be at least 1s");
        ensure!(
            (1..=1024).contains(&self.log_backup_scans),
            "log-backup.initial-scan-concurrency must be from 1 to 1024"
        );
        ensure!(
            self.log_backup_memory.is_none_or(|bytes| bytes >= 16 * MIB),
            "basalt.log-backup-memory must be at least 16MiB"
        );
        ensure!(!self.log_stall.is_zero(), "basalt.log-stall must not be 0");
        ensure!(
            !self.labels.keys().any(|name| name.eq_ignore_ascii_case(FAULT_LABEL)),
            "server.labels: `{FAULT_LABEL}` is reserved for fault injection; use another name"
        );
        self.validate_raft()?;
        self.validate_load_split()?;
        self.validate_compaction()
    }

    fn validate_raft(&self) -> Result<()> {
        ensure!(
            self.raft_entry_max_size > 0,
            "raftstore.raft-entry-max-size must not be 0: every write would be rejected"
        );
        for (key, interval) in [
            ("raftstore.pd-heartbeat-tick-interval", self.pd_heartbeat),
            ("raftstore.pd-store-heartbeat-tick-interval", self.pd_store_heartbeat),
        ] {
            ensure!(!interval.is_zero(), "{key} must not be 0: PD needs the heartbeats");
        }
        ensure!(self.election_delay <= super::ELECTION_DELAY_MAX, "basalt.election-delay must be at most 1m");
        ensure!(self.log_retention.is_none_or(|bytes| bytes <= 1 << 40), "basalt.log-retention must be at most 1TiB");
        let defaults = LogConfig::default();
        let segment = self.log_segment_size.unwrap_or(defaults.segment_bytes);
        ensure!(
            segment.is_multiple_of(4 << 10) && (4 << 10..=1 << 30).contains(&segment),
            "basalt.log-segment-size is {}; it must be a multiple of 4KiB from 4KiB to 1GiB",
            format_size(segment)
        );
        let cap = self.replay_cap.unwrap_or(defaults.replay_cap_bytes);
        ensure!(
            cap >= 4 * segment,
            "basalt.replay-cap ({}) must be at least four times basalt.log-segment-size ({})",
            format_size(cap),
            format_size(segment)
        );
        ensure!(cap <= 1 << 50, "basalt.replay-cap must be at most 1024TiB");
        Ok(())
    }

    fn validate_load_split(&self) -> Result<()> {
        ensure!(self.split_byte_threshold > 0, "split.byte-threshold must not be 0: every region would be hot");
        ensure!(self.split_sample_num < self.split_qps_threshold, "split.qps-threshold must exceed sample-num");
        let samples = self.split_sample_num.saturating_mul(self.split_detect_times);
        ensure!(
            (1..=10_000).contains(&samples),
            "split.sample-num times detect-times is {samples}; it must be from 1 to 10000"
        );
        ensure!(
            self.split_sample_threshold <= samples,
            "split.sample-threshold must not exceed sample-num times detect-times ({samples}): no region would split"
        );
        Ok(())
    }

    fn validate_compaction(&self) -> Result<()> {
        ensure!(self.l0_files_threshold >= 5, "storage.flow-control.l0-files-threshold must be at least 5");
        ensure!(
            self.hard_pending_bytes >= self.soft_pending_bytes,
            "storage.flow-control.hard-pending-compaction-bytes-limit ({}) must not be below \
             soft-pending-compaction-bytes-limit ({})",
            format_size(self.hard_pending_bytes),
            format_size(self.soft_pending_bytes)
        );
        ensure!(
            self.background_jobs.is_none_or(|jobs| (1..=1024).contains(&jobs)),
            "rocksdb.max-background-jobs must be from 1 to 1024"
        );
        Ok(())
    }
}
