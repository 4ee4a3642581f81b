//! The `security` keys. None is ever ignored: an unknown key or an unsupported value stops the start.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow, ensure};
use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer, Serializer};
use serde_json::json;
use toml::Value;

use super::keys::KEYS;
use super::{Config, MasterKeyType, spelling};

pub(super) const REDACTION_KEY: &str = "security.redact-info-log";

/// Returns the tables that hold security keys.
fn sections() -> BTreeSet<&'static str> {
    let keys = KEYS.iter().map(|known| known.name).filter(|name| is_security_key(name));
    keys.flat_map(|name| name.match_indices('.').map(move |(end, _)| &name[..end])).collect()
}

pub(super) fn is_security_key(key: &str) -> bool {
    key.to_ascii_lowercase().starts_with("security")
}

/// Returns whether the table `key` is an error even if it is empty.
pub(super) fn is_unknown_section(key: &str) -> bool {
    is_security_key(key) && !sections().contains(key)
}

/// Returns the error for an undeclared security key.
pub(super) fn unknown(key: &str) -> anyhow::Error {
    if sections().contains(key) {
        return anyhow!("{key} must be a table");
    }
    let keys = KEYS.iter().map(|known| known.name).filter(|name| is_security_key(name));
    let candidates: Vec<String> = keys.chain(sections()).map(str::to_owned).collect();
    let nearest = spelling::nearest(key, &candidates).unwrap_or_default();
    anyhow!("unknown key `{key}`, and security settings are never ignored; did you mean `{nearest}`?")
}

impl Config {
    /// Returns the environment variables that give another process the security settings that are not the defaults.
    ///
    /// # Errors
    /// An item of a list has a comma, which a variable cannot express.
    pub fn security_variables(&self) -> Result<Vec<(String, String)>> {
        let (mut values, mut defaults) = (json!(self), json!(Config::default()));
        defaults[REDACTION_KEY] = (self.default_redaction() == base::redact::Mode::On).into();
        self.credentials().for_each(|(key, value)| values[key] = value.into());
        let text = |value: &serde_json::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let variable = |key: &str| {
            let items = values[key].as_array().map(|items| Vec::from_iter(items.iter().map(text)));
            ensure!(!items.iter().flatten().any(|item| item.contains(',')), "a name in {key} has a comma; use another");
            let name = format!("BASALT_{}", key.replace('.', "__").replace('-', "_").to_uppercase());
            Ok((name, items.map_or_else(|| text(&values[key]), |items| items.join(","))))
        };
        let keys = KEYS.iter().map(|key| key.name);
        keys.filter(|key| is_security_key(key) && values[key] != defaults[key]).map(variable).collect()
    }

    /// Logs are not encrypted, so those of a process with a master key must not have its keys and values.
    pub(super) fn default_redaction(&self) -> base::redact::Mode {
        let has_master_key = self.master_key_type != MasterKeyType::Plaintext;
        if has_master_key { base::redact::Mode::On } else { base::redact::Mode::Off }
    }
}

/// A log redaction mode: a boolean, `on`, `off` or `marker`.
pub(super) mod redaction {
    use base::redact::Mode;

    use super::*;

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Mode, D::Error> {
        let value = Value::deserialize(deserializer)?;
        match value.as_str().map_or_else(|| value.to_string(), str::to_ascii_lowercase).as_str() {
            "false" | "off" => Ok(Mode::Off),
            "true" | "on" => Ok(Mode::On),
            "marker" => Ok(Mode::Marker),
            _ => Err(D::Error::custom(format!("the value is {value}, but must be true, false or \"marker\""))),
        }
    }

    pub(in crate::config) fn serialize<S: Serializer>(mode: &Mode, serializer: S) -> Result<S::Ok, S::Error> {
        match mode {
            Mode::Marker => serializer.serialize_str("marker"),
            _ => serializer.serialize_bool(*mode == Mode::On),
        }
    }
}
