//! Bounded retries: of one action, and of an action on each region of a range.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::{Either, select};
use pd_client::PdClientError;
use proto::errorpb;
use proto::rpc::{Code, Status};

use super::{Cluster, Region};
use crate::range::KeyRange;
use crate::{Error, Result};

/// How often an action may fail for an unknown reason.
pub(crate) const UNKNOWN_FAILURES_MAX: u32 = 5;
const BACKOFF_MIN: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The outcome of one attempt.
pub(crate) type Attempt<T> = Result<T, Failure>;

/// Why an attempt failed, by whether another one can help.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The cluster is changing, busy or partly down.
    Transient(String),
    /// The response has only a text, such as that of a storage error.
    Unknown(String),
    Permanent(String),
}

impl Failure {
    /// Names the store in the cause.
    pub(crate) fn at(mut self, store: u64) -> Failure {
        let (Failure::Transient(cause) | Failure::Unknown(cause) | Failure::Permanent(cause)) = &mut self;
        *cause = format!("store {store} failed: {cause}");
        self
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        match status.code {
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::ResourceExhausted => {
                Failure::Transient(status.to_string())
            }
            Code::Unimplemented => Failure::Permanent(format!("{status}; upgrade the server")),
            Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated => {
                Failure::Permanent(status.to_string())
            }
            _ => Failure::Unknown(status.to_string()),
        }
    }
}

impl From<errorpb::Error> for Failure {
    fn from(mut error: errorpb::Error) -> Failure {
        let message = std::mem::take(&mut error.message);
        let is_unknown = error == errorpb::Error::default() || error.disk_full.is_some();
        if is_unknown { Failure::Unknown(message) } else { Failure::Transient(message) }
    }
}

impl From<PdClientError> for Failure {
    fn from(error: PdClientError) -> Failure {
        match error {
            PdClientError::Call(status) => status.into(),
            PdClientError::NoLeader(_) | PdClientError::Busy => Failure::Transient(error.to_string()),
            _ => Failure::Permanent(error.to_string()),
        }
    }
}

/// Fails if a response has a region error.
pub(crate) fn check(error: Option<errorpb::Error>) -> Attempt<()> {
    error.map_or(Ok(()), |error| Err(error.into()))
}

/// Pauses that double up to a limit.
pub(crate) struct Backoff(Duration);

impl Backoff {
    pub(crate) fn new() -> Backoff {
        Backoff(BACKOFF_MIN)
    }

    pub(crate) async fn wait(&mut self) {
        executor::sleep(self.0).await;
        self.0 = (self.0 * 2).min(BACKOFF_MAX);
    }
}

impl Cluster {
    /// Repeats `attempt` until it succeeds, fails for good, or has failed for the whole retry timeout.
    pub(crate) async fn retry<T>(&self, action: &'static str, attempt: impl AsyncFn() -> Attempt<T>) -> Result<T> {
        let (mut backoff, mut unknown_failures, mut first_failure) = (Backoff::new(), 0, None);
        loop {
            let cause = match Box::pin(attempt()).await {
                Ok(value) => return Ok(value),
                Err(Failure::Transient(cause)) => cause,
                Err(Failure::Unknown(cause)) if unknown_failures + 1 < UNKNOWN_FAILURES_MAX => {
                    unknown_failures += 1;
                    cause
                }
                Err(Failure::Unknown(cause) | Failure::Permanent(cause)) => {
                    return Err(Error::Refused { action, cause });
                }
            };
            let waited = executor::now().since(*first_failure.get_or_insert_with(executor::now));
            if waited >= self.retry_timeout {
                return Err(Error::Stalled { action, waited, cause });
            }
            tracing::debug!(action, cause, "retrying");
            self.forget_addresses();
            backoff.wait().await;
        }
    }

    /// Starts a walk over the regions of a range of stored keys.
    pub(crate) fn walk(&self, action: &'static str, stored: KeyRange) -> Walk<'_> {
        Walk { cluster: self, action, rest: Some(stored) }
    }
}

/// Visits each key of a range once, region by region, however the regions change meanwhile.
pub(crate) struct Walk<'a> {
    cluster: &'a Cluster,
    action: &'static str,
    rest: Option<KeyRange>,
}

impl Walk<'_> {
    /// Retries `visit` with the next region and its unvisited keys. Returns `None` at the end of the range.
    pub(crate) async fn next<T>(&mut self, visit: impl AsyncFn(&Region, &KeyRange) -> Attempt<T>) -> Result<Option<T>> {
        let Some(rest) = self.rest.take() else { return Ok(None) };
        let attempt = async || {
            let region = self.cluster.locate(&rest.start).await?;
            let part = rest.intersect(&region.range).filter(|part| part.start == rest.start);
            let part = part.ok_or_else(|| Failure::Transient("PD returned the wrong region".into()))?;
            Ok((visit(&region, &part).await?, part))
        };
        let (value, part) = self.cluster.retry(self.action, attempt).await?;
        self.rest = rest.after(&part);
        Ok(Some(value))
    }
}

/// Runs `work` until it ends or `guard` fails.
pub(crate) async fn guarded<T>(
    work: impl Future<Output = Result<T>>,
    guard: impl Future<Output = Result<Infallible>>,
) -> Result<T> {
    match select(Box::pin(work), Box::pin(guard)).await {
        Either::Left((result, _)) => result,
        Either::Right((Err(error), _)) => Err(error),
    }
}

/// Fails once the process is asked to stop. From the first poll on, signals no longer end the process.
pub(crate) async fn interruption() -> Result<Infallible> {
    executor::shutdown_signal().await;
    Err(Error::Interrupted)
}

/// Runs `renew` after each `interval`, until it fails.
pub(crate) async fn keep(interval: Duration, renew: impl AsyncFn() -> Result<()>) -> Result<Infallible> {
    loop {
        executor::sleep(interval).await;
        renew().await?;
    }
}

/// Runs a step of cleaning up once, briefly. Whatever it would remove also expires.
pub(crate) async fn tidy<T, E: std::fmt::Debug>(step: impl Future<Output = Result<T, E>>) {
    match executor::timeout(Duration::from_secs(3), Box::pin(step)).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::debug!(?error, "failed to clean up"),
        Err(_) => tracing::debug!("timed out cleaning up"),
    }
}
