//! Exchanges credentials for those of a role, with STS's `AssumeRole`.

use std::sync::Arc;
use std::time::Duration;

use object_store::CredentialProvider;
use object_store::aws::{AwsAuthorizer, AwsCredential, AwsCredentialProvider};
use object_store::client::{HttpRequest, HttpService as _};
use proto::backup::S3;
use reqwest::header::{CONTENT_TYPE, HeaderValue};
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use url::{Url, form_urlencoded};

use crate::cloud::http::error_code;
use crate::cloud::retry::Transport;
use crate::{Error, ErrorKind, Result};

/// The longest session that every role allows.
const SESSION: Duration = Duration::from_secs(3600);

const RETRY_PAUSES_S: [u64; 6] = [1, 2, 4, 8, 16, 32];

#[derive(derive_more::Debug)]
#[debug("AssumeRole")]
pub(super) struct AssumeRole {
    source: AwsCredentialProvider,
    transport: Transport,
    endpoint: Url,
    region: String,
    form: String,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    /// The last credentials, when they were requested, and how long they last.
    granted: Option<(Arc<AwsCredential>, Instant, Duration)>,
    /// The last failure, and when it occurred.
    failed: Option<(Error, Instant)>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Response {
    assume_role_result: Grant,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Grant {
    credentials: Keys,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Keys {
    access_key_id: String,
    secret_access_key: String,
    session_token: String,
    expiration: Option<String>,
}

impl AssumeRole {
    pub(super) fn new(s3: &S3, transport: Transport, endpoint: Url, source: AwsCredentialProvider) -> AssumeRole {
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.extend_pairs([("Action", "AssumeRole"), ("Version", "2011-06-15"), ("RoleSessionName", "basalt")]);
        form.append_pair("RoleArn", &s3.role_arn).append_pair("DurationSeconds", &SESSION.as_secs().to_string());
        if !s3.external_id.is_empty() {
            form.append_pair("ExternalId", &s3.external_id);
        }
        let region = super::settings::region(s3).into();
        AssumeRole { source, transport, endpoint, region, form: form.finish(), cache: Mutex::default() }
    }

    async fn fetch(&self) -> Result<(Arc<AwsCredential>, Duration)> {
        let mut request = HttpRequest::new(self.form.clone().into());
        *request.method_mut() = Method::POST;
        *request.uri_mut() =
            self.endpoint.as_str().parse().map_err(|_| Error::invalid("the STS endpoint is malformed"))?;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
        let source = self.source.get_credential().await?;
        AwsAuthorizer::new(&source, "sts", &self.region).try_authorize(&mut request, None)?;
        let unreachable = |error| Error::new(ErrorKind::Unavailable, format!("cannot assume the role: {error}"));
        let mut pauses = RETRY_PAUSES_S.into_iter();
        loop {
            let response = self.transport.call(request.clone()).await.map_err(unreachable)?;
            let (status, body) = (response.status(), response.into_body().bytes().await.map_err(unreachable)?);
            let body = String::from_utf8_lossy(&body);
            if status.is_success() {
                return parse(&body)
                    .ok_or_else(|| Error::new(ErrorKind::Unavailable, "the response of STS is malformed"));
            }
            let code = error_code(&body).unwrap_or_default();
            let is_busy = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS || code == "Throttling";
            let Some(pause) = pauses.next().filter(|_| is_busy) else {
                let kind = if is_busy { ErrorKind::Unavailable } else { ErrorKind::PermissionDenied };
                return Err(Error::new(kind, format!("cannot assume the role: STS answered {status} {code}")));
            };
            sleep(Duration::from_secs(pause)).await;
        }
    }
}

fn parse(body: &str) -> Option<(Arc<AwsCredential>, Duration)> {
    let keys = quick_xml::de::from_str::<Response>(body).ok()?.assume_role_result.credentials;
    let [key_id, secret_key, token] =
        [keys.access_key_id, keys.secret_access_key, keys.session_token].map(|text| text.trim().to_owned());
    let fits_headers = key_id.bytes().chain(token.bytes()).all(|byte| byte.is_ascii_graphic());
    let end = keys.expiration.and_then(|text| text.trim().parse::<jiff::Timestamp>().ok());
    // An end in the past means that a clock is wrong.
    let left = end.and_then(|end| Duration::try_from(end.duration_since(jiff::Timestamp::now())).ok());
    let session = left.unwrap_or(SESSION).min(SESSION);
    fits_headers.then(|| (Arc::new(AwsCredential { key_id, secret_key, token: Some(token) }), session))
}

#[async_trait::async_trait]
impl CredentialProvider for AssumeRole {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let asked_at = Instant::now();
        let cache = &mut *self.cache.lock().await;
        let outcome = match (&cache.granted, &cache.failed) {
            (Some((keys, at, session)), _) if at.elapsed() < *session / 2 => Ok(keys.clone()),
            // The calls that have waited for a failed attempt share it.
            (_, Some((error, at))) if asked_at < *at => Err(error.clone()),
            _ => {
                let fetched =
                    self.fetch().await.map(|(keys, session)| cache.granted.insert((keys, asked_at, session)).0.clone());
                fetched.inspect_err(|error| cache.failed = Some((error.clone(), Instant::now())))
            }
        };
        let still_valid = cache.granted.clone().filter(|(_, at, session)| at.elapsed() < *session * 5 / 6);
        let outcome = outcome.or_else(|error| still_valid.map(|(keys, ..)| keys).ok_or(error));
        outcome.map_err(|error| object_store::Error::Generic { store: "S3", source: error.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_ends_at_a_plausible_expiration() {
        for (minutes, expected) in [(15, 300..=900), (600, 3600..=3600), (-1, 3600..=3600)] {
            let end = jiff::Timestamp::now() + jiff::SignedDuration::from_mins(minutes);
            let keys = "<AccessKeyId>a</AccessKeyId><SecretAccessKey>b</SecretAccessKey><SessionToken>c</SessionToken>";
            let grant = format!("<Credentials>{keys}<Expiration>{end}</Expiration></Credentials>");
            let (_, session) = parse(&format!("<R><AssumeRoleResult>{grant}</AssumeRoleResult></R>")).expect("a grant");
            assert!(expected.contains(&session.as_secs()), "{minutes} minutes: {session:?}");
        }
    }
}
