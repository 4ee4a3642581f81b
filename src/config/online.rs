//! Changes of the configuration at run time, through `POST /config`. Except for a stop of GC, a restart ends them.

use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result, bail};
use serde_json::{Map, Value, json};

use super::load::{Loader, canonical};
use super::{Config, Role, Sizing};
use crate::logging::LogFilter;

pub(super) const LOG_LEVEL: &str = "log.level";
const CAPACITY: &str = "raftstore.capacity";
const RESERVE_SPACE: &str = "storage.reserve-space";
const GC_RATIO: &str = "gc.ratio-threshold";
const CDC_INTERVAL: &str = "cdc.min-ts-interval";
const LOG_INTERVAL: &str = "log-backup.max-flush-interval";
const LATENCY_TARGET: &str = "basalt.latency-target";
const SLOW_THRESHOLD: &str = "basalt.slow-request-threshold";
const SOFT_PENDING: &str = "storage.flow-control.soft-pending-compaction-bytes-limit";
const HARD_PENDING: &str = "storage.flow-control.hard-pending-compaction-bytes-limit";

/// The configuration of a running node.
#[derive(Debug)]
pub struct LiveConfig {
    config: Mutex<Config>,
    sizing: Sizing,
    log: LogFilter,
}

impl LiveConfig {
    /// Starts from the configuration that the node was started with.
    pub fn new(config: Config, sizing: Sizing, log: LogFilter) -> LiveConfig {
        LiveConfig { config: Mutex::new(config), sizing, log }
    }

    fn config(&self) -> MutexGuard<'_, Config> {
        self.config.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn apply(&self, changes: &Map<String, Value>) -> Result<server::DiskConfig> {
        let mut current = self.config();
        let (mut config, mut level) = (current.clone(), None);
        for (key, value) in changes {
            match canonical(key) {
                LOG_LEVEL => level = Some(parse(key, value)?.log_level),
                CAPACITY => config.capacity = parse(key, value)?.capacity,
                RESERVE_SPACE => config.reserve_space = parse(key, value)?.reserve_space,
                GC_RATIO => config.gc_ratio = parse(key, value)?.gc_ratio,
                CDC_INTERVAL => config.cdc_interval = parse(key, value)?.cdc_interval,
                LOG_INTERVAL => config.log_backup_interval = parse(key, value)?.log_backup_interval,
                LATENCY_TARGET => config.latency_target = parse(key, value)?.latency_target,
                SLOW_THRESHOLD => config.slow_request_threshold = parse(key, value)?.slow_request_threshold,
                SOFT_PENDING | HARD_PENDING => {
                    let Config { soft_pending_bytes, hard_pending_bytes, .. } =
                        parse_pending_limits(&current, changes)?;
                    (config.soft_pending_bytes, config.hard_pending_bytes) = (soft_pending_bytes, hard_pending_bytes);
                }
                _ => bail!(
                    "nothing was changed, because only {LOG_LEVEL}, {CAPACITY}, {RESERVE_SPACE}, {GC_RATIO}, \
                     {CDC_INTERVAL}, {LOG_INTERVAL}, {LATENCY_TARGET}, {SLOW_THRESHOLD}, {SOFT_PENDING} and \
                     {HARD_PENDING} change at run time: {}",
                    refusal(key)
                ),
            }
        }
        level.map_or(Ok(()), |level| self.log.set(level))?;
        tracing::info!(changes = %json!(changes), "changed the configuration at run time");
        *current = config;
        Ok(current.disk())
    }
}

impl server::ConfigSource for LiveConfig {
    fn document(&self) -> String {
        let mut document = self.config().to_json(&self.sizing);
        document["log"]["level"] = self.log.current().into();
        document.to_string()
    }

    fn update(&self, changes: &Map<String, Value>) -> Result<server::DiskConfig, String> {
        self.apply(changes).map_err(|error| crate::error_chain(&error))
    }

    fn gc_ratio(&self) -> f64 {
        self.config().gc_ratio
    }

    fn cdc_interval(&self) -> std::time::Duration {
        self.config().cdc_interval
    }

    fn log_flush_interval(&self) -> std::time::Duration {
        self.config().log_backup_interval
    }

    fn latency_target(&self) -> std::time::Duration {
        self.config().latency_target
    }

    fn slow_request_threshold(&self) -> std::time::Duration {
        self.config().slow_request_threshold
    }

    fn pending_limits(&self) -> shard::PendingLimits {
        super::sizing::pending_limits(&self.config(), self.sizing.shards)
    }
}

/// Says why `key` is not one of those that change at run time.
fn refusal(key: &str) -> String {
    let loader = Loader::new(Role::Node);
    if loader.is_declared(key) {
        format!("`{key}` cannot be changed at run time; set it in the configuration file and restart the node")
    } else {
        loader.unknown(key).to_string()
    }
}

/// Returns the defaults with one key set, after the same checks as in a configuration file.
pub(super) fn parse(key: &str, value: &Value) -> Result<Config> {
    parse_all([(key, value)])
}

/// Like [`parse`], for both limits of the compaction debt, since each bounds the other.
fn parse_pending_limits(current: &Config, changes: &Map<String, Value>) -> Result<Config> {
    let kept = [current.soft_pending_bytes, current.hard_pending_bytes].map(|bytes| Value::from(format!("{bytes}B")));
    let changed = changes.iter().map(|(key, value)| (canonical(key), value));
    let changed = changed.filter(|(key, _)| [SOFT_PENDING, HARD_PENDING].contains(key));
    parse_all([SOFT_PENDING, HARD_PENDING].into_iter().zip(&kept).chain(changed))
}

/// A later value of a key replaces an earlier one.
fn parse_all<'a>(settings: impl IntoIterator<Item = (&'a str, &'a Value)>) -> Result<Config> {
    let mut loader = Loader::new(Role::Node);
    for (key, value) in settings {
        let value = toml::Value::try_from(value).with_context(|| format!("invalid {key}"))?;
        loader.merge_value("nothing was changed", key, Some(value))?;
    }
    loader.finish()
}
