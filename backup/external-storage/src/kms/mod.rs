//! The key management services of AWS, Google and Azure, each with the two calls that envelope encryption needs.

mod aws;
mod azure;
mod gcp;

use std::time::Duration;

use proto::encryptionpb::MasterKeyKms;
use serde_json::Value;
use url::Url;

pub use self::aws::KmsConfig;
use crate::cloud::grant::Grant;
use crate::cloud::http::{Connector, Sharing};
use crate::cloud::rest::{self, Backoff, Reply};
use crate::cloud::retry::is_busy;
use crate::cloud::tokens::Tokens;
use crate::{Error, ErrorKind, random_iv, threads};

/// The time for a whole call, with the search for credentials and all retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts the stored form of a [`Wrapped`] with a key version. The number is the format's version.
const VERSIONED: &[u8] = b"key-version-1:";

/// An AES-256 key.
type Key = [u8; 32];

/// A key in a KMS, and the way to reach it. Its methods block for up to 30 s for each call, and need no core.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("Kms({})", self.vendor())]
pub struct Kms(Vendor);

#[derive(Clone, PartialEq, Eq)]
enum Vendor {
    Aws(KmsConfig),
    Gcp(gcp::Gcp),
    Azure(azure::Azure),
}

/// What a KMS needs to recover a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wrapped {
    /// As the KMS has returned it.
    pub ciphertext: Vec<u8>,
    /// `NAME/VERSION` of the key in Azure. Empty for other vendors, whose ciphertexts identify their key.
    pub key_version: String,
}

impl Wrapped {
    /// Returns both fields as one string of bytes. Without a key version, that is the ciphertext.
    pub fn encode(&self) -> Vec<u8> {
        match self.key_version.as_bytes() {
            [] => self.ciphertext.clone(),
            version => [VERSIONED, version, b":", &self.ciphertext].concat(),
        }
    }

    /// Reverses [`encode`](Self::encode).
    pub fn decode(bytes: &[u8]) -> Wrapped {
        let versioned = bytes.strip_prefix(VERSIONED).and_then(|rest| {
            let end = rest.iter().position(|byte| *byte == b':')?;
            Some((&rest[..end], &rest[end + 1..]))
        });
        let (version, ciphertext) = versioned.unwrap_or((&[], bytes));
        Wrapped { ciphertext: ciphertext.into(), key_version: String::from_utf8_lossy(version).into() }
    }
}

/// A failed call of KMS. Its text has no credentials or key material.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KmsError {
    /// The configuration is incomplete or malformed.
    #[error("the KMS settings are invalid: {0}")]
    Invalid(String),
    /// KMS gave no usable response after all retries.
    #[error("KMS is unreachable: {0}")]
    Unreachable(String),
    /// The credentials are missing, wrong or insufficient.
    #[error("access to KMS is denied: {0}")]
    AccessDenied(String),
    /// The key does not exist, is disabled or is not for symmetric encryption.
    #[error("the KMS key cannot be used: {0}")]
    KeyUnusable(String),
    /// This key did not make the ciphertext.
    #[error("the KMS key is wrong: {0}")]
    WrongKey(String),
}

impl KmsError {
    /// Returns whether KMS says that this key did not make the ciphertext.
    pub fn is_wrong_key(&self) -> bool {
        matches!(self, KmsError::WrongKey(_))
    }
}

impl From<KmsError> for Error {
    fn from(error: KmsError) -> Error {
        let kind = match error {
            KmsError::Unreachable(_) => ErrorKind::Unavailable,
            KmsError::AccessDenied(_) => ErrorKind::PermissionDenied,
            KmsError::Invalid(_) | KmsError::KeyUnusable(_) | KmsError::WrongKey(_) => ErrorKind::Invalid,
        };
        Error::new(kind, error)
    }
}

impl Kms {
    /// Checks the settings. Reads no file, and makes no call.
    pub fn new(config: &MasterKeyKms) -> Result<Kms, KmsError> {
        Ok(Kms(match config.vendor.to_ascii_lowercase().as_str() {
            "" | "aws" => {
                let MasterKeyKms { key_id, region, endpoint, aws_kms, .. } = config.clone();
                let proto::encryptionpb::AwsKms { access_key, secret_access_key } = aws_kms.unwrap_or_default();
                Vendor::Aws(KmsConfig { key_id, region, endpoint, access_key, secret_access_key })
            }
            "gcp" => Vendor::Gcp(gcp::Gcp::new(config)?),
            "azure" => Vendor::Azure(azure::Azure::new(config).map_err(before_request)?),
            _ => {
                return Err(invalid(format!("the vendor {:?} is not supported; use aws, gcp or azure", config.vendor)));
            }
        }))
    }

    /// Returns the vendor's name, as TiKV and `br` store and compare it.
    pub fn vendor(&self) -> &'static str {
        match self.0 {
            Vendor::Aws(_) => "AWS",
            Vendor::Gcp(_) => "gcp",
            Vendor::Azure(_) => "azure",
        }
    }

    /// Returns a new AES-256 key, and what recovers it.
    pub fn generate_data_key(&self) -> Result<(Key, Wrapped), KmsError> {
        match &self.0 {
            Vendor::Aws(aws) => aws
                .generate_data_key()
                .map(|(key, ciphertext)| (key, Wrapped { ciphertext, key_version: String::new() })),
            Vendor::Gcp(gcp) => gcp.generate(),
            Vendor::Azure(azure) => azure.generate(),
        }
    }

    /// Recovers a key of [`generate_data_key`](Self::generate_data_key).
    pub fn decrypt(&self, wrapped: &Wrapped) -> Result<Key, KmsError> {
        match &self.0 {
            Vendor::Aws(aws) => aws.decrypt(&wrapped.ciphertext),
            Vendor::Gcp(gcp) => gcp.decrypt(wrapped).map(|(key, _)| key),
            Vendor::Azure(azure) => azure.decrypt(wrapped),
        }
    }

    /// Like [`decrypt`](Self::decrypt). Also returns whether the key's name now stands for another key or version.
    pub fn decrypt_and_compare(&self, wrapped: &Wrapped) -> Result<(Key, bool), KmsError> {
        match &self.0 {
            Vendor::Aws(aws) => aws.decrypt_through_alias(&wrapped.ciphertext),
            Vendor::Gcp(gcp) => gcp.decrypt(wrapped),
            Vendor::Azure(azure) => Ok((azure.decrypt(wrapped)?, azure.is_superseded(wrapped))),
        }
    }
}

/// Runs a call on a thread of its own, within [`CALL_TIMEOUT`].
fn run<T: Send>(call: impl Future<Output = Result<T, KmsError>> + Send) -> Result<T, KmsError> {
    run_within(CALL_TIMEOUT, call)
}

fn run_within<T: Send>(limit: Duration, call: impl Future<Output = Result<T, KmsError>> + Send) -> Result<T, KmsError> {
    let late = || format!("it or the source of credentials did not respond in {} s", limit.as_secs());
    let outcome = threads::run_alone(limit, call).map_err(before_request)?;
    outcome.unwrap_or_else(|| Err(KmsError::Unreachable(late())))
}

/// Posts `body` with a token of `grant`.
fn post(url: &Url, grant: Grant, body: &Value) -> Result<Reply, KmsError> {
    let limit = CALL_TIMEOUT + grant.update_time();
    let call = async {
        let transport =
            Connector::with(url, Sharing::Alone)?.transport().with_tokens(Tokens::of(grant, Sharing::Alone));
        rest::exchange(&transport, &rest::post_json(url, body)?, Backoff::SHORT).await
    };
    run_within(limit, async {
        call.await.map_err(|error| before_request(error.context(url.origin().ascii_serialization())))
    })
}

/// Returns the error for a response of Google or Azure.
fn refusal(action: &str, key_id: &str, reply: &Reply, is_wrong_key: bool, is_unusable: bool) -> KmsError {
    let with =
        |remedy: &str| format!("{action} with the KMS key `{key_id}` failed with {}; {remedy}", reply.describe());
    match reply.status.as_u16() {
        _ if is_wrong_key => KmsError::WrongKey(with("use the key that encrypted the data")),
        _ if is_unusable => KmsError::KeyUnusable(with("enable the key and its version")),
        _ if is_busy(reply.status) => KmsError::Unreachable(with("try again later")),
        401 | 403 => KmsError::AccessDenied(with(&format!("allow these credentials to {action} with the key"))),
        404 => KmsError::KeyUnusable(with("check the key's ID")),
        _ => KmsError::Invalid(with("check the key's ID and type, and the endpoint")),
    }
}

fn random_key() -> Result<Key, KmsError> {
    to_key([random_iv().map_err(before_request)?, random_iv().map_err(before_request)?].concat())
}

fn to_key(bytes: Vec<u8>) -> Result<Key, KmsError> {
    bytes.try_into().map_err(|_| KmsError::WrongKey("the ciphertext does not hold an AES-256 key".into()))
}

fn malformed() -> KmsError {
    KmsError::Unreachable("the response is malformed; check that the endpoint is that of a KMS".into())
}

fn invalid(why: impl ToString) -> KmsError {
    KmsError::Invalid(why.to_string())
}

fn before_request(error: Error) -> KmsError {
    match error.kind() {
        ErrorKind::Invalid => invalid(error),
        ErrorKind::PermissionDenied | ErrorKind::NotFound => KmsError::AccessDenied(error.to_string()),
        _ => KmsError::Unreachable(error.to_string()),
    }
}
