//! Node configuration.
//!
//! A key with the same meaning as a TiKV key has TiKV's name. Other TiKV keys are ignored with one warning, so that a
//! node starts from a TiKV file. Any other key is an error, and no key under `security` is ignored.

mod effective;
pub(crate) mod keys;
pub(crate) mod load;
mod machine;
mod online;
mod security;
mod sizing;
#[cfg(test)]
mod tests;
mod validate;
pub(crate) mod values;

use pd_client::PdOptions;
use shard::{ApiMode, SnapshotConfig};

pub use keys::Config;
pub use machine::Machine;
pub use online::LiveConfig;
pub use sizing::Sizing;
pub use values::{GrpcCompression, LogSyncMode, SstCompression};
pub(crate) use values::{parse_duration, parse_size};

/// The most that may be added to the election timeout of a node or a PD member.
pub(crate) const ELECTION_DELAY_MAX: std::time::Duration = std::time::Duration::from_secs(60);

/// The store label that names an injected fault.
pub const FAULT_LABEL: &str = "injected-fault";
/// The environment variable for `memory-usage-limit`, the only key without a section.
pub const MEMORY_LIMIT_VARIABLE: &str = "BASALT_MEMORY_USAGE_LIMIT";

impl Config {
    /// Returns the encoding of raw keys and values.
    pub fn api(&self) -> ApiMode {
        match (self.api_version, self.enable_ttl) {
            (2, _) => ApiMode::V2,
            (_, true) => ApiMode::V1Ttl,
            (_, false) => ApiMode::V1,
        }
    }

    /// Returns the options of the PD client.
    pub fn pd(&self) -> PdOptions {
        PdOptions { update_interval: self.pd_update_interval, enable_forwarding: self.pd_forwarding }
    }

    /// Returns the disk space limits.
    pub fn disk(&self) -> server::DiskConfig {
        server::DiskConfig { capacity_bytes: self.capacity, reserve_bytes: self.reserve_space }
    }

    /// Returns the limits of Raft snapshots.
    pub fn snapshots(&self) -> SnapshotConfig {
        SnapshotConfig { bytes_per_second: self.snapshot_bytes_per_second, ..Default::default() }
    }

    /// Returns the TLS settings.
    pub fn tls(&self) -> net::TlsConfig {
        net::TlsConfig {
            ca_path: self.ca_path.clone(),
            cert_path: self.cert_path.clone(),
            key_path: self.key_path.clone(),
            cert_allowed_cn: self.cert_allowed_cn.clone(),
        }
    }
}
