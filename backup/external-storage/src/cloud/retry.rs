//! Retries. A server that is busy gets minutes, and one that is unreachable only seconds.
//!
//! `object_store` has one budget for both, so [`Transport`] retries the failures of connections itself. So it does with the
//! errors that only their code shows to be transient.

use std::sync::Arc;
use std::time::Duration;

use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use object_store::{BackoffConfig, RetryConfig};
use reqwest::StatusCode;
use reqwest::header::AUTHORIZATION;
use tokio::time::{Instant, sleep};

use super::attempt;
use super::rest::{Backoff, Reply};
use super::tokens::Tokens;

/// For the statuses 408, 429 and 5xx, and to resume a download. The pauses add up to less than the 15 minutes for which
/// a signature is valid. There is no time limit, because it would count from the start of a download.
pub(crate) const WHILE_BUSY: RetryConfig = RetryConfig {
    backoff: BackoffConfig { init_backoff: Duration::from_millis(500), max_backoff: Duration::from_secs(20), base: 4. },
    max_retries: 20,
    retry_timeout: Duration::MAX,
};

/// The errors that a provider calls transient, although their status is 400, 403 or 409. Google's begin in lower case.
const TRANSIENT_CODES: [&str; 14] = [
    "IDPCommunicationError",
    "IncompleteBody",
    "KMS.ThrottlingException",
    "OperationAborted",
    "PriorRequestNotComplete",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestTimeout",
    "RequestTimeoutException",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
    "rateLimitExceeded",
    "userRateLimitExceeded",
];

const RECONNECT_PAUSES_MS: [u64; 5] = [100, 200, 400, 800, 1600];

/// The time from the first failure of a connection in which attempts start. A silent server gets two.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Completes and signs each attempt of a request.
pub(crate) type Signer = Arc<dyn Fn(&mut HttpRequest) -> crate::Result<()> + Send + Sync>;

/// An HTTP client whose errors are final.
#[derive(Clone, derive_more::Debug)]
#[debug("Transport")]
pub(crate) struct Transport {
    client: reqwest::Client,
    signer: Option<Signer>,
    tokens: Option<Arc<Tokens>>,
}

impl Transport {
    pub(super) fn new(client: reqwest::Client) -> Transport {
        Transport { client, signer: None, tokens: None }
    }

    pub(crate) fn with_signer(self, signer: Signer) -> Transport {
        Transport { signer: Some(signer), ..self }
    }

    /// Gives each request a token. If the server refuses it, the request is repeated once with a new one.
    pub(crate) fn with_tokens(self, tokens: Arc<Tokens>) -> Transport {
        Transport { tokens: Some(tokens), ..self }
    }

    async fn authorized(&self, mut request: HttpRequest) -> crate::Result<HttpRequest> {
        if let Some(sign) = &self.signer {
            sign(&mut request)?;
        }
        if let Some(tokens) = &self.tokens {
            request.headers_mut().insert(AUTHORIZATION, tokens.get().await?);
        }
        Ok(request)
    }

    /// Repeats `request` while its connection fails, and once with a new token.
    async fn deliver(&self, request: &HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut failed_at, mut pauses, mut renewal) = (None, RECONNECT_PAUSES_MS.into_iter(), self.tokens.as_ref());
        loop {
            let attempt = self.authorized(request.clone()).await.map_err(final_error)?;
            let token = attempt.headers().get(AUTHORIZATION).cloned();
            let error = match attempt::send(&self.client, attempt).await {
                Ok(response) if is_given_up(response.status()) => {
                    return Err(final_error(std::io::Error::other(format!(
                        "the server answered {}",
                        response.status()
                    ))));
                }
                Ok(response) => match renewal.take().zip(token).filter(|_| is_token_refused(&response)) {
                    Some((tokens, token)) => {
                        tokens.forget(&token).await;
                        continue;
                    }
                    None => return Ok(response),
                },
                Err(error) => error,
            };
            let is_early = failed_at.get_or_insert_with(Instant::now).elapsed() < RECONNECT_TIMEOUT;
            match pauses.next().filter(|_| is_early && error.kind() != HttpErrorKind::InvalidRequest) {
                Some(pause) => sleep(Duration::from_millis(pause)).await,
                None => return Err(final_error(error)),
            }
        }
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    /// Every request may be repeated: a write that finds its own object recognizes it by its mark.
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut backoff = Backoff::LONG;
        loop {
            let response = self.deliver(&request).await?;
            if !matches!(response.status().as_u16(), 400 | 403 | 409) {
                return Ok(response);
            }
            let reply = Reply::of(response).await;
            let is_transient = reply.as_ref().ok().is_none_or(|reply| TRANSIENT_CODES.contains(&&*reply.code()));
            if !is_transient || !backoff.pause().await {
                return reply.map(Reply::into_response).map_err(final_error);
            }
        }
    }
}

/// Returns an error that `object_store` does not retry.
fn final_error(cause: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, cause)
}

/// Azure answers some expired tokens with 403 and this code.
fn is_token_refused(response: &HttpResponse) -> bool {
    let code = response.headers().get("x-ms-error-code");
    response.status() == StatusCode::UNAUTHORIZED || code.is_some_and(|code| code == "AuthenticationFailed")
}

pub(crate) fn is_busy(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500 | 502..)
}

/// Returns whether a retry of this status would be in vain.
fn is_given_up(status: StatusCode) -> bool {
    matches!(status.as_u16(), 505 | 507) || is_busy(status) && crate::threads::is_abandoned()
}
