//! The settings of log backup.

use std::time::Duration;

/// Node-wide settings for log backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct LogBackupConfig {
    /// Whether the node runs tasks (`log-backup.enable`).
    #[default(true)]
    pub is_enabled: bool,
    /// The flush interval of `br`'s tasks (`log-backup.max-flush-interval`).
    #[default(Duration::from_secs(180))]
    pub flush_interval: Duration,
    /// Incremental scans that run at a time (`log-backup.initial-scan-concurrency`).
    #[default(6)]
    pub scans: usize,
    /// Rate limit for the rows of all scans (`log-backup.initial-scan-rate-limit`); 0 is unlimited.
    #[default(60 << 20)]
    pub scan_bytes_per_second: u64,
    /// Memory for locks and for the changes that are not in the storage (`basalt.log-backup-memory`).
    #[default(512 << 20)]
    pub memory_bytes: u64,
}
