//! The configuration of `basalt serve`: its flags on top of the file and the environment.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result};
use toml::Value;

use super::address::resolve;
use super::load::Loader;
use super::{Config, GrpcCompression, Notes, Role, missing};
use crate::config::ServeArgs;

/// TiKV's other keys that put a write-ahead log on another disk.
pub(super) const LOG_DIRECTORY_KEYS: [&str; 4] =
    ["raft-engine.spill-dir", "raftdb.wal-dir", "raftstore.raftdb-path", "rocksdb.wal-dir"];

impl Config {
    /// Loads the configuration of a node.
    ///
    /// # Errors
    /// The file cannot be read, a key is unknown, or a value is invalid.
    pub fn for_node(args: &ServeArgs) -> Result<(Config, Notes)> {
        let mut loader = Loader::new(Role::Node);
        if args.common.stock_defaults {
            loader.merge_value("tikv-server", "storage.data-dir", Some("./"))?;
            loader.merge_value("tikv-server", "pd.endpoints", Some("127.0.0.1:2379"))?;
        }
        loader.merge_common(&args.common)?;
        merge_flags(&mut loader, args)?;
        let mut config = loader.finish()?;
        // A path need not be UTF-8, as a TOML value must.
        config.data_dir = args.data_dir.clone().unwrap_or(config.data_dir);
        config.pd_endpoints.retain(|endpoint| !endpoint.is_empty());
        config.check_authorization()?;
        let warnings = config.warnings(&loader);
        loader.notes.warnings.extend(warnings);
        loader.notes.given = loader.keys().map(str::to_owned).collect();
        Ok((config, loader.notes))
    }

    /// Checks that the settings without a default are present.
    ///
    /// # Errors
    /// A [`clap::Error`] that names the flag and the key.
    pub fn check_required(&self) -> Result<()> {
        if self.data_dir.as_os_str().is_empty() {
            return Err(missing("--data-dir", "storage.data-dir"));
        }
        if self.pd_endpoints.is_empty() {
            return Err(missing("--pd or --join", "pd.endpoints"));
        }
        Ok(())
    }

    /// Resolves the listen addresses of the gRPC port and the status port.
    pub fn listen_addresses(&self) -> Result<(SocketAddr, SocketAddr)> {
        let status = match self.status_addr.as_str() {
            "" => SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            address => resolve(address).context("invalid server.status-addr")?,
        };
        Ok((resolve(&self.addr).context("invalid server.addr")?, status))
    }

    /// Returns where the Raft logs should be.
    pub fn log_dir(&self) -> Result<server::LogDirConfig> {
        let is_set = !self.raft_log_dir.as_os_str().is_empty();
        let path = if is_set { super::log_dir_outside(&self.data_dir, &self.raft_log_dir)? } else { None };
        Ok(server::LogDirConfig { path, may_move: self.move_raft_logs })
    }

    /// Returns `storage.max-key-size` within its bounds.
    pub(super) fn key_bytes_max(&self) -> u64 {
        self.max_key_size.clamp(1 << 10, shard::KeyLimit::BYTES_MAX as u64)
    }

    /// Describes the settings that are accepted, but do not do what they do in TiKV.
    pub(super) fn warnings(&self, loader: &Loader) -> Vec<String> {
        let directories = loader.deferred.iter().filter(|setting| setting.value.as_str() != Some("")).map(|setting| {
            format!("{}: {} has no effect; only raft-engine.dir places the Raft logs", setting.place, setting.key)
        });
        let labels = self.labels.iter().filter(|(name, value)| !is_valid_label(name, value)).map(|(name, value)| {
            format!(
                "server.labels: {name} = {value:?} is not a valid label: PD allows only letters, digits and -_./ in \
                 it, and its name must start and end with a letter or digit"
            )
        });
        let mut warnings: Vec<String> = directories.chain(labels).chain(self.hsm_warnings()).collect();
        if self.grpc_compression == GrpcCompression::Deflate {
            warnings.push(
                "server.grpc-compression-type: deflate is not supported, so nothing is compressed; use gzip".into(),
            );
        }
        if self.key_bytes_max() != self.max_key_size {
            warnings.push(format!("storage.max-key-size must be from 1KiB to 32KiB; using {}", self.key_bytes_max()));
        }
        if self.status_addr.is_empty() {
            warnings.push(
                "server.status-addr: the status port cannot be disabled; it takes a free port of 127.0.0.1".into(),
            );
        }
        warnings
    }
}

fn merge_flags(loader: &mut Loader, args: &ServeArgs) -> Result<()> {
    for (flag, key, value) in [
        ("--addr", "server.addr", &args.addr),
        ("--advertise-addr", "server.advertise-addr", &args.advertise_addr),
        ("--status-addr", "server.status-addr", &args.status_addr),
        ("--advertise-status-addr", "server.advertise-status-addr", &args.advertise_status_addr),
        ("--capacity", "raftstore.capacity", &args.capacity),
    ] {
        loader.merge_value(flag, key, value.as_deref())?;
    }
    for (flag, endpoints) in [("--pd", &args.pd), ("--join", &args.join)] {
        let is_given = endpoints.iter().any(|endpoint| !endpoint.is_empty());
        loader.merge_value(flag, "pd.endpoints", is_given.then(|| endpoints.join(",")))?;
    }
    let mut labels = toml::Table::new();
    for label in args.labels.iter().filter(|label| !label.is_empty()) {
        let (name, value) =
            label.split_once('=').with_context(|| format!("--labels: write `{label}` as name=value"))?;
        let earlier = labels.insert(name.trim().to_owned(), Value::from(value.trim()));
        anyhow::ensure!(earlier.is_none(), "--labels: `{name}` is given twice");
    }
    loader.merge_value("--labels", "server.labels", Some(labels).filter(|labels| !labels.is_empty()))
}

fn is_valid_label(name: &str, value: &str) -> bool {
    let is_plain = |text: &str| text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./".contains(letter));
    let is_edge = |letter: char| letter.is_ascii_alphanumeric();
    let name = name.trim_prefix('$');
    is_plain(name) && name.starts_with(is_edge) && name.ends_with(is_edge) && is_plain(value)
}
