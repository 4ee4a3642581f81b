//! The configuration of `basalt pd`, with the keys of PD's file.

pub(crate) mod keys;
mod schedule;
#[cfg(test)]
mod tests;
mod urls;

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use pd_core::state::{DEFAULT_KEYSPACE_NAME, check_keyspace_name};
use serde_json::{Value, json};

use super::connections::ConnectionRoom;
use super::effective::nest;
use super::load::{Loader, Setting};
use super::{Config, Machine, Notes, Role, missing, online};
use crate::config::PdArgs;
use crate::logging::LogFilter;

const REPLICATION_MODE: &str = "replication-mode.replication-mode";
const FORCE_NEW_CLUSTER: &str = "force-new-cluster";
/// The open files of a member besides the connections that it accepts.
const OTHER_FILES: u64 = 256;
/// The machine's memory for each region that PD accepts.
const MEMORY_PER_REGION: u64 = 4 << 10;
/// With more regions, their heartbeats would take most of the leader's only thread.
const REGIONS_MAX: usize = 4_000_000;

/// The configuration of a PD member.
#[derive(Debug)]
pub struct MemberConfig {
    /// The settings of the member, without certificates and without the process's settings.
    pub server: pd::PdConfig,
    /// The `log` and `security` keys.
    pub shared: Config,
    own: keys::Config,
}

impl MemberConfig {
    /// Loads the file, the environment and the flags.
    ///
    /// # Errors
    /// The file cannot be read, a key is unknown, or a value is invalid.
    pub fn load(args: &PdArgs) -> Result<(MemberConfig, Notes)> {
        ensure!(
            !std::env::var("PD_SERVICE_MODE").is_ok_and(|mode| mode.eq_ignore_ascii_case("api")),
            "PD_SERVICE_MODE is api, but PD's microservices are not supported; unset it"
        );
        let mut loader = Loader::new(Role::Pd);
        if args.common.stock_defaults {
            let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
            loader.merge_value("pd-server", "name", Some(format!("pd-{}", host.trim())))?;
        }
        loader.merge_common(&args.common)?;
        MemberConfig::with_flags(loader, args)
    }

    /// Returns the names under which a browser is served without TLS.
    pub fn browser_hosts(&self) -> Vec<String> {
        let in_group = self.server.initial_cluster.iter().map(|(_, url)| url);
        let own = self.own.client_urls.iter().chain(&self.own.advertise_client_urls).chain(&self.server.advertise_url);
        self.shared.browser_hosts.iter().chain(own).chain(in_group).cloned().collect()
    }

    fn with_flags(mut loader: Loader, args: &PdArgs) -> Result<(MemberConfig, Notes)> {
        merge_flags(&mut loader, args)?;
        let (mut shared, mut own) = (loader.finish()?, loader.member_keys()?);
        let tls = args.security.clone().or(shared.tls());
        let has_tls = tls.is_enabled();
        (shared.ca_path, shared.cert_path, shared.key_path) = (tls.ca_path, tls.cert_path, tls.key_path);
        shared.cert_allowed_cn = tls.cert_allowed_cn;
        shared.check_authorization()?;
        own.data_dir = args.data_dir.clone().unwrap_or(own.data_dir);
        if own.data_dir.as_os_str().is_empty() && args.common.stock_defaults {
            own.data_dir = format!("default.{}", own.name).into();
        }
        own.complete_urls(args.common.stock_defaults);
        loader.deferred.iter().try_for_each(refuse_unsupported)?;
        let mut server = own.with_urls(has_tls, &mut loader.notes)?;
        server.initial_settings = schedule::items(&loader.deferred, &mut loader.notes)?;
        server.initial_keyspaces = valid_keyspaces(&own.initial_keyspaces, &mut loader.notes);
        (server.name, server.data_dir) = (own.name.clone(), own.data_dir.clone());
        server.server.authorizer = shared.authorizer();
        server.absent = super::facts::absent_keys(&Vec::from_iter(loader.keys()));
        server.server_names = shared.server_names();
        server.election_delay = args.election_delay;
        server.journal.encryption = shared.encryption()?;
        if own.quota_backend_bytes > 0 {
            server.quota_backend_bytes = usize::try_from(own.quota_backend_bytes).unwrap_or(usize::MAX);
        }
        let machine = Machine::detect();
        let files = machine.open_files.saturating_sub(OTHER_FILES).max(machine.open_files / 2);
        let room = ConnectionRoom { files, memory_bytes: machine.memory_bytes, cores: 1 };
        room.apply(("max-connections", own.max_connections), &mut server.server)?;
        server.regions_max =
            ((machine.memory_bytes / MEMORY_PER_REGION) as usize).clamp(server.regions_max, REGIONS_MAX);
        loader.notes.warnings.extend(shared.hsm_warnings());
        Ok((MemberConfig { server, shared, own }, loader.notes))
    }

    /// Checks that the settings without a default are present.
    ///
    /// # Errors
    /// A [`clap::Error`] that names the flag and the key.
    pub fn check_required(&self) -> Result<()> {
        if self.own.data_dir.as_os_str().is_empty() { Err(missing("--data-dir", "data-dir")) } else { Ok(()) }
    }

    /// Returns the settings of the process for PD's REST API.
    pub fn process(&self, log: LogFilter) -> Arc<dyn pd::ProcessConfig> {
        let (own, shared) = (json!(self.own), json!(self.shared));
        // PD's JSON has lists of URLs as one string.
        let joined = |items: &Vec<Value>| items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(",").into();
        let value = |name: &str| match own.get(name) {
            Some(value) => value.as_array().map_or_else(|| value.clone(), joined),
            None => shared[name].clone(),
        };
        let mut document = nest(json!({}), Role::Pd.keys().map(|name| (name, value(name))));
        document["security"]["cacert-path"] = shared["security.ca-path"].clone();
        Arc::new(Process { document, log })
    }
}

/// Returns the keys that [`MemberConfig::load`] interprets itself.
pub(super) fn deferred_keys() -> Vec<String> {
    schedule::keys().into_iter().chain([REPLICATION_MODE.into(), FORCE_NEW_CLUSTER.into()]).collect()
}

fn merge_flags(loader: &mut Loader, args: &PdArgs) -> Result<()> {
    for (flag, key, value) in [
        ("--name", "name", args.name.clone()),
        ("--addr", "client-urls", args.addr.clone()),
        ("--advertise-url", "advertise-client-urls", args.advertise_url.clone()),
        ("--peer-urls", "peer-urls", args.peer_urls.clone()),
        ("--advertise-peer-urls", "advertise-peer-urls", args.advertise_peer_urls.clone()),
        ("--initial-cluster", "initial-cluster", Some(args.initial_cluster.join(","))),
        ("--join", "join", Some(args.join.join(","))),
    ] {
        loader.merge_value(flag, key, value.filter(|value| !value.is_empty()))?;
    }
    Ok(())
}

fn valid_keyspaces(names: &[String], notes: &mut Notes) -> Vec<String> {
    let mut valid = Vec::new();
    for name in names.iter().filter(|name| *name != DEFAULT_KEYSPACE_NAME) {
        match check_keyspace_name(name) {
            Ok(()) => valid.push(name.clone()),
            Err(error) => notes.mistakes.push(format!("invalid keyspace.pre-alloc: {error}")),
        }
    }
    valid
}

/// Fails for a setting that it would be unsafe to ignore.
fn refuse_unsupported(Setting { key, value, place, .. }: &Setting) -> Result<()> {
    match key.as_str() {
        REPLICATION_MODE
            if !value.as_str().is_some_and(|mode| mode.is_empty() || mode.eq_ignore_ascii_case("majority")) =>
        {
            bail!(
                "{place}: {key} is {value}, but only \"majority\" is supported; use placement rules for several sites"
            )
        }
        FORCE_NEW_CLUSTER if value.as_bool() != Some(false) => {
            bail!("{place}: {key} would apply to every start; remove it, and pass --force-new-cluster once")
        }
        _ => Ok(()),
    }
}

#[derive(Debug)]
struct Process {
    document: Value,
    log: LogFilter,
}

impl pd::ProcessConfig for Process {
    fn document(&self) -> Value {
        let mut document = self.document.clone();
        document["log"]["level"] = self.log.current().into();
        document
    }

    fn set_log_level(&self, level: &Value) -> Result<(), String> {
        let changed = online::parse(online::LOG_LEVEL, level).and_then(|config| self.log.set(config.log_level));
        changed.map_err(|error| crate::error_chain(&error))
    }
}
