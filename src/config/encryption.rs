//! The keys under `security.encryption`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use encryption::{Encryption, MasterKey, MasterKeyFile, Method, RecoverError, RecoveredKey, Settings, WrappingKey};
use external_storage::KmsConfig;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Config, parse_duration};

const SECTION: &str = "security.encryption";

/// Values of `master-key.type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MasterKeyType {
    /// There is no master key.
    Plaintext,
    /// The key is in a file.
    File,
    /// The key is in AWS KMS.
    Kms,
}

/// A credential, which neither `Debug` nor the configuration's JSON shows.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(String);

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

/// The keys of `master-key` or of `previous-master-key`.
struct MasterKeyTable<'a> {
    name: &'static str,
    kind: MasterKeyType,
    path: &'a Path,
    vendor: &'a str,
    kms: KmsConfig,
}

impl MasterKeyTable<'_> {
    /// Checks that the keys suit the type. Reads no file.
    fn master_key(self) -> Result<Option<Arc<dyn MasterKey>>> {
        let (table, kms) = (format!("{SECTION}.{}", self.name), &self.kms);
        let has_path = !self.path.as_os_str().is_empty();
        ensure!(self.kind == MasterKeyType::File || !has_path, "{table}.path needs {table}.type = \"file\"");
        ensure!(
            self.vendor.is_empty() || self.vendor.eq_ignore_ascii_case("aws"),
            "{table}.vendor is {:?}, but only the KMS of \"aws\" is supported; use that, or a key file",
            self.vendor
        );
        for (key, value) in [
            ("key-id", &kms.key_id),
            ("region", &kms.region),
            ("endpoint", &kms.endpoint),
            ("aws.access-key", &kms.access_key),
            ("aws.secret-access-key", &kms.secret_access_key),
        ] {
            ensure!(self.kind == MasterKeyType::Kms || value.is_empty(), "{table}.{key} needs {table}.type = \"kms\"");
        }
        Ok(match self.kind {
            MasterKeyType::Plaintext => None,
            MasterKeyType::File => {
                ensure!(has_path, "{table}.type is \"file\", but {table}.path is not set");
                Some(Arc::new(MasterKeyFile(self.path.to_owned())))
            }
            MasterKeyType::Kms => {
                ensure!(!kms.key_id.is_empty(), "{table}.type is \"kms\", but {table}.key-id is not set");
                ensure!(
                    kms.access_key.is_empty() == kms.secret_access_key.is_empty(),
                    "set both {table}.aws.access-key and secret-access-key, or neither"
                );
                Some(Arc::new(KmsKey(self.kms)))
            }
        })
    }
}

/// A master key in AWS KMS.
#[derive(Debug)]
struct KmsKey(KmsConfig);

impl MasterKey for KmsKey {
    fn wrapping_key(&self) -> Result<WrappingKey, String> {
        let (secret, kms_ciphertext) = self.0.generate_data_key().map_err(|error| error.to_string())?;
        Ok(WrappingKey { secret, kms_ciphertext })
    }

    fn recover(&self, kms_ciphertext: &[u8]) -> Result<RecoveredKey, RecoverError> {
        if kms_ciphertext.is_empty() {
            return Err(RecoverError::Wrong("a key in a file has encrypted them, not one in a KMS".into()));
        }
        match self.0.decrypt_through_alias(kms_ciphertext) {
            Ok((secret, is_superseded)) => Ok(RecoveredKey { secret, is_superseded }),
            Err(error) if error.is_wrong_key() => Err(RecoverError::Wrong(error.to_string())),
            Err(error) => Err(RecoverError::Unusable(error.to_string())),
        }
    }
}

impl Config {
    fn master_key_tables(&self) -> [MasterKeyTable<'_>; 2] {
        let kms = |key_id: &str, region: &str, endpoint: &str, access_key: &Secret, secret_key: &Secret| KmsConfig {
            key_id: key_id.into(),
            region: region.into(),
            endpoint: endpoint.into(),
            access_key: access_key.0.clone(),
            secret_access_key: secret_key.0.clone(),
        };
        [
            MasterKeyTable {
                name: "master-key",
                kind: self.master_key_type,
                path: &self.master_key_path,
                vendor: &self.master_key_vendor,
                kms: kms(
                    &self.master_key_id,
                    &self.master_key_region,
                    &self.master_key_endpoint,
                    &self.master_key_access_key,
                    &self.master_key_secret_key,
                ),
            },
            MasterKeyTable {
                name: "previous-master-key",
                kind: self.previous_key_type,
                path: &self.previous_key_path,
                vendor: &self.previous_key_vendor,
                kms: kms(
                    &self.previous_key_id,
                    &self.previous_key_region,
                    &self.previous_key_endpoint,
                    &self.previous_key_access_key,
                    &self.previous_key_secret_key,
                ),
            },
        ]
    }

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

    /// Returns the credentials that the configuration's JSON hides, by key.
    pub(super) fn credentials(&self) -> impl Iterator<Item = (String, String)> {
        self.master_key_tables().into_iter().flat_map(|MasterKeyTable { name, kms, .. }| {
            let credentials = [("access-key", kms.access_key), ("secret-access-key", kms.secret_access_key)];
            credentials.map(|(key, value)| (format!("{SECTION}.{name}.aws.{key}"), value))
        })
    }
}
