//! A client for the two calls of AWS KMS that envelope encryption needs.

use std::error::Error as _;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use object_store::aws::AwsAuthorizer;
use object_store::client::{HttpRequest, HttpService as _};
use proto::backup::S3;
use reqwest::header::{CONTENT_TYPE, HeaderValue};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::{KmsError, before_request, invalid, malformed, run, to_key};
use crate::s3::Service;
use crate::{Error, threads};

/// The pauses between the attempts at a busy server. The transport retries failed connections by itself.
const RETRY_PAUSES_MS: [u64; 5] = [100, 200, 400, 800, 1600];

/// A key in AWS KMS, and the way to reach it.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
pub struct KmsConfig {
    /// The key's ID, ARN or alias.
    pub key_id: String,
    /// If empty, the region of the key's ARN, or else that of the environment or profile.
    pub region: String,
    /// An `http` or `https` URL. If empty, that of the region.
    #[debug(skip)]
    pub endpoint: String,
    /// If empty, credentials come from the environment, a profile, or the role of the pod, container or instance.
    #[debug(skip)]
    pub access_key: String,
    /// The secret of `access_key`.
    #[debug(skip)]
    pub secret_access_key: String,
}

impl KmsConfig {
    /// Returns a new AES-256 key, and its ciphertext under the KMS key. Blocks for up to 30 s.
    pub fn generate_data_key(&self) -> Result<([u8; 32], Vec<u8>), KmsError> {
        let response = self.generate()?;
        let key = binary(&response, "Plaintext")?.try_into().map_err(|_| malformed())?;
        Ok((key, binary(&response, "CiphertextBlob")?))
    }

    /// Recovers a key of [`generate_data_key`](Self::generate_data_key). Blocks for up to 60 s.
    pub fn decrypt(&self, ciphertext: &[u8]) -> Result<[u8; 32], KmsError> {
        self.recover(ciphertext).map(|(key, _)| key)
    }

    /// Like [`decrypt`](Self::decrypt), with one more call for an alias. Also returns whether the alias has moved since
    /// the ciphertext was made.
    pub fn decrypt_through_alias(&self, ciphertext: &[u8]) -> Result<([u8; 32], bool), KmsError> {
        let (key, used) = self.recover(ciphertext)?;
        // Some compatible servers accept a moved alias. GenerateDataKey shows its target, with no further permission.
        let has_moved = used.is_none_or(|used| {
            bare_id(&self.key_id).is_none() && self.generate().is_ok_and(|response| response["KeyId"] != used)
        });
        Ok((key, has_moved))
    }

    /// Returns the key, and the `KeyId` of the response unless KMS has refused the configured name.
    ///
    /// A ciphertext identifies its KMS key, so a request without a key reaches the alias's former one. The alias is
    /// tried first, because a policy may allow only the requests that name it.
    fn recover(&self, ciphertext: &[u8]) -> Result<([u8; 32], Option<Value>), KmsError> {
        let (blob, is_alias) = (BASE64.encode(ciphertext), bare_id(&self.key_id).is_none());
        let refusal = match self.request_key(json!({ "KeyId": self.key_id, "CiphertextBlob": blob })) {
            Err(refusal @ (KmsError::WrongKey(_) | KmsError::AccessDenied(_))) if is_alias => refusal,
            outcome => return outcome.map(|(key, used)| (key, Some(used))),
        };
        match self.request_key(json!({ "CiphertextBlob": blob })) {
            Ok((key, _)) => Ok((key, None)),
            Err(error @ KmsError::Unreachable(_)) => Err(error),
            Err(KmsError::KeyUnusable(why) | KmsError::AccessDenied(why)) if refusal.is_wrong_key() => {
                Err(KmsError::WrongKey(format!("the alias now names another key, and its former key fails: {why}")))
            }
            Err(_) => Err(refusal),
        }
    }

    fn generate(&self) -> Result<Value, KmsError> {
        self.call("GenerateDataKey", json!({ "KeyId": self.key_id, "KeySpec": "AES_256" }))
    }

    fn request_key(&self, request: Value) -> Result<([u8; 32], Value), KmsError> {
        let response = self.call("Decrypt", request)?;
        // Some compatible servers ignore the key of the request, and use the one that the ciphertext names.
        if let (Some(asked), Some(used)) = (bare_id(&self.key_id), response["KeyId"].as_str().and_then(bare_id))
            && asked != used
        {
            let why = format!("the ciphertext was made by the KMS key `{used}`, not by the KMS key `{asked}`");
            return Err(KmsError::WrongKey(why));
        }
        Ok((to_key(binary(&response, "Plaintext")?)?, response["KeyId"].clone()))
    }

    fn call(&self, action: &str, body: Value) -> Result<Value, KmsError> {
        let settings = self.settings()?;
        run(async {
            let service = Service::open("kms", settings).map_err(before_request)?;
            self.send(&service, action, body.to_string()).await
        })
    }

    fn settings(&self) -> Result<S3, KmsError> {
        if self.key_id.is_empty() {
            return Err(KmsError::Invalid("key-id is missing".into()));
        }
        let KmsConfig { key_id, mut region, endpoint, access_key, secret_access_key } = self.clone();
        if region.is_empty() && key_id.starts_with("arn:") {
            region = key_id.split(':').nth(3).unwrap_or_default().into();
        }
        Ok(S3 { region, endpoint, access_key, secret_access_key, ..S3::default() })
    }

    async fn send(&self, service: &Service, action: &str, body: String) -> Result<Value, KmsError> {
        let mut request = HttpRequest::new(body.into());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = service.endpoint.as_str().parse().map_err(invalid)?;
        let target = HeaderValue::from_str(&format!("TrentService.{action}")).map_err(invalid)?;
        request.headers_mut().insert("x-amz-target", target);
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-amz-json-1.1"));
        let credentials =
            service.credentials.get_credential().await.map_err(|error| {
                before_request(Error::from(error).context("failed to get the credentials of the role"))
            })?;
        AwsAuthorizer::new(&credentials, "kms", &service.region).try_authorize(&mut request, None).map_err(invalid)?;
        let unreachable = |error: object_store::client::HttpError| {
            let cause = std::iter::successors(error.source(), |cause| (*cause).source()).last();
            let cause = cause.map_or_else(|| error.to_string(), ToString::to_string);
            KmsError::Unreachable(format!("{}: {cause}; check the endpoint and the network", service.endpoint))
        };
        let mut pauses = RETRY_PAUSES_MS.into_iter();
        loop {
            let response = service.transport.call(request.clone()).await.map_err(unreachable)?;
            let (status, body) = (response.status(), response.into_body().bytes().await.map_err(unreachable)?);
            let body: Value = serde_json::from_slice(&body).unwrap_or_default();
            if status.is_success() {
                return Ok(body);
            }
            match (self.refusal(action, status, &body), pauses.next()) {
                (KmsError::Unreachable(_), Some(pause)) => threads::sleep(Duration::from_millis(pause)).await,
                (error, _) => return Err(error),
            }
        }
    }

    /// Keeps only the status and the error code of a response. Its message may quote the credentials.
    fn refusal(&self, action: &str, status: StatusCode, body: &Value) -> KmsError {
        let code = body["__type"].as_str().and_then(|name| name.rsplit('#').next());
        let code = code.filter(|code| code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        let cause = code.map_or_else(|| status.to_string(), str::to_owned);
        let with = |remedy: &str| format!("{action} with the KMS key `{}` failed with {cause}; {remedy}", self.key_id);
        match (code.unwrap_or_default().trim_end_matches("Exception"), status.as_u16()) {
            ("IncorrectKey" | "InvalidCiphertext", _) => {
                KmsError::WrongKey(with("use the key that encrypted the data"))
            }
            ("NotFound" | "InvalidArn", _) => KmsError::KeyUnusable(with("check the key's ID and region")),
            ("Disabled" | "KMSInvalidState", _) => {
                KmsError::KeyUnusable(with("enable the key, or cancel its deletion"))
            }
            ("InvalidKeyUsage", _) => KmsError::KeyUnusable(with("use a symmetric encryption key")),
            ("AccessDenied", _) => KmsError::AccessDenied(with(&format!("allow kms:{action} on the key"))),
            ("UnrecognizedClient" | "InvalidSignature" | "IncompleteSignature" | "ExpiredToken", _)
            | ("InvalidClientTokenId" | "MissingAuthenticationToken" | "NotAuthorized", _)
            | (_, 401 | 403) => KmsError::AccessDenied(with("check the credentials and this machine's clock")),
            ("Throttling" | "LimitExceeded" | "KeyUnavailable" | "DependencyTimeout", _) | (_, 408 | 429 | 500..) => {
                KmsError::Unreachable(with("try again later"))
            }
            _ => KmsError::Invalid(with("check the key's ID and the endpoint")),
        }
    }
}

/// Returns the ID in a key's ID or ARN, and nothing for an alias.
fn bare_id(key: &str) -> Option<&str> {
    if key.contains("alias/") { None } else { key.rsplit('/').next() }
}

fn binary(response: &Value, field: &str) -> Result<Vec<u8>, KmsError> {
    let bytes = response[field].as_str().and_then(|text| BASE64.decode(text).ok());
    bytes.filter(|bytes| !bytes.is_empty()).ok_or_else(malformed)
}
