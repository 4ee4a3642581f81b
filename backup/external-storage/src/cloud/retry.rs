//! Retries. A server that is busy gets minutes, and one that is unreachable only seconds.
//!
//! `object_store` has one budget for both, so [`Transport`] retries the failures of connections itself.

use std::sync::Arc;
use std::time::Duration;

use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use object_store::{BackoffConfig, RetryConfig};
use reqwest::StatusCode;
use reqwest::header::AUTHORIZATION;
use tokio::time::{Instant, sleep};

use super::tokens::Tokens;

/// For the statuses 408, 429 and 5xx, and to resume a download. The pauses add up to less than the 15 minutes for which
/// a signature is valid. There is no time limit, because it would count from the start of a download.
pub(crate) const WHILE_BUSY: RetryConfig = RetryConfig {
    backoff: BackoffConfig { init_backoff: Duration::from_millis(500), max_backoff: Duration::from_secs(20), base: 4. },
    max_retries: 20,
    retry_timeout: Duration::MAX,
};

const RECONNECT_PAUSES_MS: [u64; 5] = [100, 200, 400, 800, 1600];

/// A silent server fails after two time-outs.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(40);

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
}

#[async_trait::async_trait]
impl HttpService for Transport {
    /// Every request may be repeated: a write that finds its own object recognizes it by its mark.
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (started, mut pauses, mut renewal) =
            (Instant::now(), RECONNECT_PAUSES_MS.into_iter(), self.tokens.as_ref());
        loop {
            let attempt = self.authorized(request.clone()).await;
            let attempt = attempt.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
            let token = attempt.headers().get(AUTHORIZATION).cloned();
            let error = match self.client.call(attempt).await {
                Ok(response) if is_given_up(response.status()) => {
                    let cause = std::io::Error::other(format!("the server answered {}", response.status()));
                    return Err(HttpError::new(HttpErrorKind::Unknown, cause));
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
            use HttpErrorKind::{Connect, Interrupted, Request, Timeout};
            let may_retry = matches!(error.kind(), Connect | Request | Timeout | Interrupted);
            match pauses.next().filter(|_| may_retry && started.elapsed() < RECONNECT_TIMEOUT) {
                Some(pause) => sleep(Duration::from_millis(pause)).await,
                None => return Err(HttpError::new(HttpErrorKind::Unknown, error)),
            }
        }
    }
}

/// Azure answers some expired tokens with 403 and this code.
fn is_token_refused(response: &HttpResponse) -> bool {
    let code = response.headers().get("x-ms-error-code");
    response.status() == StatusCode::UNAUTHORIZED || code.is_some_and(|code| code == "AuthenticationFailed")
}

pub(crate) fn is_busy(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500..)
}

/// Returns whether a retry of this status would be in vain.
fn is_given_up(status: StatusCode) -> bool {
    matches!(status.as_u16(), 501 | 505 | 507) || is_busy(status) && crate::threads::is_abandoned()
}
