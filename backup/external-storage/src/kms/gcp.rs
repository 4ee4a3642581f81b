//! Google Cloud KMS, which encrypts a key that we have drawn.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use proto::encryptionpb::MasterKeyKms;
use serde_json::{Value, json};
use url::Url;

use super::{Key, KmsError, Wrapped, before_request, malformed, post, random_key, refusal, to_key};
use crate::cloud::rest::number;
use crate::cloud::settings::{is_name, join, process_env, read_file, server_url};
use crate::gcs::credentials;

const DEFAULT_ENDPOINT: &str = "https://cloudkms.googleapis.com";

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Gcp {
    key_id: String,
    endpoint: Url,
    /// If empty, the credentials are those of the process.
    credential_path: String,
}

impl Gcp {
    pub(super) fn new(config: &MasterKeyKms) -> Result<Gcp, KmsError> {
        let key_id = config.key_id.trim_end_matches('/');
        // The ID of a project may start with a domain and a colon.
        let is_valid = match key_id.split('/').collect::<Vec<_>>()[..] {
            ["projects", project, "locations", location, "keyRings", ring, "cryptoKeys", key] => {
                project.split(':').chain([location, ring, key]).all(is_name)
            }
            _ => false,
        };
        if !is_valid {
            return Err(KmsError::Invalid("key-id must be projects/P/locations/L/keyRings/R/cryptoKeys/K".into()));
        }
        let endpoint = if config.endpoint.is_empty() { DEFAULT_ENDPOINT } else { &config.endpoint };
        let endpoint = server_url("the KMS endpoint", endpoint).map_err(before_request)?;
        let credential_path = config.gcp_kms.clone().unwrap_or_default().credential;
        Ok(Gcp { key_id: key_id.into(), endpoint, credential_path })
    }

    pub(super) fn generate(&self) -> Result<(Key, Wrapped), KmsError> {
        let key = random_key()?;
        let response = self.call("encrypt", "plaintext", &key)?;
        if response["verifiedPlaintextCrc32c"] != true {
            return Err(malformed());
        }
        Ok((key, Wrapped { ciphertext: checked(&response, "ciphertext")?, key_version: String::new() }))
    }

    /// Also returns whether another version of the KMS key is the primary one now.
    pub(super) fn decrypt(&self, wrapped: &Wrapped) -> Result<(Key, bool), KmsError> {
        let response = self.call("decrypt", "ciphertext", &wrapped.ciphertext)?;
        Ok((to_key(checked(&response, "plaintext")?)?, response["usedPrimary"] != true))
    }

    fn call(&self, action: &str, field: &str, data: &[u8]) -> Result<Value, KmsError> {
        let grant = match self.credential_path.as_str() {
            "" => credentials::of_process(&self.endpoint, &process_env),
            path => {
                read_file("the Google credentials", path).and_then(|text| credentials::parse_own(&text, &self.endpoint))
            }
        };
        let url = join(&self.endpoint, format!("v1/{}:{action}", self.key_id).split('/'));
        let body = json!({ field: BASE64.encode(data), format!("{field}Crc32c"): crc32c::crc32c(data).to_string() });
        let reply = post(&url, grant.map_err(before_request)?, &body)?;
        if reply.status.is_success() {
            return Ok(reply.json());
        }
        let (is_wrong, is_unusable) =
            (action == "decrypt" && reply.code() == "INVALID_ARGUMENT", reply.code() == "FAILED_PRECONDITION");
        Err(refusal(action, &self.key_id, &reply, is_wrong, is_unusable))
    }
}

/// Returns the bytes of a field, if they have the CRC that comes with them.
fn checked(response: &Value, field: &str) -> Result<Vec<u8>, KmsError> {
    let bytes = response[field].as_str().and_then(|text| BASE64.decode(text).ok());
    let crc = number(&response[format!("{field}Crc32c")]);
    bytes.filter(|bytes| crc == Some(crc32c::crc32c(bytes).into())).ok_or_else(malformed)
}
