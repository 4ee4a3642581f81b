//! A checkpoint ahead of the flush interval, before a change that the log cannot undo by itself.

use std::rc::Rc;
use std::time::Duration;

use base::KeyRange;
use bytes::Bytes;
use client::Attempt;
use futures_util::future::join_all;
use proto::logbackup::{FlushNowRequest, LogBackupClient};
use proto::rpc::CallContext;

use super::gaps::is_logged;
use super::run::{Outcome, Run, TICK};
use crate::coordinator::Coordinator;
use crate::coordinator::log_task::refresh;

const WAIT_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// Handles [`CheckpointLog`](shard::CoordinatorMessage::CheckpointLog). Does not wait for a task that is in trouble.
pub(crate) async fn checkpoint(coordinator: Rc<Coordinator>, start: Bytes, end: Bytes) -> bool {
    let range = KeyRange { start, end };
    let wait = async || -> Outcome<bool> {
        let now = coordinator.pd()?.timestamps(1).await?;
        while let Some(task) = refresh(&coordinator).await?.filter(|task| is_logged(task, &range)) {
            if task.checkpoint >= now || task.is_paused || !task.failures().is_empty() || !task.delays().is_empty() {
                return Ok(task.checkpoint >= now);
            }
            let _urgency = coordinator.log_task.urgency.clone();
            executor::sleep(2 * POLL_INTERVAL).await;
        }
        Ok(false)
    };
    matches!(executor::timeout(WAIT_MAX, Box::pin(wait())).await, Ok(Ok(true)))
}

/// Has all stores flush while a request waits.
pub(super) async fn run(run: &Run<'_>) {
    let flush = async |store| -> Attempt<()> {
        LogBackupClient::new(run.client.channel(store).await?)
            .flush_now(CallContext::default(), &FlushNowRequest {})
            .await?;
        Ok(())
    };
    loop {
        executor::sleep(POLL_INTERVAL).await;
        if Rc::strong_count(&run.coordinator.log_task.urgency) > 1 {
            let stores = run.client.data_stores().await.unwrap_or_default();
            drop(executor::timeout(TICK, join_all(stores.into_iter().map(&flush))).await);
        }
    }
}
