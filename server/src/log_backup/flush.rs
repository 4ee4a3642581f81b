//! Writes the recorded rows to the storage.
//!
//! A flush fixes its checkpoints, takes the buffer, writes the data files and then the metadata, and only then publishes
//! those checkpoints. A step that fails is repeated with the same bytes, so a late attempt changes nothing.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use backup_log::{DataFile, FlushId, Index, Keys};
use base::metrics::add;
use executor::Class;
use external_storage::{Storage, random_iv};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use proto::backup::DataFileGroup;
use service::log_backup::{Chunk, Progress, Recorder};
use shard::{ApiMode, InjectedBug};

use super::locks;
use super::run::{Activity, Outcome, Run, TICK};
use crate::coordinator::log_task::refresh;

/// The rows of one data file. One job of the blocking pool encodes them, and S3 takes them in one request.
const FILE_BYTES: usize = 4 << 20;
const UPLOADS_MAX: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

struct Flusher<'a> {
    run: &'a Run<'a>,
    recorder: &'a Arc<Recorder>,
    storage: Storage,
    keys: Arc<Keys>,
    next: FlushId,
    /// The highest timestamp in the files so far.
    highest: u64,
}

/// Records and flushes until it is dropped.
pub(super) async fn run(run: &Run<'_>) {
    let (storage, keys, writer) = run.retry(Activity::Flush, async || prepare(run).await).await;
    let recorder = Recorder::start(run.host, &run.node.config.shard, &run.ranges(), run.current().checkpoint);
    let recorder = &*scopeguard::guard(recorder, |recorder| recorder.stop());
    let flusher =
        Flusher { run, recorder, storage, keys: Arc::new(keys), next: FlushId { writer, number: 0 }, highest: 0 };
    let observe = async {
        loop {
            recorder.set_global_checkpoint(run.current().checkpoint);
            run.set_failure(Activity::Scan, recorder.failure());
            run.coordinator.log_task.metrics.buffered_bytes.set(recorder.unstored_bytes());
            executor::sleep(TICK).await;
        }
    };
    futures_util::join!(Box::pin(flusher.keep_flushing()), Box::pin(locks::run(run, recorder)), observe);
}

/// Checks that the node can run the task. Also returns the id of the writer.
async fn prepare(run: &Run<'_>) -> Outcome<(Storage, Keys, u64)> {
    if !run.node.config.shard.log_backup.is_enabled {
        return Err("log-backup.enable is false".into());
    } else if run.node.config.api == ApiMode::V1Ttl {
        return Err("the keys of API V1 with TTL have no history".into());
    }
    let (storage, keys) = (run.open_storage().await?, Keys::of_task(&run.task.info).await?);
    run.check_storage(&storage).await?;
    if run.task.is_native() {
        run.host.node.resources.gap_switch.wait_for_running().await;
        update_record(run, |record| record.stores = vec![run.store()]).await?;
    }
    Ok((storage, keys, u128::from_le_bytes(random_iv()?) as u64))
}

async fn update_record(run: &Run<'_>, update: impl FnOnce(&mut Index)) -> Outcome<()> {
    Ok(run.client.pd.update_log_record(&run.task, &format!("flushes/{}", run.store()), update).await?)
}

impl Flusher<'_> {
    async fn keep_flushing(mut self) {
        let (state, mut last) = (&self.run.coordinator.log_task, executor::now());
        loop {
            let requested = state.flushes_requested.get();
            if requested > state.flushes_served.get()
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
        let files = run.retry(Activity::Flush, async || self.encode(&batches).await).await;
        let resolved_ts = progress.regions.values().map(|(_, ts)| *ts).min().unwrap_or(0);
        let (mut pending, mut groups) = (Vec::new(), Vec::new());
        for (index, DataFile { contents, group }) in files.into_iter().enumerate() {
            let path = match self.has_bug(InjectedBug::LogFileNamesCollide) {
                true => format!("v1/{store}/{}-{index}.log", run.current().checkpoint),
                false => id.data_path(store, index, &group),
            };
            self.highest = self.highest.max(group.max_ts);
            pending.push((path.clone(), contents));
            groups.push(DataFileGroup { path, min_resolved_ts: resolved_ts, ..group });
        }
        let (highest, pending, attempts) = (self.highest, RefCell::new(pending), std::cell::Cell::new(0));
        let (path, metadata) =
            executor::blocking(Class::Background, move || id.metadata(store, resolved_ts, highest, groups)).await;
        let upload = async || {
            add(&attempts, 1);
            run.check_storage(&self.storage).await?;
            self.upload(&pending).await?;
            self.storage.put(&path, metadata.clone()).await?;
            self.record_flush().await
        };
        run.retry(Activity::Flush, upload).await;
        add(&run.coordinator.log_task.metrics.flushes_total, 1);
        self.next.number += 1;
        executor::blocking(Class::Background, move || drop(batches)).await;
        attempts.get() > 1
    }

    async fn encode(&self, batches: &[Arc<[Chunk]>]) -> Outcome<Vec<DataFile>> {
        let (is_api_v2, compression) = (self.run.is_api_v2(), self.run.task.info.compression_type);
        let jobs = stream::iter(batches.iter().cloned()).map(|batch| {
            let keys = self.keys.clone();
            executor::blocking(Class::Background, move || {
                let rows = batch.iter().flat_map(|chunk| chunk.rows().into_iter().map(|row| (chunk.region(), row)));
                DataFile::build(rows, is_api_v2, compression, &keys)
            })
        });
        Ok(jobs.buffered(executor::cores().div_ceil(4)).try_concat().await?)
    }

    /// Writes files, and removes each from `pending` once it is durable.
    async fn upload(&self, pending: &RefCell<Vec<(String, bytes::Bytes)>>) -> Outcome<()> {
        let files = pending.borrow().clone();
        let uploads = stream::iter(files).map(async |(path, contents)| {
            self.storage.put(&path, contents.clone()).await?;
            add(&self.run.coordinator.log_task.metrics.written_bytes_total, contents.len() as u64);
            pending.borrow_mut().retain(|(other, _)| *other != path);
            Ok(())
        });
        uploads.buffer_unordered(UPLOADS_MAX).try_collect().await
    }

    /// Counts the flush for the index, so that a restore notices if it is missing.
    async fn record_flush(&self) -> Outcome<()> {
        let update = |record: &mut Index| {
            record.flushes.insert(self.next.writer, self.next.number + 1);
            record.highest.insert(self.next.writer, self.highest);
        };
        if self.run.task.is_native() { update_record(self.run, update).await } else { Ok(()) }
    }

    fn has_bug(&self, bug: InjectedBug) -> bool {
        self.run.node.config.shard.is_injected(bug)
    }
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
