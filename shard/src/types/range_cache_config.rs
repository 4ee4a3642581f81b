//! The settings of the range cache, and the reasons for their defaults.

/// The configuration of a shard's range cache.
#[derive(Clone, Copy, Debug, smart_default::SmartDefault)]
pub struct RangeCacheConfig {
    /// This shard's part of the node's limit, in bytes (`basalt.range-cache`); 0 disables the cache.
    #[default(32 << 20)]
    pub bytes_max: u64,
    /// The size of a run. A write drops a whole run, while each run costs a scan one lookup.
    #[default(32 << 10)]
    pub run_bytes: usize,
    /// Shorter scans load nothing, because a run would save them little more than one seek.
    #[default(16)]
    pub miss_entries_min: u64,
    /// A run that was used within this many seconds is not evicted, so data beyond the limit causes no churn.
    #[default(30)]
    pub protected_secs: u32,
    /// A run that was not used for this many seconds gives its memory back to the block cache.
    #[default(600)]
    pub idle_secs: u32,
}
