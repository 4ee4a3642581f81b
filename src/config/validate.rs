//! Checks of the settings, each alone and against each other. Those against the machine are in `sizing.rs`.

use std::time::Duration;

use raftlog::LogConfig;

use super::values::show;
use super::{Config, FAULT_LABEL};

impl Config {
    pub(super) fn check(&self) -> Result<(), String> {
        if !matches!(self.api_version, 1 | 2) {
            return Err(format!("storage.api-version is {}; it is 1 or 2", self.api_version));
        }
        if self.region_split_size == 0 || self.region_split_keys == 0 {
            return Err("coprocessor.region-split-size and region-split-keys must not be 0".into());
        }
        if self.region_max_size < self.region_split_size {
            return Err("coprocessor.region-split-size must not be above region-max-size".into());
        }
        if self.region_max_keys < self.region_split_keys {
            return Err("coprocessor.region-split-keys must not be above region-max-keys".into());
        }
        if self.disk.reserve_bytes.is_some_and(|bytes| bytes > 1 << 50) {
            return Err("storage.reserve-space must be at most 1024TiB".into());
        }
        if self.batch_split_limit == 0 {
            return Err("coprocessor.batch-split-limit must not be 0".into());
        }
        if !(1 << 10..=1 << 20).contains(&self.block_size) {
            return Err("basalt.block-size must be between 1KiB and 1MiB".into());
        }
        if self.flush_min < 1 << 20 {
            return Err("basalt.flush-min-size must be at least 1MiB".into());
        }
        if (1..1 << 20).contains(&self.snapshots.bytes_per_second) {
            return Err("server.snap-io-max-bytes-per-sec must be at least 1MiB, or 0 for no bound".into());
        }
        if (1..1 << 20).contains(&self.gc.bytes_per_second) {
            return Err("basalt.gc-io-max-bytes-per-sec must be at least 1MiB, or 0 for no bound".into());
        }
        if !self.gc.life_time.is_zero() && self.gc.life_time < Duration::from_secs(1) {
            return Err("basalt.gc-life-time must be at least 1s, or 0s for none".into());
        }
        if self.gc.poll_interval < Duration::from_millis(100) {
            return Err("basalt.gc-poll-interval must be at least 100ms".into());
        }
        if !self.resolve_every.is_zero() && self.resolve_every < Duration::from_millis(100) {
            return Err("resolved-ts.advance-ts-interval must be at least 100ms, or 0s for never".into());
        }
        if self.log_stall.is_zero() {
            return Err("basalt.log-stall must not be 0".into());
        }
        if self.labels.iter().any(|(name, _)| name.eq_ignore_ascii_case(FAULT_LABEL)) {
            return Err(format!("server.labels: `{FAULT_LABEL}` is reserved for --plant; use another name"));
        }
        if self.pd.update_interval.as_millis() < 100 {
            return Err("pd.update-interval must be at least 100ms: each refresh is a call to PD".into());
        }
        self.check_raft()?;
        self.check_maintenance()?;
        self.sync().map(drop)
    }

    fn check_raft(&self) -> Result<(), String> {
        if self.raft_entry_max_size == 0 {
            return Err("raftstore.raft-entry-max-size must not be 0: every write would be refused".into());
        }
        if self.pd_heartbeat.is_zero() {
            return Err("raftstore.pd-heartbeat-tick-interval must not be 0: PD needs the heartbeats".into());
        }
        if self.pd_store_heartbeat.is_zero() {
            return Err("raftstore.pd-store-heartbeat-tick-interval must not be 0: PD needs the heartbeats".into());
        }
        if let Some(segment) = self.log_segment
            && !(segment.is_multiple_of(4 << 10) && (4 << 10..=1 << 30).contains(&segment))
        {
            return Err(format!(
                "basalt.log-segment-size is {}; it must be a multiple of 4KiB from 4KiB to 1GiB",
                show(segment)
            ));
        }
        let usual = LogConfig::default();
        let segment = self.log_segment.unwrap_or(usual.segment_bytes);
        let cap = self.replay_cap.unwrap_or(usual.replay_cap_bytes);
        if cap < 4 * segment {
            return Err(format!(
                "basalt.replay-cap ({}) must be at least four times basalt.log-segment-size ({})",
                show(cap),
                show(segment)
            ));
        }
        if cap > 1 << 50 {
            return Err("basalt.replay-cap must be at most 1024TiB".into());
        }
        Ok(())
    }

    fn check_maintenance(&self) -> Result<(), String> {
        let maintenance = &self.maintenance;
        if !maintenance.check_interval.is_zero() && maintenance.check_interval < Duration::from_millis(100) {
            return Err("raftstore.region-compact-check-interval must be at least 100ms, or 0s for never".into());
        }
        if maintenance.scrub_interval < Duration::from_secs(1) {
            return Err("basalt.scrub-interval must be at least 1s".into());
        }
        if maintenance.l0_files_threshold < 5 {
            return Err("storage.flow-control.l0-files-threshold must be at least 5".into());
        }
        if maintenance.hard_pending_bytes < maintenance.soft_pending_bytes {
            return Err(format!(
                "storage.flow-control.hard-pending-compaction-bytes-limit ({}) must not be below \
                 soft-pending-compaction-bytes-limit ({})",
                show(maintenance.hard_pending_bytes),
                show(maintenance.soft_pending_bytes)
            ));
        }
        if self.background_jobs.is_some_and(|jobs| !(1..=1024).contains(&jobs)) {
            return Err("rocksdb.max-background-jobs must be from 1 to 1024".into());
        }
        Ok(())
    }
}
