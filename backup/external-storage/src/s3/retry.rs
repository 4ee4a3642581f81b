//! Retries. A server that is busy gets minutes, and one that is unreachable only seconds.
//!
//! `object_store` has one budget for both, so [`Transport`] retries the failures of connections itself.

use std::time::Duration;

use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use object_store::{BackoffConfig, RetryConfig};
use reqwest::{Method, StatusCode};
use tokio::time::{Instant, sleep};

/// For the statuses 408, 429 and 5xx, and to resume a download. The pauses add up to less than the 15 minutes for which
/// a signature is valid. There is no time limit, because it would count from the start of a download.
pub(super) const WHILE_BUSY: RetryConfig = RetryConfig {
    backoff: BackoffConfig { init_backoff: Duration::from_millis(500), max_backoff: Duration::from_secs(20), base: 4. },
    max_retries: 20,
    retry_timeout: Duration::MAX,
};

const RECONNECT_PAUSES_MS: [u64; 5] = [100, 200, 400, 800, 1600];

/// A silent server fails after two time-outs.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(40);

/// An HTTP client whose errors are final.
#[derive(Clone, Debug)]
pub(crate) struct Transport(pub(super) reqwest::Client);

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // A repeated conditional put would find its own object.
        let is_idempotent = request.method() != Method::PUT || !request.headers().contains_key("if-none-match");
        let (started, mut pauses) = (Instant::now(), RECONNECT_PAUSES_MS.into_iter());
        loop {
            let error = match self.0.call(request.clone()).await {
                Ok(response) if is_given_up(response.status()) => {
                    let cause = std::io::Error::other(format!("the S3 server answered {}", response.status()));
                    return Err(HttpError::new(HttpErrorKind::Unknown, cause));
                }
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let may_retry = match error.kind() {
                HttpErrorKind::Connect | HttpErrorKind::Request => true,
                HttpErrorKind::Timeout | HttpErrorKind::Interrupted => is_idempotent,
                _ => false,
            };
            match pauses.next().filter(|_| may_retry && started.elapsed() < RECONNECT_TIMEOUT) {
                Some(pause) => sleep(Duration::from_millis(pause)).await,
                None => return Err(HttpError::new(HttpErrorKind::Unknown, error)),
            }
        }
    }
}

/// Returns whether `object_store` would retry this status in vain.
fn is_given_up(status: StatusCode) -> bool {
    match status.as_u16() {
        501 | 505 | 507 => true,
        408 | 429 | 500.. => crate::threads::is_abandoned(),
        _ => false,
    }
}
