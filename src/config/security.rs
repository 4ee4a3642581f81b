//! The keys under `security`. Each is honoured, or has a value that matches what Basalt does, or refuses the start.

use toml::Value;

use super::values::{bytes, flag, names, text};

/// TiKV's keys, for suggestions.
const KEYS: [&str; 11] = [
    "security.ca-path",
    "security.cert-path",
    "security.key-path",
    "security.cert-allowed-cn",
    "security.redact-info-log",
    "security.encryption.data-encryption-method",
    "security.encryption.data-key-rotation-period",
    "security.encryption.enable-file-dictionary-log",
    "security.encryption.file-dictionary-rewrite-threshold",
    "security.encryption.master-key.type",
    "security.encryption.previous-master-key.type",
];

const SECTIONS: [&str; 4] =
    ["security", "security.encryption", "security.encryption.master-key", "security.encryption.previous-master-key"];

pub(super) fn is_security_key(key: &str) -> bool {
    key.starts_with("security")
}

/// Sets one key; false for a section, whose keys are to be taken one by one.
pub(super) fn take(tls: &mut net::TlsConfig, key: &str, value: &Value) -> Result<bool, String> {
    match key {
        "security.ca-path" => tls.ca_path = text(key, value)?.into(),
        "security.cert-path" => tls.cert_path = text(key, value)?.into(),
        "security.key-path" => tls.key_path = text(key, value)?.into(),
        "security.cert-allowed-cn" => tls.cert_allowed_cn = names(key, value)?,
        "security.redact-info-log" => {
            let is_off = |text: &str| ["false", "off"].iter().any(|off| text.eq_ignore_ascii_case(off));
            if value.as_bool() != Some(false) && !value.as_str().is_some_and(is_off) {
                return Err(format!(
                    "{key} is {value}, but Basalt does not redact its log, where errors from PD and RocksDB can contain \
                     keys; set it to false and restrict access to the log"
                ));
            }
        }
        "security.encryption.data-encryption-method"
        | "security.encryption.master-key.type"
        | "security.encryption.previous-master-key.type" => {
            if text(key, value)? != "plaintext" {
                return Err(no_encryption(&format!("{key} is {value}"), "set it to \"plaintext\""));
            }
        }
        // Without encryption these have no effect in TiKV either.
        "security.encryption.data-key-rotation-period" => _ = text(key, value)?,
        "security.encryption.enable-file-dictionary-log" => _ = flag(key, value)?,
        "security.encryption.file-dictionary-rewrite-threshold" => _ = bytes(key, value)?,
        _ if SECTIONS.contains(&key) && value.is_table() => return Ok(false),
        _ if SECTIONS.contains(&key) => return Err(format!("{key} must be a table")),
        _ if SECTIONS[2..].iter().any(|section| key.starts_with(&format!("{section}."))) => {
            return Err(no_encryption(&format!("{key} describes a master key"), "remove it"));
        }
        _ => {
            let nearest = KEYS.iter().chain(&SECTIONS[1..]).min_by_key(|known| strsim::levenshtein(key, known));
            let nearest = nearest.expect("there are keys");
            return Err(format!(
                "there is no key `{key}`, and security settings are never ignored; did you mean `{nearest}`?"
            ));
        }
    }
    Ok(true)
}

fn no_encryption(what: &str, remedy: &str) -> String {
    format!(
        "{what}, but encryption at rest is not supported; {remedy} and put the data directory on an encrypted volume"
    )
}
