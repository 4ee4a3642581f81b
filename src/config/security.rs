//! The `security` keys. None is ever ignored: an unknown key or an unsupported value stops the start.

use anyhow::{Result, anyhow};
use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer, Serializer};
use toml::Value;

use super::keys::KEYS;
use super::spelling;

const MASTER_KEY_SECTIONS: [&str; 2] = ["security.encryption.master-key", "security.encryption.previous-master-key"];
const SECTIONS: [&str; 4] = ["security", "security.encryption", MASTER_KEY_SECTIONS[0], MASTER_KEY_SECTIONS[1]];

pub(super) fn is_security_key(key: &str) -> bool {
    key.to_ascii_lowercase().starts_with("security")
}

/// Returns whether the table `key` is an error even if it is empty.
pub(super) fn is_unknown_section(key: &str) -> bool {
    is_security_key(key) && !SECTIONS.contains(&key)
}

/// Returns the error for an undeclared security key.
pub(super) fn unknown(key: &str) -> anyhow::Error {
    if SECTIONS.contains(&key) {
        return anyhow!("{key} must be a table");
    }
    if MASTER_KEY_SECTIONS.iter().any(|section| key.starts_with(&format!("{section}."))) {
        return anyhow!("{key} describes a master key, but {}", encryption_unsupported("remove it"));
    }
    let keys = KEYS.iter().map(|known| known.name).filter(|name| is_security_key(name));
    let candidates: Vec<String> = keys.chain(SECTIONS).map(str::to_owned).collect();
    let nearest = spelling::nearest(key, &candidates).unwrap_or_default();
    anyhow!("unknown key `{key}`, and security settings are never ignored; did you mean `{nearest}`?")
}

fn encryption_unsupported(remedy: &str) -> String {
    format!("encryption at rest is not supported; {remedy} and put the data directory on an encrypted volume")
}

/// An encryption method or master key type, which must be `plaintext`.
pub(super) mod no_encryption {
    use super::*;

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
        match Value::deserialize(deserializer)? {
            Value::String(text) if text == "plaintext" => Ok(()),
            value => {
                let reason = encryption_unsupported("set it to \"plaintext\"");
                Err(D::Error::custom(format!("the value is {value}, but {reason}")))
            }
        }
    }

    pub(in crate::config) fn serialize<S: Serializer>(_: &(), serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str("plaintext")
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
