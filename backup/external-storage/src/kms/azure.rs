//! Azure Key Vault, which encrypts a key that we have drawn with an RSA key.
//!
//! A ciphertext does not identify its key, and a rotation gives the key's name a new version. So the version is stored.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64_URL;
use proto::encryptionpb::{AzureKms, MasterKeyKms};
use reqwest::StatusCode;
use serde_json::{Value, json};
use url::Url;

use super::{Key, KmsError, Wrapped, before_request, malformed, post, random_key, refusal, to_key};
use crate::azure::identity::{self, Proof};
use crate::cloud::grant::Grant;
use crate::cloud::recipients;
use crate::cloud::settings::{check, is_name, is_under, join, process_env, read_file, server_url};
use crate::{Error, ErrorKind};

/// The hosts of vaults. Each is also the resource that their tokens name.
const DOMAINS: [&str; 4] = [".vault.azure.net", ".managedhsm.azure.net", ".vault.azure.cn", ".vault.usgovcloudapi.net"];

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Azure {
    /// `NAME` or `NAME/VERSION`.
    key_id: String,
    vault: Url,
    settings: Box<AzureKms>,
}

/// Returns the name in `NAME` or `NAME/VERSION`, unless the ID is malformed.
fn name_of(id: &str) -> Option<&str> {
    id.split('/').next().filter(|_| id.splitn(2, '/').all(is_name))
}

impl Azure {
    pub(super) fn new(config: &MasterKeyKms) -> crate::Result<Azure> {
        let (settings, key_id) = (config.azure_kms.clone().unwrap_or_default(), config.key_id.trim_end_matches('/'));
        let vault = match settings.key_vault_url.as_str() {
            "" => config.endpoint.clone(),
            // `br` sends the vault's name.
            name if is_name(name) && !name.contains('.') => format!("https://{name}{}", DOMAINS[0]),
            url => url.into(),
        };
        let proofs = [&settings.client_secret, &settings.client_certificate, &settings.client_certificate_path];
        let (has_proof, has_ids) = (
            proofs.iter().any(|proof| !proof.is_empty()),
            !settings.tenant_id.is_empty() && !settings.client_id.is_empty(),
        );
        check([
            (name_of(key_id).is_some(), "key-id must be the key's NAME or NAME/VERSION"),
            (has_ids || !has_proof, "a client secret or certificate needs tenant-id and client-id"),
        ])?;
        if !settings.client_certificate_password.is_empty() {
            return Err(identity::not_pem());
        }
        Ok(Azure { key_id: key_id.into(), vault: server_url("keyvault-url", &vault)?, settings: Box::new(settings) })
    }

    pub(super) fn generate(&self) -> Result<(Key, Wrapped), KmsError> {
        let key = random_key()?;
        let response = self.call("encrypt", &self.key_id, &key)?;
        let version = response["kid"].as_str().and_then(|url| Some(url.rsplit_once("/keys/")?.1));
        let version = version.filter(|id| id.contains('/') && name_of(id).is_some()).ok_or_else(malformed)?;
        Ok((key, Wrapped { ciphertext: value(&response)?, key_version: version.into() }))
    }

    /// Uses the configured version if none is stored, as in a log that TiKV has written.
    pub(super) fn decrypt(&self, wrapped: &Wrapped) -> Result<Key, KmsError> {
        let id = if wrapped.key_version.is_empty() { &self.key_id } else { &wrapped.key_version };
        if !name_of(id).zip(name_of(&self.key_id)).is_some_and(|(used, own)| used.eq_ignore_ascii_case(own)) {
            let (used, own) = (name_of(id).unwrap_or_default(), &self.key_id);
            let why = format!("the ciphertext was made by the KMS key `{used}`, not by the KMS key `{own}`");
            return Err(KmsError::WrongKey(why));
        }
        to_key(value(&self.call("decrypt", id, &wrapped.ciphertext)?)?)
    }

    /// An encryption shows the current version, with no further permission.
    pub(super) fn is_superseded(&self, wrapped: &Wrapped) -> bool {
        let version = &wrapped.key_version;
        let warn = |error: &KmsError| {
            tracing::warn!(%error, version, "cannot look for a newer version of the KMS key; keep this one enabled");
        };
        self.generate().inspect_err(warn).is_ok_and(|(_, new)| new.key_version != *version)
    }

    fn call(&self, action: &str, id: &str, data: &[u8]) -> Result<Value, KmsError> {
        let mut url = join(&self.vault, format!("keys/{id}/{action}").split('/'));
        url.set_query(Some("api-version=7.4"));
        let body = json!({ "alg": "RSA-OAEP-256", "value": BASE64_URL.encode(data) });
        let reply = post(&url, self.grant().map_err(before_request)?, &body)?;
        if reply.status.is_success() {
            return Ok(reply.json());
        }
        // A key of the same name in another vault lacks the stored version.
        let lacks_version = reply.status == StatusCode::NOT_FOUND && id != self.key_id;
        let is_wrong = action == "decrypt" && (reply.status == StatusCode::BAD_REQUEST || lacks_version);
        Err(refusal(action, id, &reply, is_wrong, reply.json()["error"]["innererror"]["code"] == "KeyDisabled"))
    }

    /// Only Azure may get the token of the machine's identity.
    fn grant(&self) -> crate::Result<Grant> {
        let (settings, domain) = (&self.settings, DOMAINS.into_iter().find(|domain| is_under(&self.vault, &[domain])));
        let resource = format!("https://{}", &domain.unwrap_or(DOMAINS[0])[1..]);
        let check_vault = || recipients::check(&self.vault, domain.is_some());
        let proof = if !settings.client_certificate.is_empty() {
            Proof::Certificate(settings.client_certificate.clone())
        } else if !settings.client_certificate_path.is_empty() {
            check_vault()?;
            Proof::Certificate(read_file("client-certificate-path", &settings.client_certificate_path)?)
        } else if !settings.client_secret.is_empty() {
            Proof::Secret(settings.client_secret.clone())
        } else {
            let env = |name: &str| match name {
                "AZURE_TENANT_ID" if !settings.tenant_id.is_empty() => Some(settings.tenant_id.clone()),
                "AZURE_CLIENT_ID" if !settings.client_id.is_empty() => Some(settings.client_id.clone()),
                _ => process_env(name),
            };
            return match identity::of_env(&resource, &env)? {
                Some(grant) => check_vault().map(|()| grant),
                None if domain.is_some() => identity::machine(&resource, env("AZURE_CLIENT_ID")),
                None => {
                    Err(Error::new(ErrorKind::PermissionDenied, "there are no Azure credentials; give client-secret"))
                }
            };
        };
        identity::application(&settings.tenant_id, &settings.client_id, proof, &resource, &process_env)
    }
}

fn value(response: &Value) -> Result<Vec<u8>, KmsError> {
    let bytes = response["value"].as_str().and_then(|text| BASE64_URL.decode(text.trim_end_matches('=')).ok());
    bytes.filter(|bytes| !bytes.is_empty()).ok_or_else(malformed)
}
