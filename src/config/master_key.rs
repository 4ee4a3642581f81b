//! The tables `master-key` and `previous-master-key`.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use encryption::{MasterKey, MasterKeyFile, RecoverError, RecoveredKey, WrappingKey};
use external_storage::{Kms, Recipients, Wrapped};
use proto::encryptionpb::{AwsKms, AzureKms, GcpKms, MasterKeyKms};

use super::Config;
use super::encryption::{MasterKeyType, SECTION};

/// The keys of `master-key` or of `previous-master-key`.
pub(super) struct MasterKeyTable<'a> {
    name: &'static str,
    kind: MasterKeyType,
    path: &'a Path,
    kms: MasterKeyKms,
}

impl MasterKeyTable<'_> {
    /// Returns the names and values of the keys for a KMS, without `vendor`.
    fn kms_keys(&self) -> [(&'static str, String); 15] {
        let MasterKeyKms { key_id, region, endpoint, aws_kms, gcp_kms, azure_kms, .. } = self.kms.clone();
        let (aws, azure) = (aws_kms.unwrap_or_default(), azure_kms.unwrap_or_default());
        [
            ("key-id", key_id),
            ("region", region),
            ("endpoint", endpoint),
            ("aws.access-key", aws.access_key),
            ("aws.secret-access-key", aws.secret_access_key),
            ("gcp.credential-file-path", gcp_kms.unwrap_or_default().credential),
            ("azure.tenant-id", azure.tenant_id),
            ("azure.client-id", azure.client_id),
            ("azure.keyvault-url", azure.key_vault_url),
            ("azure.hsm-name", azure.hsm_name),
            ("azure.hsm-url", azure.hsm_url),
            ("azure.client-secret", azure.client_secret),
            ("azure.client-certificate", azure.client_certificate),
            ("azure.client-certificate-path", azure.client_certificate_path),
            ("azure.client-certificate-password", azure.client_certificate_password),
        ]
    }

    /// Checks that the keys suit the type and the vendor. Reads no file.
    pub(super) fn master_key(self) -> Result<Option<Arc<dyn MasterKey>>> {
        let (table, kms) = (format!("{SECTION}.{}", self.name), &self.kms);
        let has_path = !self.path.as_os_str().is_empty();
        ensure!(self.kind == MasterKeyType::File || !has_path, "{table}.path needs {table}.type = \"file\"");
        let vendor = if kms.vendor.is_empty() { "aws".into() } else { kms.vendor.to_ascii_lowercase() };
        ensure!(
            ["aws", "gcp", "azure"].contains(&vendor.as_str()),
            "{table}.vendor is {vendor:?}; use \"aws\", \"gcp\" or \"azure\", or a key file"
        );
        for (key, _) in self.kms_keys().into_iter().filter(|(_, value)| !value.is_empty()) {
            ensure!(self.kind == MasterKeyType::Kms, "{table}.{key} needs {table}.type = \"kms\"");
            let owner = key.split_once('.').map_or(vendor.as_str(), |(owner, _)| owner);
            ensure!(owner == vendor, "{table}.{key} needs {table}.vendor = {owner:?}");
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
                    kms.aws_kms
                        .as_ref()
                        .is_none_or(|aws| aws.access_key.is_empty() == aws.secret_access_key.is_empty()),
                    "set both {table}.aws.access-key and secret-access-key, or neither"
                );
                Some(Arc::new(KmsKey(Kms::new(kms).with_context(|| format!("invalid {table}"))?)))
            }
        })
    }
}

/// A master key in a KMS.
#[derive(Debug)]
struct KmsKey(Kms);

impl MasterKey for KmsKey {
    fn wrapping_key(&self) -> Result<WrappingKey, String> {
        let (secret, wrapped) = self.0.generate_data_key().map_err(|error| error.to_string())?;
        // Otherwise credentials that may only encrypt would work until the next start.
        match self.0.decrypt(&wrapped) {
            Ok(recovered) if recovered == secret => Ok(WrappingKey { secret, kms_ciphertext: wrapped.encode() }),
            Ok(_) => Err("the KMS decrypts a new key to other bytes".into()),
            Err(error) => Err(format!("the KMS does not decrypt a new key, which the next start needs: {error}")),
        }
    }

    fn recover(&self, kms_ciphertext: &[u8]) -> Result<RecoveredKey, RecoverError> {
        if kms_ciphertext.is_empty() {
            return Err(RecoverError::Wrong("a key in a file has encrypted them, not one in a KMS".into()));
        }
        match self.0.decrypt_and_compare(&Wrapped::decode(kms_ciphertext)) {
            Ok((secret, is_superseded)) => Ok(RecoveredKey { secret, is_superseded }),
            Err(error) if error.is_wrong_key() => Err(RecoverError::Wrong(error.to_string())),
            Err(error) => Err(RecoverError::Unusable(error.to_string())),
        }
    }
}

impl Config {
    pub(super) fn master_key_tables(&self) -> [MasterKeyTable<'_>; 2] {
        let current = MasterKeyKms {
            vendor: self.master_key_vendor.clone(),
            key_id: self.master_key_id.clone(),
            region: self.master_key_region.clone(),
            endpoint: self.master_key_endpoint.clone(),
            aws_kms: Some(AwsKms {
                access_key: self.master_key_access_key.0.clone(),
                secret_access_key: self.master_key_secret_key.0.clone(),
            }),
            gcp_kms: Some(GcpKms { credential: self.master_key_gcp_credentials.clone() }),
            azure_kms: Some(AzureKms {
                tenant_id: self.master_key_azure_tenant.clone(),
                client_id: self.master_key_azure_client.clone(),
                key_vault_url: self.master_key_azure_vault.clone(),
                hsm_name: self.master_key_azure_hsm_name.clone(),
                hsm_url: self.master_key_azure_hsm_url.clone(),
                client_secret: self.master_key_azure_secret.0.clone(),
                client_certificate: self.master_key_azure_certificate.0.clone(),
                client_certificate_path: self.master_key_azure_certificate_path.clone(),
                client_certificate_password: self.master_key_azure_password.0.clone(),
            }),
        };
        let previous = MasterKeyKms {
            vendor: self.previous_key_vendor.clone(),
            key_id: self.previous_key_id.clone(),
            region: self.previous_key_region.clone(),
            endpoint: self.previous_key_endpoint.clone(),
            aws_kms: Some(AwsKms {
                access_key: self.previous_key_access_key.0.clone(),
                secret_access_key: self.previous_key_secret_key.0.clone(),
            }),
            gcp_kms: Some(GcpKms { credential: self.previous_key_gcp_credentials.clone() }),
            azure_kms: Some(AzureKms {
                tenant_id: self.previous_key_azure_tenant.clone(),
                client_id: self.previous_key_azure_client.clone(),
                key_vault_url: self.previous_key_azure_vault.clone(),
                hsm_name: self.previous_key_azure_hsm_name.clone(),
                hsm_url: self.previous_key_azure_hsm_url.clone(),
                client_secret: self.previous_key_azure_secret.0.clone(),
                client_certificate: self.previous_key_azure_certificate.0.clone(),
                client_certificate_path: self.previous_key_azure_certificate_path.clone(),
                client_certificate_password: self.previous_key_azure_password.0.clone(),
            }),
        };
        [
            MasterKeyTable {
                name: "master-key",
                kind: self.master_key_type,
                path: &self.master_key_path,
                kms: current,
            },
            MasterKeyTable {
                name: "previous-master-key",
                kind: self.previous_key_type,
                path: &self.previous_key_path,
                kms: previous,
            },
        ]
    }

    /// Returns the settings that name a file with a master key, and their paths.
    pub(crate) fn master_key_files(&self) -> impl Iterator<Item = (String, &Path)> {
        let files = self.master_key_tables().into_iter().filter(|table| table.kind == MasterKeyType::File);
        files.map(|table| (format!("{SECTION}.{}.path", table.name), table.path))
    }

    /// Returns the servers that may receive the tokens of a node: the listed ones, and those of its master keys.
    ///
    /// # Errors
    /// A listed URL is malformed.
    pub fn token_recipients(&self) -> Result<Recipients> {
        let of_table =
            |table: MasterKeyTable<'_>| [table.kms.endpoint, table.kms.azure_kms.unwrap_or_default().key_vault_url];
        // A vault may also be given by its name.
        let of_kms = self.master_key_tables().into_iter().flat_map(of_table).filter(|url| url.contains("://"));
        let urls = Vec::from_iter(self.credential_endpoints.iter().cloned().chain(of_kms));
        Recipients::new(&urls).context("invalid security.credential-endpoints, or endpoint of a master key")
    }

    /// Returns a warning for each key of Azure's HSM that is set.
    pub(super) fn hsm_warnings(&self) -> impl Iterator<Item = String> {
        let given = self.credentials().filter(|(key, value)| key.contains(".azure.hsm-") && !value.is_empty());
        given.map(|(key, _)| format!("{key} has no effect: the process draws the bytes of its keys itself"))
    }

    /// Returns the values of the keys for a KMS, with the credentials that the configuration's JSON hides.
    pub(super) fn credentials(&self) -> impl Iterator<Item = (String, String)> {
        self.master_key_tables()
            .into_iter()
            .flat_map(|table| table.kms_keys().map(|(key, value)| (format!("{SECTION}.{}.{key}", table.name), value)))
    }
}
