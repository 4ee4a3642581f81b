//! Loads a configuration: the defaults, then a TOML file, then the environment.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use figment::Figment;
use figment::providers::Serialized;
use toml::Value;

use super::keys::KEYS;
use super::{Config, MEMORY_LIMIT_VARIABLE, security};

/// Sections of TiKV's configuration. An unknown key in one of them is ignored with a warning.
pub(crate) const TIKV_SECTIONS: [&str; 26] = [
    "backup",
    "backup-stream",
    "causal-ts",
    "cdc",
    "coprocessor",
    "coprocessor-v2",
    "gc",
    "import",
    "in-memory-engine",
    "log",
    "log-backup",
    "memory",
    "pd",
    "pessimistic-txn",
    "quota",
    "raft-engine",
    "raftdb",
    "raftstore",
    "readpool",
    "resolved-ts",
    "resource-control",
    "resource-metering",
    "rocksdb",
    "server",
    "split",
    "storage",
];

impl Config {
    /// Loads the defaults, then `file`, then environment variables such as `BASALT_COPROCESSOR__REGION_MAX_KEYS`.
    ///
    /// # Errors
    /// The file cannot be read, a key is unknown, or a value is invalid.
    pub fn load(file: Option<&Path>) -> Result<Config> {
        let mut loader = Loader::default();
        if let Some(file) = file {
            let text = std::fs::read_to_string(file).with_context(|| format!("failed to read {}", file.display()))?;
            loader.merge_toml(&text).with_context(|| file.display().to_string())?;
        }
        loader.merge_environment(std::env::vars_os(), |_| true)?;
        if !loader.ignored.is_empty() {
            tracing::warn!(
                keys = loader.ignored.join(" "),
                "ignoring TiKV configuration keys that Basalt does not use"
            );
        }
        loader.finish()
    }

    /// Loads only the `security` keys of the environment, for a role without a configuration file.
    ///
    /// # Errors
    /// A key is unknown, or a value is invalid or unsupported.
    pub fn security_from_environment() -> Result<net::TlsConfig> {
        let mut loader = Loader::default();
        loader.merge_environment(std::env::vars_os(), security::is_security_key)?;
        Ok(loader.finish()?.tls())
    }
}

/// Layers of values, by dotted key. A later value overrides an earlier one.
#[derive(Default)]
pub(crate) struct Loader {
    layers: Figment,
    /// TiKV keys that were set but have no effect.
    pub(crate) ignored: Vec<String>,
}

impl Loader {
    pub(crate) fn merge_toml(&mut self, text: &str) -> Result<()> {
        self.merge_table("", &text.parse()?)
    }

    /// Merges the variables whose key passes `filter`. An unknown key is an error even in a TiKV section.
    pub(crate) fn merge_environment(
        &mut self,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
        filter: impl Fn(&str) -> bool,
    ) -> Result<()> {
        for (name, value) in variables {
            let name = name.to_string_lossy();
            let Some(key) = key_of_variable(&name).filter(|key| filter(key)) else { continue };
            let value = value.into_string().map_err(|_| anyhow!("{name}: the value is not UTF-8"))?;
            let is_known = self.merge_key(&key, &Value::String(value)).with_context(|| name.to_string())?;
            ensure!(is_known, "{name}: unknown key `{key}`");
        }
        Ok(())
    }

    /// Returns the merged and validated configuration.
    pub(crate) fn finish(&self) -> Result<Config> {
        let config = extract(&self.layers)?;
        config.validate()?;
        Ok(config)
    }

    fn merge_table(&mut self, prefix: &str, table: &toml::Table) -> Result<()> {
        for (name, value) in table {
            let key = if prefix.is_empty() { name.clone() } else { format!("{prefix}.{name}") };
            if self.merge_key(&key, value)? {
                continue;
            }
            match value {
                Value::Table(inner) => self.merge_table(&key, inner)?,
                _ if is_tikv_key(&key) => self.ignored.push(key),
                _ => bail!("unknown key `{key}`"),
            }
        }
        Ok(())
    }

    /// Merges one value. Returns false if `key` is not a declared key.
    pub(super) fn merge_key(&mut self, key: &str, value: &Value) -> Result<bool> {
        if KEYS.iter().all(|known| known.name != key) {
            security::check_undeclared(key, value)?;
            return Ok(false);
        }
        let layer = Serialized::defaults(BTreeMap::from([(key, value)]));
        // A malformed or unsupported value is an error even if a later layer overrides it.
        extract(&Figment::from(&layer)).with_context(|| format!("invalid {key}"))?;
        self.layers = std::mem::take(&mut self.layers).merge(layer);
        Ok(true)
    }
}

fn extract(layers: &Figment) -> Result<Config> {
    layers.extract().map_err(|error| anyhow!("{}", error.kind))
}

/// Returns the key that an environment variable sets. Every name that starts like a security key counts, so that a
/// misspelt one is rejected.
fn key_of_variable(name: &str) -> Option<String> {
    let path = name.strip_prefix("BASALT_")?;
    let key = path.to_lowercase().replace("__", ".").replace('_', "-");
    (path.contains("__") || name == MEMORY_LIMIT_VARIABLE || security::is_security_key(&key)).then_some(key)
}

fn is_tikv_key(key: &str) -> bool {
    let section = key.split('.').next().unwrap_or_default();
    TIKV_SECTIONS.contains(&section) || key == "slow-log-threshold"
}
