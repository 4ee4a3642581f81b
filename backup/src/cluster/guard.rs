//! Runs work beside what guards it: signals, and the renewal of claims and GC holds.

use std::time::Duration;

use futures_util::future::{Either, select};

use crate::{Error, Result};

/// Runs `work` until it ends or `guard` fails.
pub(crate) async fn guarded<T>(
    work: impl Future<Output = Result<T>>,
    guard: impl Future<Output = Result<!>>,
) -> Result<T> {
    match select(Box::pin(work), Box::pin(guard)).await {
        Either::Left((result, _)) => result,
        Either::Right((Err(error), _)) => Err(error),
    }
}

/// Fails once the process is asked to stop. From the first poll on, signals no longer end the process.
pub(crate) async fn interruption() -> Result<!> {
    executor::shutdown_signal().await;
    Err(Error::Interrupted)
}

/// Runs `renew` after each `interval`, until it fails.
pub(crate) async fn keep(interval: Duration, renew: impl AsyncFn() -> Result<()>) -> Result<!> {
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
