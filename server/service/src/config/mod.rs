//! The configuration of the services, and the reasons for its defaults.

mod cdc;
mod log_backup;
mod metering;

use std::time::Duration;

pub use self::cdc::CdcConfig;
pub use self::log_backup::LogBackupConfig;
pub use self::metering::MeteringConfig;

/// The settings that only the services read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct ServiceConfig {
    /// Bytes of requests that may wait for one latch. It is half of what one connection may hold.
    #[default(192 << 20)]
    pub latch_queue_bytes: u64,
    /// Bytes of responses that a core builds, or buffers until their sockets accept them.
    #[default(512 << 20)]
    pub response_bytes: u64,
    /// Maximum size of a coprocessor result. Encoding one takes twice its size.
    #[default(1 << 30)]
    pub result_bytes_max: u64,
    /// The initial latency target of admission control (`basalt.latency-target`). Zero disables load shedding.
    #[default(Duration::from_millis(50))]
    pub latency_target: Duration,
    /// The initial time from which a request is reported as slow (`basalt.slow-request-threshold`).
    #[default(Duration::from_millis(100))]
    pub slow_request_threshold: Duration,
    /// Work on more keys than this runs in the blocking pool, or in slices.
    #[default(1024)]
    pub keys_on_core_max: usize,
    /// The longest value that a 1PC stores in its write record (`basalt.inline-value-size`).
    #[default(4 << 10)]
    pub inline_value_bytes: usize,
    /// Bytes of changes that a flashback plans and writes at a time.
    #[default(mvcc::txn::command::Flashback::SLICE_BYTES)]
    pub flashback_batch_bytes: usize,
    /// Limits for backups.
    pub backup: BackupConfig,
    /// Settings for change feeds.
    pub cdc: CdcConfig,
    /// Settings for log backup.
    pub log_backup: LogBackupConfig,
    /// Settings for Top SQL's subscribers.
    pub metering: MeteringConfig,
}

impl ServiceConfig {
    /// Maximum size of a response within a core's quota. Only a coprocessor's result may be larger.
    pub const RESPONSE_BYTES_MAX: u64 = 256 << 20;
}

/// Node-wide limits for backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct BackupConfig {
    /// Ranges that are copied at a time (`backup.num-threads`). Each keeps about one thread busy.
    #[default(1)]
    pub threads: usize,
    /// Bytes of keys and values after which a backup starts new files (`backup.sst-max-size`). The default bounds the
    /// work that a failure loses, and the temporary space of a restore.
    #[default(96 << 20)]
    pub piece_bytes: u64,
    /// Rate limit for all requests that have none (`basalt.backup-io-max-bytes-per-sec`); 0 is unlimited, as in TiKV.
    pub default_bytes_per_second: u64,
}
