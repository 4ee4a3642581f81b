//! Changes that a log backup cannot hold. Each is recorded before it starts, so that no crash can hide it.

use std::time::Duration;

use base::CoreId;
use bytes::Bytes;

use crate::import::unmirrored;
use crate::router::control::CoordinatorMessage;
use crate::router::core::CoreHost;
use crate::router::message::reply;
use crate::shared::gap_switch::Operation;
use crate::types::{RegionError, busy};

const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// A gap whose change is running. If it is dropped, its outcome is unknown.
pub struct OpenGap<'a> {
    host: &'a CoreHost,
    id: Option<u64>,
    _operation: Operation<'a>,
}

impl OpenGap<'_> {
    /// Records a gap if a log backup covers a part of the encoded range `[start, end)`.
    ///
    /// # Errors
    /// [`RegionError::ServerIsBusy`] if a log backup may need a record, and that fails.
    pub async fn new(host: &CoreHost, (start, end): (Bytes, Bytes)) -> Result<OpenGap<'_>, RegionError> {
        let (operation, mut id) = (host.node.resources.gap_switch.start(), None);
        if operation.needs_record {
            let (reply, receiver) = reply();
            host.control(CoreId(0), CoordinatorMessage::OpenGap { start, end, reply });
            let opened = executor::timeout(RECORD_TIMEOUT, receiver.wait()).await.ok().flatten();
            let opened = opened.unwrap_or_else(|| Err("it did not respond in time".into()));
            id = opened.map_err(|why| busy(&format!("PD has not recorded the change for the log backup: {why}")))?;
        }
        Ok(OpenGap { host, id, _operation: operation })
    }

    /// Records the end of the change, and removes the gap unless the log lacks something.
    pub async fn close(self, has_effect: bool) {
        self.record_end(has_effect.then_some(0)).await;
    }

    /// Records the end of a change that the log has at `ts`, which had already passed.
    pub async fn close_as_logged_at(self, ts: u64) {
        self.record_end(Some(ts)).await;
    }

    async fn record_end(self, logged_at: Option<u64>) {
        let (Some(id), (reply, receiver)) = (self.id, reply()) else { return };
        self.host.control(CoreId(0), CoordinatorMessage::CloseGap { id, logged_at, reply });
        // A gap that stays open only refuses more restores.
        let _ = executor::timeout(RECORD_TIMEOUT, receiver.wait()).await;
    }
}

/// Gives a log backup of the encoded range a few seconds to store all changes so far. Returns whether one has.
pub async fn checkpoint_log(host: &CoreHost, (start, end): (Bytes, Bytes)) -> bool {
    if !host.node.resources.gap_switch.start().needs_record {
        return false;
    }
    let (reply, receiver) = reply();
    host.control(CoreId(0), CoordinatorMessage::CheckpointLog { start, end, reply });
    receiver.wait().await == Some(true)
}

/// Runs `work`, which imports into or deletes an encoded range. `is_in_doubt` tells the errors after
/// which it may have an effect.
///
/// # Errors
/// Also [`RegionError::ServerIsBusy`] if a log backup or a mirror needs a record and PD is unavailable.
pub async fn unlogged<T, E: From<RegionError>>(
    host: &CoreHost,
    range: (Bytes, Bytes),
    work: impl Future<Output = Result<T, E>>,
    is_in_doubt: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let gap = OpenGap::new(host, range.clone()).await?;
    let result = Box::pin(unmirrored(host, range, work, &is_in_doubt)).await;
    if !result.as_ref().is_err_and(is_in_doubt) {
        gap.close(result.is_ok()).await;
    }
    result
}
