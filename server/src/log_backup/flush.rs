//! Writes the recorded rows to the storage.
//!
//! A flush fixes its checkpoints, takes the buffer, writes the data files and then the metadata, and only then publishes
//! those checkpoints. A step that fails is repeated with the same bytes, so a late attempt changes nothing.

use std::cell::RefCell;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use backup_log::{DataFile, Flush, FlushId, Gap, Index, Keys, MetadataName, RangeDelete, br_metadata_path};
use base::metrics::add;
use executor::Class;
use external_storage::{Storage, random_iv};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use proto::backup::DataFileGroup;
use service::log_backup::{Chunk, Progress, Recorder};
use shard::{ApiMode, InjectedBug};

use super::run::{Activity, Outcome, Run, TICK};
use super::{gaps, locks};
use crate::coordinator::log_task::refresh;

/// The rows of one data file. One job of the blocking pool encodes them, and S3 takes them in one request.
const FILE_BYTES: usize = 4 << 20;
const UPLOADS_MAX: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A range delete brings a flush forward, but routine ones do so only this often.
const EARLY_FLUSH_PAUSE: Duration = Duration::from_secs(10);

struct Flusher<'a> {
    run: &'a Run<'a>,
    recorder: &'a Arc<Recorder>,
    keys: Arc<Keys>,
    next: FlushId,
    /// The highest timestamp in the files so far.
    highest: u64,
    /// The end of the last interval that is recorded as skipped by a mirror.
    skipped_until: u64,
}

/// Records and flushes until it is dropped.
pub(super) async fn run(run: &Run<'_>) {
    let (keys, writer) = run.retry(Activity::Flush, async || prepare(run).await).await;
    let recorder = Recorder::start(
        run.host,
        &run.node.settings().service,
        &run.ranges(),
        run.current().checkpoint,
        run.task.is_native(),
    );
    let recorder = &*DropGuard::new(recorder, |recorder| recorder.stop());
    let next = FlushId { writer, number: 0 };
    let flusher = Flusher { run, recorder, keys: Arc::new(keys), next, highest: 0, skipped_until: 0 };
    let observe = async {
        loop {
            recorder.set_global_checkpoint(run.current().checkpoint);
            recorder.limit_scans(&run.node.settings().service.log_backup);
            run.set_failure(Activity::Scan, recorder.failure());
            run.coordinator.log_task.metrics.buffered_bytes.set(recorder.unstored_bytes());
            executor::sleep(TICK).await;
        }
    };
    futures_util::join!(Box::pin(flusher.keep_flushing()), Box::pin(locks::run(run, recorder)), observe);
}

/// Checks that the node can run the task. Also returns the id of the writer.
async fn prepare(run: &Run<'_>) -> Outcome<(Keys, u64)> {
    if !run.node.config.service.log_backup.is_enabled {
        return Err("log-backup.enable is false".into());
    } else if run.node.config.api == ApiMode::V1Ttl {
        return Err("the keys of API V1 with TTL have no history".into());
    }
    run.checked_storage().await?;
    let keys = Keys::of_task(&run.task.info).await?;
    if run.task.is_native() {
        run.host.node.resources.gap_switch.wait_for_running().await;
        update_record(run, |record| record.stores = vec![run.store()]).await?;
    }
    Ok((keys, u128::from_le_bytes(random_iv()?) as u64))
}

async fn update_record(run: &Run<'_>, update: impl FnOnce(&mut Index)) -> Outcome<()> {
    Ok(run.client.pd.update_log_record(&run.task, &format!("flushes/{}", run.store()), update).await?)
}

impl Flusher<'_> {
    async fn keep_flushing(mut self) {
        let (state, mut last) = (&self.run.coordinator.log_task, executor::now());
        let mut early_from = last;
        loop {
            let requested = state.flushes_requested.get();
            let is_early = executor::now() >= early_from && self.recorder.has_range_delete();
            if is_early {
                early_from = executor::now() + EARLY_FLUSH_PAUSE;
            }
            if is_early
                || requested > state.flushes_served.get()
                || self.recorder.is_flush_due()
                || executor::now().since(last) >= self.run.flush_interval()
            {
                last = executor::now();
                Box::pin(self.flush()).await;
                state.flushes_served.set(requested);
            } else {
                executor::sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn flush(&mut self) {
        let (run, mut progress) = (self.run, self.progress().await);
        let chunks = self.recorder.take();
        let was_retried = !chunks.is_empty() && self.store(chunks, &progress).await;
        if self.has_bug(InjectedBug::LogCheckpointAfterBuffer)
            || (was_retried && self.has_bug(InjectedBug::LogRetryRaisesCheckpoint))
        {
            progress = self.progress().await;
        }
        self.skipped_until = Box::pin(gaps::add_skipped(run, self.skipped_until)).await;
        // TiDB's advancer would take the checkpoints for those of the next task.
        let task = run.retry(Activity::Flush, async || Ok(refresh(run.coordinator).await?)).await;
        if let Some(task) = task.filter(|task| task.revision == run.task.revision && !task.is_paused) {
            run.node.log_checkpoints.publish(&task, progress).await;
        }
    }

    async fn progress(&self) -> Progress {
        let recorder = self.recorder.clone();
        executor::blocking(Class::Background, move || recorder.progress()).await
    }

    /// Writes the files of one flush. Returns whether that took several attempts.
    async fn store(&mut self, chunks: Vec<Chunk>, progress: &Progress) -> bool {
        let (run, id, store) = (self.run, self.next, self.run.store());
        let batches = executor::blocking(Class::Background, move || divide(chunks)).await;
        let (files, deletes) = run.retry(Activity::Flush, async || self.encode(&batches).await).await;
        let (unknown, range_deletes): (Vec<_>, Vec<_>) = deletes.into_iter().partition(|delete| delete.is_unknown);
        if let Some(gap) = Gap::covering(unknown.into_iter().map(gap_of)) {
            run.retry(Activity::Flush, async || gaps::add_past(run, gap.clone()).await).await;
        }
        if files.is_empty() && range_deletes.is_empty() {
            return false;
        }
        let last_delete = range_deletes.iter().map(|delete| delete.ts).max();
        let resolved_ts = progress.regions.values().map(|(_, ts)| *ts).min().unwrap_or(0);
        let (mut pending, mut groups) = (Vec::new(), Vec::new());
        let crcs = files.iter().flat_map(|file| &file.crcs).copied().collect();
        for (index, DataFile { contents, group, .. }) in files.into_iter().enumerate() {
            let path = match self.has_bug(InjectedBug::LogFileNamesCollide) {
                true => format!("v1/{store}/{}-{index}.log", run.current().checkpoint),
                false => id.data_path(store, index, &group),
            };
            pending.push((path.clone(), contents));
            groups.push(DataFileGroup { path, min_resolved_ts: resolved_ts, ..group });
        }
        let flush = Flush { file_groups: groups, range_deletes, earlier_max_ts: Some(self.highest), crcs };
        self.highest = self.highest.max(flush.period().1);
        let (path, pending, attempts) =
            (self.metadata_path(&flush).await, RefCell::new(pending), std::cell::Cell::new(0));
        let (metadata, path) =
            executor::blocking(Class::Background, move || (flush.into_metadata(&path, store, resolved_ts), path)).await;
        let upload = async || {
            add(&attempts, 1);
            let storage = run.checked_storage().await?;
            self.upload(&storage, &pending).await?;
            storage.put(&path, metadata.clone()).await?;
            self.record_flush(last_delete).await
        };
        run.retry(Activity::Flush, upload).await;
        add(&run.coordinator.log_task.metrics.flushes_total, 1);
        self.next.number += 1;
        executor::blocking(Class::Background, move || drop(batches)).await;
        attempts.get() > 1
    }

    /// Names the metadata of the next flush for the tool that has started the task, which alone reads the log.
    async fn metadata_path(&self, flush: &Flush) -> String {
        let run = self.run;
        if run.task.is_native() {
            return MetadataName { id: self.next, min_ts: flush.period().0, max_ts: self.highest }.to_string();
        }
        let flush_ts = run.retry(Activity::Flush, async || Ok(run.client.pd.timestamps(1).await?)).await;
        br_metadata_path(flush_ts, run.store(), flush)
    }

    async fn encode(&self, batches: &[Arc<[Chunk]>]) -> Outcome<(Vec<DataFile>, Vec<RangeDelete>)> {
        let (is_api_v2, compression) = (self.run.is_api_v2(), self.run.task.info.compression_type);
        let jobs = stream::iter(batches.iter().cloned()).map(|batch| {
            let keys = self.keys.clone();
            executor::blocking(Class::Background, move || {
                let rows = batch.iter().flat_map(|chunk| chunk.rows().into_iter().map(|row| (chunk.region(), row)));
                let mut deletes = Vec::new();
                let rows =
                    rows.filter(|(_, row)| RangeDelete::of_row(row).map(|delete| deletes.push(delete)).is_none());
                DataFile::build(rows, is_api_v2, compression, &keys).map(|files| (files, deletes))
            })
        });
        let (files, deletes): (Vec<_>, Vec<_>) = jobs.buffered(executor::cores().div_ceil(4)).try_collect().await?;
        Ok((files.into_iter().flatten().collect(), deletes.concat()))
    }

    /// Writes files, and removes each from `pending` once it is durable.
    async fn upload(&self, storage: &Storage, pending: &RefCell<Vec<(String, bytes::Bytes)>>) -> Outcome<()> {
        let files = pending.borrow().clone();
        let uploads = stream::iter(files).map(async |(path, contents)| {
            storage.put(&path, contents.clone()).await?;
            add(&self.run.coordinator.log_task.metrics.written_bytes_total, contents.len() as u64);
            pending.borrow_mut().retain(|(other, _)| *other != path);
            Ok(())
        });
        uploads.buffer_unordered(UPLOADS_MAX).try_collect().await
    }

    /// Counts the flush for the index, so that a restore notices if it is missing.
    async fn record_flush(&self, last_delete: Option<u64>) -> Outcome<()> {
        let update = |record: &mut Index| {
            record.flushes.insert(self.next.writer, self.next.number + 1);
            record.highest.insert(self.next.writer, self.highest);
            let deleted = last_delete.max(record.deleted.get(&self.next.writer).copied());
            record.deleted.extend(deleted.map(|ts| (self.next.writer, ts)));
        };
        if self.run.task.is_native() { update_record(self.run, update).await } else { Ok(()) }
    }

    fn has_bug(&self, bug: InjectedBug) -> bool {
        self.run.node.config.shard.is_injected(bug)
    }
}

/// Returns the gap of the range deletes whose records a store has lost.
fn gap_of(RangeDelete { start, end, ts, intact_until, .. }: RangeDelete) -> Gap {
    let checkpoint = intact_until.unwrap_or(0);
    Gap { start, end, checkpoint, started: checkpoint, finished: ts, ..Gap::default() }
}

/// Divides chunks into files, and keeps those of a region together.
fn divide(mut chunks: Vec<Chunk>) -> Vec<Arc<[Chunk]>> {
    chunks.sort_by_key(Chunk::region);
    let (mut batches, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0);
    for chunk in chunks {
        if bytes >= FILE_BYTES {
            batches.push(std::mem::take(&mut batch).into());
            bytes = 0;
        }
        bytes += chunk.bytes();
        batch.push(chunk);
    }
    batches.push(batch.into());
    batches
}
