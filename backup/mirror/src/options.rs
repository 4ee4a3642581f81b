//! The settings that the commands share.

use std::time::Duration;

/// Limits and sizes. The command line sets the first two.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct Options {
    /// The rate at which a copy or a comparison reads the source; 0 for none. The default is that of a feed's scans.
    #[default(128 << 20)]
    pub bytes_per_second: u64,
    /// The regions that a copy or a comparison reads at a time.
    #[default(8)]
    pub concurrency: usize,
    /// The keys and values of one response or request.
    #[default(1 << 20)]
    pub page_bytes: usize,
    /// The first copy ingests files of this size, and has one in memory for each region that it reads.
    #[default(16 << 20)]
    pub file_bytes: usize,
    /// Each feed's memory for one batch of changes.
    #[default(32 << 20)]
    pub feed_bytes: usize,
    /// The range deletes that may wait for a checkpoint. Beyond that, their ranges are compared instead.
    #[default(4096)]
    pub deletes_max: usize,
    /// A range that has at least this much to delete is removed at once, and not key by key.
    #[default(256 << 10)]
    pub removal_bytes: usize,
    /// How often a copy records its progress.
    #[default(Duration::from_secs(10))]
    pub copy_step: Duration,
    /// How long an import whose outcome is unknown may still take effect.
    #[default(Duration::from_secs(60))]
    pub doubt: Duration,
    /// How long the feeds of a TiKV may stand still before the keys that they drop get regions of their own.
    #[default(Duration::from_secs(3))]
    pub stall_before_split: Duration,
    /// How often PD's state and the safe points are copied.
    #[default(Duration::from_secs(10))]
    pub pd_interval: Duration,
}
