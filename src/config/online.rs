//! The configuration of a running node: that of its file, environment and flags, with the overrides on top.
//!
//! An override remembers what those layers said about its key. If they say something else at a start or a reload, the
//! administrator has edited them since, and the override ends.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Map, Value, json};
use server::{ConfigChange, ConfigSource, NodeSettings};

use super::keys::KEYS;
use super::load::{Loader, canonical};
use super::overrides::{self, Override, Overrides};
use super::{Config, Machine, Notes, Role, Sizing};
use crate::logging::LogFilter;

pub(super) const LOG_LEVEL: &str = "log.level";
/// A smaller `coprocessor.region-split-size` is taken for a number that lacks its unit. A reset undoes no split.
const SPLIT_BYTES_MIN: u64 = 16 << 10;

type Load = Box<dyn Fn() -> Result<(Config, Notes)> + Send + Sync>;

/// What a node has started from.
pub struct Origin {
    /// The configuration, without overrides.
    pub config: Config,
    /// The remarks on it.
    pub notes: Notes,
    /// Its sizing.
    pub sizing: Sizing,
    /// The machine.
    pub machine: Machine,
    /// The filter of the log.
    pub log: LogFilter,
    /// Loads the configuration again, if it has a file.
    pub reload: Option<Load>,
}

/// A configuration without overrides.
#[derive(Clone)]
struct Configured {
    config: Config,
    given: BTreeSet<String>,
}

impl Configured {
    /// Returns `null` for a key that has its default, which another release may change.
    fn value(&self, key: &str) -> Value {
        if self.given.contains(key) { json!(self.config)[key].take() } else { Value::Null }
    }
}

/// One state of a running node's configuration.
#[derive(Clone)]
pub struct LiveConfig {
    origin: Arc<Origin>,
    configured: Configured,
    stored: Overrides,
    /// These end at a restart, and hide stored ones until then.
    temporary: Overrides,
    /// The result of all three.
    config: Config,
    sizing: Sizing,
    /// Whether the log's filter must be replaced. It may have come from `BASALT_LOG`, and not from `log.level`.
    sets_log_level: bool,
}

impl std::fmt::Debug for LiveConfig {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.overrides())
    }
}

impl LiveConfig {
    /// Applies the overrides in the data directory. Also returns the warnings, such as of those that have ended.
    ///
    /// # Errors
    /// Their file is corrupt.
    pub fn open(origin: Origin) -> Result<(LiveConfig, Vec<String>)> {
        let mut live = LiveConfig {
            configured: Configured { config: origin.config.clone(), given: origin.notes.given.clone() },
            stored: overrides::read(&origin.config.data_dir)?,
            temporary: Overrides::new(),
            config: origin.config.clone(),
            sizing: origin.sizing.clone(),
            sets_log_level: false,
            origin: Arc::new(origin),
        };
        let mut warnings = live.keep_valid_overrides()?;
        warnings.extend(live.sizing.warnings.clone());
        live.sets_log_level = live.stored.contains_key(LOG_LEVEL);
        Ok((live, warnings))
    }

    /// Returns the configuration with its overrides, and its sizing.
    pub fn effective(&self) -> (&Config, &Sizing) {
        (&self.config, &self.sizing)
    }

    /// Derives and checks the result, both with the temporary overrides and as a restart would find it.
    fn resolve(&mut self) -> Result<()> {
        let Origin { config: start, sizing, machine, .. } = &*self.origin;
        let layer = |mut config: Config, overrides: &Overrides| {
            for (key, Override { value, .. }) in overrides {
                config.copy_key(key, &parse(key, value)?);
            }
            Ok::<_, anyhow::Error>(config)
        };
        let check = |config: &Config| config.validate().and_then(|()| sizing.changed(start, config, machine));
        let lasting = layer(self.configured.config.clone(), &self.stored)?;
        let config = layer(lasting.clone(), &self.temporary)?;
        let sizing = check(&config)?;
        if config != lasting {
            check(&lasting).context("the settings would be invalid after a restart, which ends temporary changes")?;
        }
        (self.config, self.sizing) = (config, sizing);
        Ok(())
    }

    /// Ends the overrides whose keys were edited, and those that conflict with an edit. Returns a warning for each.
    fn keep_valid_overrides(&mut self) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        let mut end = |key: &str, own: &Override, reason: &str| {
            warnings.push(format!("{key} is no longer overridden with {}: {reason}", own.value));
        };
        for overrides in [&mut self.stored, &mut self.temporary] {
            for (key, own) in overrides.extract_if(.., |key, own| own.configured != self.configured.value(key)) {
                end(&key, &own, "its configured value has changed");
            }
        }
        while let Err(error) = self.resolve() {
            // The override to blame is one without which the error is gone, or else different.
            let reason = crate::error_chain(&error);
            let keys = || self.temporary.keys().chain(self.stored.keys());
            let error_without = |key: &str| {
                let mut without = self.clone();
                without.end_override(key);
                without.resolve().err().map(|other| crate::error_chain(&other))
            };
            let cause = keys().find(|key| error_without(key).is_none());
            let cause = cause.or_else(|| keys().find(|key| error_without(key).as_ref() != Some(&reason)));
            let Some(key) = cause.or_else(|| keys().next()).cloned() else { return Err(error) };
            self.end_override(&key).iter().for_each(|own| end(&key, own, &reason));
        }
        Ok(warnings)
    }

    fn end_override(&mut self, key: &str) -> Option<Override> {
        let stored = self.stored.remove(key);
        self.temporary.remove(key).or(stored)
    }

    fn set(&mut self, values: &Map<String, Value>, is_persistent: bool) -> Result<()> {
        // An edit that the node has not read yet is older than this change, and must not end it.
        let on_disk = self.origin.reload.as_ref().and_then(|reload| reload().ok());
        let on_disk = on_disk.map(|(config, notes)| Configured { config, given: notes.given });
        let on_disk = on_disk.unwrap_or_else(|| self.configured.clone());
        for (key, value) in values {
            let key = canonical(key);
            check_online(key)?;
            self.sets_log_level |= key == LOG_LEVEL;
            self.temporary.remove(key);
            if is_persistent {
                self.stored.remove(key);
            }
            if value.is_null() {
                continue;
            }
            // A tool that sets a key back to its configured value leaves no override behind.
            let parsed = parse(key, value)?;
            let wanted = json!(parsed)[key].take();
            let is_configured = [&on_disk, &self.configured].iter().all(|layer| json!(layer.config)[key] == wanted);
            ensure!(
                is_configured || parsed.region_split_size >= SPLIT_BYTES_MIN,
                "{key} would be {} bytes, and every region would split at once; add a unit, as in 256MiB",
                parsed.region_split_size
            );
            if !is_configured || self.stored.contains_key(key) {
                let overrides = if is_persistent { &mut self.stored } else { &mut self.temporary };
                overrides.insert(key.to_owned(), Override { value: value.clone(), configured: on_disk.value(key) });
            }
        }
        self.resolve()
    }

    fn reload(&mut self) -> Result<Vec<String>> {
        let reload = self.origin.reload.as_ref().context("the node was started without --config")?;
        let (config, notes) = reload()?;
        notes.refuse_mistakes()?;
        let (before, after, mut warnings) = (json!(self.configured.config), json!(config), Vec::new());
        for key in KEYS {
            if key.is_online {
                self.configured.config.copy_key(key.name, &config);
            } else if before[key.name] != after[key.name] {
                warnings.push(format!("{} has changed, but applies only after a restart", key.name));
            }
        }
        let known = self.origin.notes.messages();
        warnings.extend(notes.messages().into_iter().filter(|message| !known.contains(message)));
        self.configured.given = notes.given;
        warnings.extend(self.keep_valid_overrides()?);
        Ok(warnings)
    }
}

impl ConfigSource for LiveConfig {
    fn settings(&self) -> NodeSettings {
        self.sizing.settings(&self.config)
    }

    fn document(&self) -> String {
        let mut document = self.config.to_json(&self.sizing);
        document["log"]["level"] = self.origin.log.current().into();
        document.to_string()
    }

    fn overrides(&self) -> String {
        let describe = |(key, own): (&String, &Override)| {
            let persist = !self.temporary.contains_key(key);
            (key.clone(), json!({ "value": own.value, "configured": own.configured, "persist": persist }))
        };
        Value::Object(self.stored.iter().chain(&self.temporary).map(describe).collect()).to_string()
    }

    fn has_stored(&self) -> bool {
        !self.stored.is_empty()
    }

    fn stored(&self) -> Vec<u8> {
        overrides::encode(&self.stored)
    }

    fn after(&self, change: &ConfigChange) -> Result<(Arc<dyn ConfigSource>, Vec<String>), String> {
        let mut next = LiveConfig { sets_log_level: false, ..self.clone() };
        let changed = match change {
            ConfigChange::Set { values, is_persistent } => next.set(values, *is_persistent).map(|()| Vec::new()),
            ConfigChange::Reload => next.reload(),
        };
        let mut warnings = changed.map_err(|error| format!("nothing was changed: {}", crate::error_chain(&error)))?;
        warnings.extend(next.sizing.warnings.iter().filter(|new| !self.sizing.warnings.contains(new)).cloned());
        next.sets_log_level |= next.config.log_level != self.config.log_level;
        Ok((Arc::new(next), warnings))
    }

    fn activate(&self) {
        if self.sets_log_level
            && let Err(error) = self.origin.log.set(self.config.log_level)
        {
            tracing::warn!("{error:#}");
        }
    }
}

fn check_online(key: &str) -> Result<()> {
    let declared = KEYS.iter().find(|declared| declared.name == key);
    let declared = declared.ok_or_else(|| Loader::new(Role::Node).unknown(key))?;
    ensure!(
        declared.is_online,
        "`{key}` cannot be changed at run time; set it in the configuration file and restart the node"
    );
    Ok(())
}

/// Returns the defaults with one online key set. Checks the value as in a configuration file, but not against other keys.
pub(super) fn parse(key: &str, value: &Value) -> Result<Config> {
    check_online(key)?;
    let mut loader = Loader::new(Role::Node);
    let given = toml::Value::try_from(value).with_context(|| format!("invalid {key}"))?;
    loader.merge_value(&format!("the value {value}"), key, Some(given))?;
    loader.unchecked()
}
