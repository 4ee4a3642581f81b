//! Records the changes that a log lacks in PD, from where the advancer copies them to the index of a native task.

use std::rc::Rc;
use std::time::Duration;

use backup_log::{GAPS_DIR, Gap, Index, seal};
use base::KeyRange;
use base::TimeStamp;
use base::metrics::add;
use bytes::Bytes;
use client::Backoff;
use executor::Class;
use pd_client::LogTask;
use shard::InjectedBug;

use super::run::{Activity, Outcome, Run, TICK};
use crate::coordinator::Coordinator;
use crate::coordinator::log_task::refresh;

/// An operation with an unknown outcome counts as finished after this long.
const IN_DOUBT_MS: u64 = 600_000;
/// It ends before the caller gives up.
const OPEN_TIMEOUT: Duration = Duration::from_secs(4);
const CLOSE_ATTEMPTS: usize = 20;
/// A store with this many gaps in PD moves the finished ones to the storage.
const ARCHIVE_FROM: usize = 32;
/// While it cannot, it refuses changes that would need more than these, which fit in one value of etcd.
const GAPS_MAX: usize = 2048;

/// Returns whether `task` is native, and has a key of the encoded `range`.
pub(super) fn is_logged(task: &LogTask, range: &KeyRange) -> bool {
    task.is_native()
        && task.ranges.iter().any(|(start, end)| KeyRange::new(start, end).encode().intersect(range).is_some())
}

/// Returns the gap's id, unless no task needs one.
pub(crate) async fn open(coordinator: Rc<Coordinator>, start: Bytes, end: Bytes) -> Outcome<Option<u64>> {
    let is_omitted =
        coordinator.host()?.shards().iter().any(|shard| shard.ctx.config.is_injected(InjectedBug::LogOmitsGaps));
    let (range, mut id) = (KeyRange::new(&start, &end), None);
    let needs_gap = |task: &Rc<LogTask>| is_logged(task, &range);
    let is_current = executor::now() < coordinator.log_task.trusted_until.get();
    if is_omitted || (is_current && coordinator.log_task.task().is_some_and(|task| !needs_gap(&task))) {
        return Ok(None);
    }
    let record = async {
        let _turn = coordinator.log_task.recording.lock().await;
        // With an older checkpoint, the gap would take back moments that were reported as restorable.
        let Some(task) = refresh(&coordinator).await?.filter(needs_gap) else { return Ok(()) };
        if coordinator.log_task.gap_count.get() >= GAPS_MAX {
            return Err("too many gaps wait for its storage; see `basalt backup log status`".into());
        }
        let started = *id.insert(coordinator.pd()?.timestamps(1).await?);
        let finished = started.saturating_add(TimeStamp::from_millis(IN_DOUBT_MS).0);
        let gap = Gap { start, end, checkpoint: task.checkpoint, started, finished, is_open: true, ..Gap::default() };
        update(&coordinator, &task, |record| record.add_gap(gap)).await
    };
    let recorded = executor::timeout(OPEN_TIMEOUT, Box::pin(record))
        .await
        .unwrap_or_else(|_| Err("PD did not respond in time".into()));
    match id {
        Some(_) if recorded.is_ok() => add(&coordinator.log_task.metrics.gaps_total, 1),
        Some(id) => drop(executor::spawn_local(Class::Background, close(coordinator, id, None))),
        None => {}
    }
    recorded.map(|()| id)
}

pub(crate) async fn close(coordinator: Rc<Coordinator>, id: u64, logged_at: Option<u64>) {
    let attempt = async || {
        let Some(task) = coordinator.log_task.task() else { return Ok(()) };
        let finished = if logged_at.is_some() { Some(coordinator.pd()?.timestamps(1).await?) } else { None };
        let _turn = coordinator.log_task.recording.lock().await;
        update(&coordinator, &task, |record| record.close_gap(id, finished.zip(logged_at))).await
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

/// Records a gap that a subscription has found.
pub(super) async fn add_past(run: &Run<'_>, gap: Gap) -> Outcome<()> {
    let _turn = run.coordinator.log_task.recording.lock().await;
    update(run.coordinator, &run.task, |record| record.add_gap(gap)).await
}

/// Records the intervals after `known` that the cluster's mirror has jumped over, and returns the end of the last.
///
/// A standby resolves no timestamp beyond its frontier, so the node knows an interval before its checkpoint passes that.
pub(super) async fn add_skipped(run: &Run<'_>, mut known: u64) -> u64 {
    let checkpoint = run.current().checkpoint;
    let intervals: Vec<(u64, u64)> = match run.host.node.resources.mirror.view().filter(|_| run.task.is_native()) {
        Some(view) => std::iter::once((checkpoint, view.readable_from)).chain(view.skipped.iter().copied()).collect(),
        None => Vec::new(),
    };
    for (started, finished) in intervals {
        if finished > known.max(checkpoint) {
            let gap = Gap { checkpoint: started, started, finished, is_skipped: true, ..Gap::default() };
            run.retry(Activity::Flush, async || add_past(run, gap.clone()).await).await;
            known = finished;
        }
    }
    known
}

/// Keeps this store's record small.
pub(super) async fn archive(run: &Run<'_>) {
    let count = &run.coordinator.log_task.gap_count;
    count.set(0);
    loop {
        executor::sleep(TICK).await;
        if count.get() >= ARCHIVE_FROM {
            run.retry(Activity::Archive, async || archive_finished(run).await).await;
        }
    }
}

async fn archive_finished(run: &Run<'_>) -> Outcome<()> {
    let (now, mut gaps, recording) = (run.client.timestamp().await?, Vec::new(), &run.coordinator.log_task.recording);
    let turn = recording.lock().await;
    update(run.coordinator, &run.task, |record| gaps.clone_from(&record.gaps)).await?;
    drop(turn);
    gaps.retain(|gap| gap.finished < now);
    let Some(all) = Gap::covering(gaps.clone()).filter(|_| gaps.len() > 1) else { return Ok(()) };
    let (details, file) = (format!("{GAPS_DIR}{:020}-{now}.gaps", all.finished), Index { gaps, ..Index::default() });
    run.checked_storage().await?.put(&details, seal(&details, &file)).await?;
    let replace = |record: &mut Index| {
        record.gaps.retain(|gap| !file.gaps.contains(gap));
        record.gaps.insert(0, Gap { details, ..all });
    };
    let _turn = recording.lock().await;
    update(run.coordinator, &run.task, replace).await
}

async fn update(coordinator: &Coordinator, task: &LogTask, change: impl FnOnce(&mut Index)) -> Outcome<()> {
    let name = format!("gaps/{}", coordinator.host()?.node.store);
    let counted = |record: &mut Index| {
        change(record);
        coordinator.log_task.gap_count.set(record.gaps.len());
    };
    Ok(Box::pin(coordinator.pd()?.update_log_record(task, &name, counted)).await?)
}
