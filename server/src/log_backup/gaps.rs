//! Records imports and range deletions in PD, from where the advancer copies them to the index of a native task.

use std::rc::Rc;
use std::time::Duration;

use backup_log::{Gap, Index};
use base::TimeStamp;
use base::metrics::add;
use bytes::Bytes;
use client::{Backoff, KeyRange};
use executor::Class;
use pd_client::LogTask;
use shard::InjectedBug;

use super::run::Outcome;
use crate::coordinator::Coordinator;
use crate::coordinator::log_task::refresh;

/// An operation with an unknown outcome counts as finished after this long.
const IN_DOUBT_MS: u64 = 600_000;
/// It ends before the caller gives up.
const OPEN_TIMEOUT: Duration = Duration::from_secs(4);
const CLOSE_ATTEMPTS: usize = 20;

/// Returns the gap's id, unless no task needs one.
pub(crate) async fn open(coordinator: Rc<Coordinator>, start: Bytes, end: Bytes) -> Outcome<Option<u64>> {
    let is_omitted =
        coordinator.host()?.shards().iter().any(|shard| shard.ctx.config.is_injected(InjectedBug::LogOmitsGaps));
    let (range, mut id) = (KeyRange::new(&start, &end), None);
    let needs_gap = |task: &Rc<LogTask>| {
        task.is_native()
            && task.ranges.iter().any(|(start, end)| KeyRange::new(start, end).encode().intersect(&range).is_some())
    };
    if is_omitted || coordinator.log_task.task().is_some_and(|task| !needs_gap(&task)) {
        return Ok(None);
    }
    let record = async {
        let _turn = coordinator.log_task.recording.lock().await;
        // With an older checkpoint, the gap would take back moments that were reported as restorable.
        let Some(task) = refresh(&coordinator).await?.filter(needs_gap) else { return Ok(()) };
        let started = *id.insert(coordinator.pd()?.timestamps(1).await?);
        let finished = started.saturating_add(TimeStamp::from_millis(IN_DOUBT_MS).0);
        let gap = Gap { start, end, checkpoint: task.checkpoint, started, finished, is_open: true };
        update(&coordinator, &task, |record| record.open_gap(gap)).await
    };
    let recorded = executor::timeout(OPEN_TIMEOUT, Box::pin(record))
        .await
        .unwrap_or_else(|_| Err("PD did not respond in time".into()));
    match id {
        Some(_) if recorded.is_ok() => add(&coordinator.log_task.metrics.gaps_total, 1),
        Some(id) => drop(executor::spawn_local(Class::Background, close(coordinator, id, false))),
        None => {}
    }
    recorded.map(|()| id)
}

pub(crate) async fn close(coordinator: Rc<Coordinator>, id: u64, has_effect: bool) {
    let attempt = async || {
        let Some(task) = coordinator.log_task.task() else { return Ok(()) };
        let finished = if has_effect { Some(coordinator.pd()?.timestamps(1).await?) } else { None };
        let _turn = coordinator.log_task.recording.lock().await;
        update(&coordinator, &task, |record| record.close_gap(id, finished)).await
    };
    let mut backoff = Backoff::default();
    for _ in 0..CLOSE_ATTEMPTS {
        if Box::pin(attempt()).await.is_ok() {
            return;
        }
        backoff.wait().await;
    }
    tracing::warn!("failed to record the end of a gap in the log backup");
}

async fn update(coordinator: &Coordinator, task: &LogTask, change: impl FnOnce(&mut Index)) -> Outcome<()> {
    let name = format!("gaps/{}", coordinator.host()?.node.store);
    Ok(Box::pin(coordinator.pd()?.update_log_record(task, &name, change)).await?)
}
