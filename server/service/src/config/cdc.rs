//! The settings of change data capture.

use std::time::Duration;

/// Node-wide settings for change feeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct CdcConfig {
    /// Interval of resolved timestamps (`cdc.min-ts-interval`). A feed over many cores lags by about this much.
    #[default(Duration::from_millis(75))]
    pub interval: Duration,
    /// Incremental scans that run at a time (`cdc.incremental-scan-concurrency`).
    #[default(6)]
    pub scans: usize,
    /// Rate limit for the rows of all scans (`cdc.incremental-scan-speed-limit`); 0 is unlimited.
    #[default(128 << 20)]
    pub scan_bytes_per_second: u64,
    /// Memory for subscriptions, their locks and their unsent changes (`cdc.sink-memory-quota`).
    #[default(512 << 20)]
    pub memory_bytes: u64,
    /// Bytes that one job of the blocking pool converts to rows.
    #[default(256 << 10)]
    pub step_bytes: usize,
}
