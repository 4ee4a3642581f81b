//! Changes that the feed of a mirror may lack. PD records each before it starts, and again before its client is told.

use std::time::Duration;

use base::CoreId;
use bytes::Bytes;

use crate::router::control::{CoordinatorMessage, GapStep};
use crate::router::core::CoreHost;
use crate::router::message::reply;
use crate::types::{RegionError, busy};

const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `work`, which changes an encoded range. `is_in_doubt` tells the errors after which it may have an effect.
///
/// # Errors
/// Also [`RegionError::ServerIsBusy`] or [`RegionError::Undetermined`] if PD is unavailable before or after the work.
pub async fn unmirrored<T, E: From<RegionError>>(
    host: &CoreHost,
    (start, end): (Bytes, Bytes),
    work: impl Future<Output = Result<T, E>>,
    is_in_doubt: impl Fn(&E) -> bool,
) -> Result<T, E> {
    if !host.node.resources.mirror.records_gaps() {
        return work.await;
    }
    let id = executor::with_rng(base::Prng::next_u64);
    let record = async |step| {
        let (reply, receiver) = reply();
        host.control(
            CoreId(0),
            CoordinatorMessage::MirrorGap { id, start: start.clone(), end: end.clone(), step, reply },
        );
        executor::timeout(RECORD_TIMEOUT, receiver.wait()).await.ok().flatten() == Some(true)
    };
    if !record(GapStep::Open).await {
        return Err(busy("PD has not recorded the change for the mirror").into());
    }
    let result = work.await;
    match &result {
        Ok(_) if !record(GapStep::Close).await => return Err(RegionError::Undetermined.into()),
        // A gap that stays open only costs the mirror a comparison.
        Err(error) if !is_in_doubt(error) => drop(record(GapStep::Cancel).await),
        _ => {}
    }
    result
}
