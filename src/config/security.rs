//! The `security` keys. None is ever ignored: an unknown key or an unsupported value stops the start.

use anyhow::{Result, bail, ensure};
use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer, Serializer};
use toml::Value;

use super::keys::KEYS;

const MASTER_KEY_SECTIONS: [&str; 2] = ["security.encryption.master-key", "security.encryption.previous-master-key"];
const SECTIONS: [&str; 4] = ["security", "security.encryption", MASTER_KEY_SECTIONS[0], MASTER_KEY_SECTIONS[1]];

pub(super) fn is_security_key(key: &str) -> bool {
    key.starts_with("security")
}

/// Rejects an undeclared security key, unless it is a known section with a table as its value.
pub(super) fn check_undeclared(key: &str, value: &Value) -> Result<()> {
    if SECTIONS.contains(&key) {
        ensure!(value.is_table(), "{key} must be a table");
    } else if MASTER_KEY_SECTIONS.iter().any(|section| key.starts_with(&format!("{section}."))) {
        bail!("{key} describes a master key, but {}", encryption_unsupported("remove it"));
    } else if is_security_key(key) {
        let keys = KEYS.iter().map(|known| known.name).filter(|name| is_security_key(name));
        let candidates = keys.chain(SECTIONS[1..].iter().copied());
        let nearest = candidates.min_by_key(|name| strsim::levenshtein(key, name)).expect("the list is not empty");
        bail!("unknown key `{key}`, and security settings are never ignored; did you mean `{nearest}`?");
    }
    Ok(())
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

/// A log redaction mode, which must be off.
pub(super) mod no_redaction {
    use super::*;

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
        match Value::deserialize(deserializer)? {
            Value::Boolean(false) => Ok(()),
            Value::String(text) if ["false", "off"].iter().any(|off| text.eq_ignore_ascii_case(off)) => Ok(()),
            value => Err(D::Error::custom(format!(
                "the value is {value}, but Basalt does not redact its log, where errors from PD and RocksDB can \
                 contain keys; set it to false and restrict access to the log"
            ))),
        }
    }

    pub(in crate::config) fn serialize<S: Serializer>(_: &(), serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bool(false)
    }
}
