//! Bounded retries: of one action, and of an action on each region of a range.

use std::time::Duration;

use proto::command::RegionCommand;

use crate::{Attempt, Client, Error, Failure, Region};
use base::KeyRange;

/// How often an action may fail for an unknown reason.
pub const UNKNOWN_FAILURES_MAX: u32 = 5;
const BACKOFF_MIN: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Pauses that double up to a limit.
#[derive(Default)]
pub struct Backoff(Duration);

impl Backoff {
    /// Sleeps for the next pause.
    pub async fn wait(&mut self) {
        self.0 = (self.0 * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        executor::sleep(self.0).await;
    }
}

impl Client {
    /// Repeats `attempt` until it succeeds, fails for good, or has failed for the whole retry timeout.
    pub async fn retry<T>(&self, action: &'static str, attempt: impl AsyncFn() -> Attempt<T>) -> Result<T, Error> {
        let (mut backoff, mut unknown_failures, mut first_failure) = (Backoff::default(), 0, None);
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
            if waited >= self.timeouts.retry {
                return Err(Error::Stalled { action, waited, cause });
            }
            tracing::debug!(action, cause, "retrying");
            self.forget_addresses();
            backoff.wait().await;
        }
    }

    /// Returns a new timestamp.
    pub async fn timestamp(&self) -> Result<u64, Error> {
        self.retry("get a timestamp", async || Ok(self.pd.timestamps(1).await?)).await
    }

    /// Sends `command` to the region of the stored key `at`, with retries. `key` is as for [`Client::context`].
    pub async fn call<C: RegionCommand>(
        &self,
        at: &[u8],
        key: &[u8],
        command: C,
    ) -> Result<(C::Response, Region), Error> {
        let attempt = async || {
            let region = self.locate(at).await?;
            Ok((self.send(&region, key, command.clone()).await?, region))
        };
        self.retry("complete the request", attempt).await
    }

    /// Starts a walk over the regions of a range of stored keys.
    pub fn walk(&self, action: &'static str, stored: KeyRange) -> Walk<'_> {
        Walk { client: self, action, rest: Some(stored) }
    }
}

/// Visits each key of a range once, region by region, however the regions change meanwhile.
pub struct Walk<'a> {
    client: &'a Client,
    action: &'static str,
    rest: Option<KeyRange>,
}

impl Walk<'_> {
    /// Retries `visit` with the next region and its unvisited keys. Returns `None` at the end of the range.
    pub async fn next<T>(&mut self, visit: impl AsyncFn(&Region, &KeyRange) -> Attempt<T>) -> Result<Option<T>, Error> {
        let Some(rest) = self.rest.take() else { return Ok(None) };
        let attempt = async || {
            let region = self.client.locate(&rest.start).await?;
            let part = rest.intersect(&region.range).filter(|part| part.start == rest.start);
            let part = part.ok_or_else(|| Failure::Transient("PD returned the wrong region".into()))?;
            Ok((visit(&region, &part).await?, part))
        };
        let (value, part) = self.client.retry(self.action, attempt).await?;
        self.rest = rest.after(&part);
        Ok(Some(value))
    }
}
