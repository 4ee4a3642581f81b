//! Changes of the configuration at run time, through `POST /config`. They last until the node restarts.

use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result, anyhow, bail};
use serde_json::{Map, Value, json};
use tracing_subscriber::filter::LevelFilter;

use super::load::Loader;
use super::{Config, Sizing};
use crate::logging::LogFilter;

/// TiKV's key for the log level. It exists only at run time; `BASALT_LOG` sets its initial value.
const LOG_LEVEL: &str = "log.level";
const CAPACITY: &str = "raftstore.capacity";
const RESERVE_SPACE: &str = "storage.reserve-space";
const LATENCY_TARGET: &str = "basalt.latency-target";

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
            match key.as_str() {
                LOG_LEVEL => level = Some(parse_level(value)?),
                CAPACITY => config.capacity = parse(key, value)?.capacity,
                RESERVE_SPACE => config.reserve_space = parse(key, value)?.reserve_space,
                LATENCY_TARGET => config.latency_target = parse(key, value)?.latency_target,
                _ => bail!(
                    "`{key}` cannot be changed at run time, so nothing was changed; only {LOG_LEVEL}, {CAPACITY}, \
                     {RESERVE_SPACE} and {LATENCY_TARGET} can; set Basalt's other keys in the configuration file and \
                     restart the node"
                ),
            }
        }
        level.map_or(Ok(()), |level| self.log.set(level))?;
        tracing::info!(changes = %json!(changes), "changed the configuration until the next restart");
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

    fn latency_target(&self) -> std::time::Duration {
        self.config().latency_target
    }
}

/// Returns the defaults with one key set, after the same checks as in a configuration file.
fn parse(key: &str, value: &Value) -> Result<Config> {
    let mut loader = Loader::default();
    loader.merge_key(key, &toml::Value::try_from(value).with_context(|| format!("invalid {key}"))?)?;
    loader.finish()
}

fn parse_level(value: &Value) -> Result<LevelFilter> {
    Ok(match value.as_str().unwrap_or_default().to_ascii_lowercase().as_str() {
        "trace" => LevelFilter::TRACE,
        "debug" => LevelFilter::DEBUG,
        "info" => LevelFilter::INFO,
        "warn" | "warning" => LevelFilter::WARN,
        "error" | "fatal" | "critical" => LevelFilter::ERROR,
        _ => return Err(anyhow!("invalid {LOG_LEVEL} {value}; use trace, debug, info, warn or error")),
    })
}
