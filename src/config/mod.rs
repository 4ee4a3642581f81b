//! The configuration of nodes and PD members.
//!
//! A key with the same meaning as a key of TiKV or PD has that name. Their other keys are ignored with one warning, so
//! that a server starts from their files. Any other key is an error, and no key under `security` is ignored.

mod address;
mod authorization;
mod connections;
mod data_dir;
mod effective;
mod encryption;
mod facts;
mod file;
#[cfg(test)]
mod file_tests;
mod flags;
pub(crate) mod keys;
pub(crate) mod load;
mod machine;
mod master_key;
pub(crate) mod member;
mod node;
mod notes;
pub(crate) mod older_names;
mod online;
#[cfg(test)]
mod online_tests;
mod overrides;
mod resizing;
pub(crate) mod role;
mod security;
mod sizing;
mod spelling;
pub(crate) mod stock_flags;
#[cfg(test)]
mod tests;
mod validate;
pub(crate) mod values;

use pd_client::PdOptions;
use shard::{ApiMode, SnapshotConfig};

use crate::logging::LogFile;

pub use data_dir::{log_dir_outside, refuse_foreign_data};
pub use encryption::{MasterKeyType, Secret};
pub use flags::{PdArgs, ServeArgs};
pub use keys::Config;
pub use machine::Machine;
pub use member::MemberConfig;
pub use notes::Notes;
pub use online::{LiveConfig, Origin};
pub use overrides::check_overrides;
pub use role::Role;
pub use sizing::Sizing;
pub use stock_flags::ConfigArgs;
pub use values::{GrpcCompression, LogSyncMode, SstCompression};
pub(crate) use values::{parse_duration, parse_size};

/// The most that may be added to the election timeout of a node or a PD member.
pub(crate) const ELECTION_DELAY_MAX: std::time::Duration = std::time::Duration::from_secs(60);

/// The default of `log.file.max-size`, as in TiKV and PD.
const LOG_FILE_MIB: u64 = 300;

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

    /// Returns the size above which a region is split.
    fn region_max_size(&self) -> u64 {
        self.region_max_size.unwrap_or(self.region_split_size.saturating_add(self.region_split_size / 2))
    }

    /// Returns the number of keys above which a region is split.
    fn region_max_keys(&self) -> u64 {
        self.region_max_keys.unwrap_or(self.region_split_keys.saturating_add(self.region_split_keys / 2))
    }

    /// Returns the settings of the log file, if there is one.
    pub(crate) fn log_file(&self) -> Option<LogFile> {
        let mib = if self.log_max_size == 0 { LOG_FILE_MIB } else { self.log_max_size };
        (!self.log_filename.as_os_str().is_empty()).then(|| LogFile {
            path: self.log_filename.clone(),
            bytes_max: mib.saturating_mul(1 << 20),
            days_max: self.log_max_days,
            backups_max: self.log_max_backups,
        })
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

/// Returns the usage error for a required setting that neither `flag` nor `key` gives.
fn missing(flag: &str, key: &str) -> anyhow::Error {
    let message = format!("{flag} is required, unless the configuration sets {key}\n");
    clap::Error::raw(clap::error::ErrorKind::MissingRequiredArgument, message).into()
}
