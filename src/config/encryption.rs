//! The keys under `security.encryption`.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use encryption::{Encryption, MasterKey as _, MasterKeyFile, Method, Settings};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::master_key::MasterKeyTable;
use super::{Config, parse_duration};

pub(super) const SECTION: &str = "security.encryption";

/// Values of `master-key.type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MasterKeyType {
    /// There is no master key.
    Plaintext,
    /// The key is in a file.
    File,
    /// The key is in a KMS.
    Kms,
}

/// A credential, which neither `Debug` nor the configuration's JSON shows.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(pub(super) String);

impl Secret {
    fn shown(&self) -> &'static str {
        if self.0.is_empty() { "" } else { "<hidden>" }
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.shown().fmt(f)
    }
}

/// The value format of a [`Secret`]. Its errors do not quote the value.
pub(super) mod secret {
    use super::*;

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Secret, D::Error> {
        match toml::Value::deserialize(deserializer)? {
            toml::Value::String(text) => Ok(Secret(text)),
            _ => Err(D::Error::custom("expected a string in quotes")),
        }
    }

    pub(in crate::config) fn serialize<S: Serializer>(secret: &Secret, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(secret.shown())
    }
}

impl Config {
    /// Returns a new handle for the data keys of a directory. Reads no file.
    ///
    /// # Errors
    /// The keys contradict each other.
    pub fn encryption(&self) -> Result<Encryption> {
        let [master_key, previous] = self.master_key_tables().map(MasterKeyTable::master_key);
        let (method, previous_master_key) = (self.data_encryption_method, previous?);
        let retire_until_s = self.retire_until_s()?;
        let Some(master_key) = master_key? else {
            if method != Method::Plaintext {
                bail!(
                    "{SECTION}.data-encryption-method is {method}, which needs {SECTION}.master-key of type file or kms"
                );
            }
            ensure!(
                previous_master_key.is_none(),
                "{SECTION}.previous-master-key.type needs a master-key: data keys are never stored in plain text"
            );
            return Ok(Encryption::default());
        };
        let key = format!("{SECTION}.data-key-rotation-period");
        let rotation_period =
            parse_duration(&self.data_key_rotation_period).with_context(|| format!("invalid {key}"))?;
        ensure!(rotation_period >= Duration::from_secs(1), "{key} must be at least 1s");
        Ok(Encryption::new(Settings { method, rotation_period, retire_until_s, master_key, previous_master_key }))
    }

    fn retire_until_s(&self) -> Result<Option<u64>> {
        let (key, text) = (format!("{SECTION}.retire-data-keys-before"), &self.retire_data_keys_before);
        if text.is_empty() {
            return Ok(None);
        }
        let seconds = text.parse::<jiff::Timestamp>().ok().and_then(|time| u64::try_from(time.as_second()).ok());
        let seconds =
            seconds.with_context(|| format!("{key} must be a time with its offset, as `date -Is` prints it"))?;
        ensure!(
            seconds <= executor::unix_time().seconds(),
            "{key} is in the future, so every start would rewrite all data; correct it, or the clock"
        );
        ensure!(
            self.data_encryption_method != Method::Plaintext,
            "{key} needs a data-encryption-method other than plaintext"
        );
        Ok(Some(seconds))
    }

    /// Reads a master key that is in a file. A KMS is not contacted.
    ///
    /// # Errors
    /// The file is unreadable or malformed.
    pub fn check_master_key(&self) -> Result<()> {
        if self.master_key_type == MasterKeyType::File {
            let key = MasterKeyFile(self.master_key_path.clone()).wrapping_key();
            key.map_err(|why| anyhow!(encryption::KeyError::MasterKey(why)))?;
        }
        Ok(())
    }
}
