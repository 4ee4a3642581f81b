//! Changes that a log backup cannot hold. Each is recorded before it starts, so that no crash can hide it.

use std::time::Duration;

use base::CoreId;
use bytes::Bytes;

use crate::router::control::CoordinatorMessage;
use crate::router::core::CoreHost;
use crate::router::message::reply;
use crate::types::{RegionError, busy};

const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `work`, which imports into or deletes the encoded range `[start, end)`. `is_in_doubt` tells the errors after
/// which it may have an effect.
///
/// # Errors
/// Also [`RegionError::ServerIsBusy`] if a log backup needs a record and PD is unavailable.
pub async fn unlogged<T, E: From<RegionError>>(
    host: &CoreHost,
    (start, end): (Bytes, Bytes),
    work: impl Future<Output = Result<T, E>>,
    is_in_doubt: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let (operation, mut id) = (host.node.resources.gap_switch.start(), None);
    if operation.needs_record {
        let (reply, receiver) = reply();
        host.control(CoreId(0), CoordinatorMessage::OpenGap { start, end, reply });
        let opened = executor::timeout(RECORD_TIMEOUT, receiver.wait()).await.ok().flatten().and_then(Result::ok);
        id = opened.ok_or_else(|| busy("PD has not recorded the change for the log backup"))?;
    }
    let result = work.await;
    if let Some(id) = id.filter(|_| !result.as_ref().is_err_and(is_in_doubt)) {
        let (reply, receiver) = reply();
        host.control(CoreId(0), CoordinatorMessage::CloseGap { id, has_effect: result.is_ok(), reply });
        // A gap that stays open only refuses more restores.
        let _ = executor::timeout(RECORD_TIMEOUT, receiver.wait()).await;
    }
    result
}
