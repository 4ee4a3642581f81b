//! Loads a configuration in layers: the defaults, then a TOML file, then the environment, then flags.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail};
use figment::Figment;
use figment::providers::Serialized;
use serde::de::DeserializeOwned;
use toml::Value;

use super::file::{Document, dotted};
use super::role::ALIASES;
use super::{Config, MEMORY_LIMIT_VARIABLE, Notes, Role, member, older_names, security, spelling};
use crate::config::ConfigArgs;

impl Config {
    /// Loads the defaults, then `file`, then environment variables such as `BASALT_COPROCESSOR__REGION_MAX_KEYS`.
    ///
    /// # Errors
    /// The file cannot be read, a key is unknown, or a value is invalid.
    pub fn load(file: Option<&Path>) -> Result<Config> {
        let mut loader = Loader::new(Role::Node);
        loader.merge_process(file)?;
        loader.finish()
    }
}

/// The value of one key in one layer.
#[derive(Clone, Debug)]
pub(super) struct Setting {
    pub(super) key: String,
    pub(super) value: Value,
    /// The file and line, the variable or the flag.
    pub(super) place: String,
    source: Source,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    File,
    /// A key of the file that earlier releases ignore, so that a running process may have any value for it.
    OlderName,
    Other,
}

impl Setting {
    fn new(place: &str, key: &str, value: Value) -> Setting {
        Setting { key: key.to_owned(), value, place: place.to_owned(), source: Source::Other }
    }

    /// Returns the setting that an older name in a file stands for.
    pub(super) fn renamed(place: &str, key: &str, value: Value) -> Setting {
        Setting { source: Source::OlderName, ..Setting::new(place, key, value) }
    }
}

/// Collects settings. A later one overrides an earlier one of the same key.
pub(crate) struct Loader {
    role: Role,
    settings: Vec<Setting>,
    deferred_keys: Vec<String>,
    /// The declared and the deferred keys.
    known_keys: Vec<String>,
    /// The file's settings of the role's deferred keys.
    pub(super) deferred: Vec<Setting>,
    pub(crate) notes: Notes,
}

impl Loader {
    pub(crate) fn new(role: Role) -> Loader {
        let deferred_keys = role.deferred_keys();
        let known_keys = role.keys().map(str::to_owned).chain(deferred_keys.iter().cloned()).collect();
        Loader { role, settings: Vec::new(), deferred_keys, known_keys, deferred: Vec::new(), notes: Notes::default() }
    }

    /// Merges `file` and this process's environment. A PD member reads only the variables of `security` keys.
    fn merge_process(&mut self, file: Option<&Path>) -> Result<()> {
        if let Some(file) = file {
            self.merge_document(&Document::read(file)?)?;
        }
        let is_node = self.role == Role::Node;
        self.merge_environment(std::env::vars_os(), |key| is_node || security::is_security_key(key))?;
        self.merge_value("BASALT_LOG_FORMAT", "log.format", crate::logging::is_json_requested().then_some("json"))
    }

    /// Merges the file of `--config`, the environment, and the flags that both roles have.
    pub(super) fn merge_common(&mut self, args: &ConfigArgs) -> Result<()> {
        self.merge_process(args.config.as_deref())?;
        if args.metrics_addr.as_ref().is_some_and(|address| !address.is_empty()) {
            self.notes.warnings.push("--metrics-addr has no effect: metrics are not pushed; scrape /metrics".into());
        }
        self.merge_value("--log-level", "log.level", args.log_level.as_deref())?;
        self.merge_value("--log-file", "log.file.filename", args.log_file.as_deref())
    }

    #[cfg(test)]
    pub(crate) fn merge_toml(&mut self, text: impl AsRef<[u8]>) -> Result<()> {
        self.merge_document(&Document::parse("test.toml", text.as_ref())?)
    }

    fn merge_document(&mut self, document: &Document) -> Result<()> {
        let mut entries = Vec::new();
        self.flatten(document, "", &document.table, &mut entries);
        older_names::rename(self.role, &mut entries, &mut self.notes);
        entries.sort_by_key(|entry| canonical(&entry.key) == entry.key);
        entries.into_iter().try_for_each(|entry| self.merge_entry(entry))
    }

    /// Lists the entries of `table`, and those of the tables in it that are sections and not values.
    fn flatten(&self, document: &Document, prefix: &str, table: &toml::Table, entries: &mut Vec<Setting>) {
        for (name, value) in table {
            let key = dotted(prefix, name);
            match value {
                Value::Table(inner) if !self.known_keys.contains(&key) && !security::is_unknown_section(&key) => {
                    self.flatten(document, &key, inner, entries);
                }
                _ => entries.push(Setting {
                    place: document.place(&key),
                    key,
                    value: value.clone(),
                    source: Source::File,
                }),
            }
        }
    }

    fn merge_entry(&mut self, entry: Setting) -> Result<()> {
        if self.is_declared(&entry.key) {
            return self.push(entry);
        }
        if self.deferred_keys.contains(&entry.key) {
            self.deferred.push(entry);
            return Ok(());
        }
        let Setting { key, place, .. } = entry;
        if security::is_security_key(&key) || !self.role.is_stock_key(&key) {
            return Err(self.unknown(&key).context(place));
        }
        if self.known_keys.iter().any(|known| known.strip_prefix(&key).is_some_and(|rest| rest.starts_with('.'))) {
            self.notes.mistakes.push(format!("{place}: `{key}` is a section; write [{key}] above its keys"));
        } else if spelling::intended(&key, &self.known_keys).is_some() {
            self.notes.mistakes.push(format!("{place}: {}", self.unknown(&key)));
        } else {
            self.notes.ignored.push(key);
        }
        Ok(())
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
            self.merge_value(&name, &key, Some(value))?;
        }
        Ok(())
    }

    /// Merges the value that `place`, such as a flag, has for a declared key, if it has one.
    pub(super) fn merge_value(&mut self, place: &str, key: &str, value: Option<impl Into<Value>>) -> Result<()> {
        let Some(value) = value else { return Ok(()) };
        if !self.is_declared(key) {
            return Err(self.unknown(key).context(place.to_owned()));
        }
        self.push(Setting::new(place, key, value.into()))
    }

    pub(super) fn is_declared(&self, key: &str) -> bool {
        self.role.keys().any(|known| known == canonical(key))
    }

    /// Returns the error for a key that is not declared.
    pub(super) fn unknown(&self, key: &str) -> anyhow::Error {
        if security::is_security_key(key) {
            return security::unknown(key);
        }
        anyhow!("unknown key `{key}`{}", spelling::suggestion(key, &self.known_keys))
    }

    /// Adds the setting of a declared key. A malformed or unsupported value fails even if a later layer overrides it.
    fn push(&mut self, mut setting: Setting) -> Result<()> {
        setting.key = canonical(&setting.key).to_owned();
        let alone = std::slice::from_ref(&setting);
        match extract::<Config>(alone).and_then(|_| extract::<member::keys::Config>(alone)) {
            Ok(_) => self.settings.push(setting),
            Err(error) => self.reject(&setting, error.context(format!("invalid {}", setting.key)))?,
        }
        Ok(())
    }

    /// Fails with `error` at the setting's place, or notes it as a mistake if the setting may be skipped.
    fn reject(&mut self, setting: &Setting, error: anyhow::Error) -> Result<()> {
        let error = error.context(setting.place.clone());
        let is_skippable = setting.source == Source::File && self.role.is_skippable(&setting.key);
        if !is_skippable && setting.source != Source::OlderName {
            bail!(error);
        }
        self.notes.mistakes.push(format!("{error:#}"));
        Ok(())
    }

    /// Returns the merged and validated configuration.
    pub(crate) fn finish(&mut self) -> Result<Config> {
        loop {
            let error = match validated(&self.settings) {
                Ok(config) => return Ok(config),
                Err(error) => error,
            };
            let Some(index) = self.cause_of(&error.to_string()) else { return Err(error) };
            let setting = self.settings.remove(index);
            self.reject(&setting, error)?;
        }
    }

    /// Returns the merged configuration without checking its keys against each other.
    pub(super) fn unchecked(&self) -> Result<Config> {
        extract(&self.settings)
    }

    /// Returns the keys that have been set.
    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.settings.iter().map(|setting| setting.key.as_str())
    }

    /// Returns the merged keys that only a PD member has.
    pub(super) fn member_keys(&self) -> Result<member::keys::Config> {
        extract(&self.settings).context("invalid configuration")
    }

    /// Returns the index of the last setting that the validation error `message` names and depends on.
    fn cause_of(&self, message: &str) -> Option<usize> {
        let named = self.settings.iter().enumerate().filter(|(_, it)| message.contains(spelling::last_name(&it.key)));
        named.map(|(index, _)| index).rfind(|index| {
            let mut others = self.settings.clone();
            others.remove(*index);
            validated(&others).err().is_none_or(|error| error.to_string() != message)
        })
    }
}

/// Returns the key that `key` is an alias of, or else `key`.
pub(super) fn canonical(key: &str) -> &str {
    ALIASES.iter().find(|(alias, _)| *alias == key).map_or(key, |(_, name)| name)
}

fn validated(settings: &[Setting]) -> Result<Config> {
    let mut config: Config = extract(settings)?;
    if settings.iter().all(|setting| setting.key != security::REDACTION_KEY) {
        config.redact_info_log = config.default_redaction();
    }
    config.validate()?;
    Ok(config)
}

fn extract<T: DeserializeOwned>(settings: &[Setting]) -> Result<T> {
    let mut values = BTreeMap::new();
    values.extend(settings.iter().map(|setting| (&setting.key, &setting.value)));
    Figment::from(Serialized::defaults(values)).extract().map_err(|error| anyhow!("{}", error.kind))
}

/// Returns the key that an environment variable sets. Every name that starts like a security key counts, so that a
/// misspelt one is rejected.
fn key_of_variable(name: &str) -> Option<String> {
    let path = name.strip_prefix("BASALT_")?;
    let key = path.to_lowercase().replace("__", ".").replace('_', "-");
    (path.contains("__") || name == MEMORY_LIMIT_VARIABLE || security::is_security_key(&key)).then_some(key)
}
