//! Advances the global checkpoint of a native task to the lowest one that the stores report, and writes the index.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::mem::DropGuard;
use std::time::Duration;

use backup_log::{Checkpoints, INDEX_DIR, INDEX_SUFFIX, Index, LOCK_FILE, LOCK_NOTICE, seal, unseal};
use base::{Instant, TimeStamp};
use bytes::Bytes;
use client::Attempt;
use executor::{Class, Notify};
use external_storage::{ErrorKind, Storage};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use proto::kvrpcpb::KeyRange;
use proto::logbackup::{LogBackupClient, SubscribeFlushEventRequest, SubscribeFlushEventResponse};
use proto::rpc::{CallContext, decode};
use shard::GapSwitch;

use super::run::{Activity, Outcome, Run, TICK};
use super::service::ADVANCER;

/// The least time between two checkpoints.
const PAUSE: Duration = Duration::from_millis(250);
/// A stream that is silent for this long beyond the flush interval is opened again.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// For the operations that an absent store has begun at the end of its lease.
const LEASE_MARGIN: Duration = Duration::from_secs(5);
/// A checkpoint file has about 40 bytes for each time that a store has started the task.
const CHECKPOINT_FILE_BYTES_MAX: usize = 1 << 30;

struct Advancer<'a> {
    run: &'a Run<'a>,
    /// The encoded responses that are not merged yet.
    reports: RefCell<Vec<Bytes>>,
    reported: Notify,
    started: Instant,
    /// The checkpoint at the last renewal of the lock file, which a rule that expires old objects must spare.
    locked_at: Cell<u64>,
    /// The checkpoint of the last dated index.
    dated_at: Cell<u64>,
}

pub(super) async fn run(run: &Run<'_>) {
    let advancer = Advancer {
        run,
        reports: RefCell::default(),
        reported: Notify::new(),
        started: executor::now(),
        locked_at: run.task.info.start_ts.into(),
        dated_at: Cell::new(0),
    };
    futures_util::join!(Box::pin(advancer.listen()), Box::pin(advancer.advance()));
}

impl Advancer<'_> {
    /// Keeps a stream open to each store.
    async fn listen(&self) {
        let (mut streams, mut open) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            let stores = self.run.client.data_stores().await.unwrap_or_default();
            let subscribe = |store| async move { (store, Box::pin(self.subscribe(store)).await) };
            streams.extend(stores.into_iter().filter(|store| open.insert(*store)).map(subscribe));
            let receive = async {
                while let Some((store, ended)) = streams.next().await {
                    tracing::debug!(store, ?ended, "a stream of checkpoints has ended");
                    self.run.client.forget_addresses();
                    open.remove(&store);
                }
                std::future::pending::<()>().await
            };
            let _ = executor::timeout(TICK, receive).await;
        }
    }

    async fn subscribe(&self, store: u64) -> Attempt<()> {
        let request = SubscribeFlushEventRequest { client_id: format!("{ADVANCER}{}", self.run.task.revision) };
        let (client, limit) =
            (LogBackupClient::new(self.run.client.channel(store).await?), self.run.flush_interval() + SILENCE_MAX);
        let Ok(stream) = executor::timeout(limit, client.subscribe_flush_event(CallContext::default(), &request)).await
        else {
            return Ok(());
        };
        let mut stream = stream?;
        while let Some(report) = executor::timeout(limit, stream.next_encoded()).await.unwrap_or(Ok(None))? {
            self.reports.borrow_mut().push(report);
            self.reported.notify();
        }
        Ok(())
    }

    async fn advance(&self) {
        let (run, mut checkpoints, mut written) = (self.run, Checkpoints::default(), 0);
        let _clear = DropGuard::new((), |()| {
            run.set_failure(Activity::Checkpoint, None);
            run.set_delay(Activity::Checkpoint, None);
        });
        loop {
            let _ = executor::timeout(TICK, self.reported.notified()).await;
            let (reports, ranges) = (self.reports.take(), run.ranges());
            let merge = move || {
                for event in
                    reports.into_iter().flat_map(decode::<SubscribeFlushEventResponse>).flat_map(|report| report.events)
                {
                    // A slice would keep its whole message in memory.
                    checkpoints.raise(
                        &event.start_key.to_vec().into(),
                        &event.end_key.to_vec().into(),
                        event.checkpoint,
                    );
                }
                (ranges.iter().map(|(start, end)| checkpoints.min(start, end)).min().unwrap_or(0), checkpoints)
            };
            let lowest;
            (lowest, checkpoints) = executor::blocking(Class::Background, merge).await;
            let (task, mut failure, mut delay) = (run.current(), None, None);
            let checkpoint = lowest.max(task.checkpoint);
            if checkpoint > written.max(task.stored_checkpoint) {
                match Box::pin(self.publish(checkpoint)).await {
                    Ok(None) => written = checkpoint,
                    Ok(Some(store)) => {
                        delay = Some(format!("store {store} has not started the task; it is down, or not upgraded"))
                    }
                    Err(error) => failure = Some(error.to_string()),
                }
            } else if task.lag(executor::unix_time().millis()) > 2 * run.flush_interval() + SILENCE_MAX {
                delay = Box::pin(self.describe_lowest(&checkpoints, lowest)).await;
            }
            run.set_failure(Activity::Checkpoint, failure);
            run.set_delay(Activity::Checkpoint, delay);
            executor::sleep(PAUSE).await;
        }
    }

    /// Names the first region that holds the checkpoint at `lowest`.
    async fn describe_lowest(&self, checkpoints: &Checkpoints, lowest: u64) -> Option<String> {
        let key = self.run.ranges().iter().find_map(|(start, end)| checkpoints.first_at(start, end, lowest))?;
        let (region, leader) = self.run.client.pd.region(key).await.ok()??;
        let place =
            leader.map_or("has no leader".into(), |leader| format!("was last led by store {}", leader.store_id));
        Some(format!("region {}, which {place}, reports no later checkpoint", region.id))
    }

    /// Returns a store for which the log waits before it begins.
    ///
    /// The records are read after the checkpoint is raised. They then count every flush below it, and a later gap starts
    /// above it.
    async fn publish(&self, checkpoint: u64) -> Outcome<Option<u64>> {
        let (run, pd, task) = (self.run, &self.run.client.pd, &self.run.task);
        pd.raise_log_checkpoint(task, None, checkpoint).await?;
        let records: Index = pd.log_records(task).await?;
        if records.since == 0 {
            return self.begin_window(&records).await;
        } else if checkpoint < records.since {
            return Ok(None);
        }
        // Another advancer may have published a later checkpoint with fewer flushes, and a copy may lack the others.
        if pd.log_task().await?.is_none_or(|current| current.checkpoint > checkpoint) {
            return Ok(None);
        }
        let index = Index {
            checkpoint,
            cluster_id: pd.cluster_id(),
            is_api_v2: run.is_api_v2(),
            ranges: task.ranges.iter().cloned().map(|(start_key, end_key)| KeyRange { start_key, end_key }).collect(),
            keyspaces: if run.is_api_v2() { run.client.keyspaces().await? } else { Default::default() },
            backups: Vec::new(),
            ..records
        };
        let storage = run.checked_storage().await?;
        self.write_index(&storage, index).await?;
        if is_hour_since(self.locked_at.get(), checkpoint) {
            put_unless_retained(&storage, LOCK_FILE, LOCK_NOTICE.into()).await?;
            self.locked_at.set(checkpoint);
        }
        pd.raise_log_checkpoint(task, Some(run.store()), checkpoint).await?;
        Ok(None)
    }

    /// Where the store's index cannot be replaced, a reader takes the latest checkpoint file. A dated index stands in for
    /// one that is not whole, and keeps the search for it short.
    async fn write_index(&self, storage: &Storage, index: Index) -> Outcome<()> {
        let (index, is_in_checkpoint_file) = write_checkpoint_file(storage, index).await?;
        let path = format!("{INDEX_DIR}{}{INDEX_SUFFIX}", self.run.store());
        let is_replaced = put_unless_retained(storage, &path, seal(&path, &index)).await?;
        if !is_replaced && (!is_in_checkpoint_file || is_hour_since(self.dated_at.get(), index.checkpoint)) {
            let path = Index::dated_path(index.checkpoint);
            storage.put_if_absent(&path, seal(&path, &index)).await?;
            self.dated_at.set(index.checkpoint);
        }
        Ok(())
    }

    /// The log is complete only from the moment at which every store records its gaps. Returns one that may not.
    async fn begin_window(&self, records: &Index) -> Outcome<Option<u64>> {
        let client = &self.run.client;
        for store in client.data_stores().await?.into_iter().filter(|store| !records.stores.contains(store)) {
            if !self.is_away(store).await {
                return Ok(Some(store));
            }
        }
        let now = client.timestamp().await?;
        let begin = |record: &mut Index| record.since = if record.since == 0 { now } else { record.since };
        client.pd.update_log_record(&self.run.task, "since", begin).await?;
        Ok(None)
    }

    /// Returns whether a store does not respond, and must ask PD for the task before its next unlogged change.
    async fn is_away(&self, store: u64) -> bool {
        let ask = async || -> Attempt<()> {
            let client = LogBackupClient::new(self.run.client.channel(store).await?);
            client.get_last_flush_ts_of_region(CallContext::default(), &Default::default()).await?;
            Ok(())
        };
        executor::now().since(self.started) > GapSwitch::LEASE + LEASE_MARGIN
            && !matches!(executor::timeout(LEASE_MARGIN, Box::pin(ask())).await, Ok(Ok(())))
    }
}

fn is_hour_since(earlier: u64, ts: u64) -> bool {
    Duration::from_millis(TimeStamp(ts.saturating_sub(earlier)).millis()) >= Duration::from_hours(1)
}

/// Returns false if the storage, which has just taken a new file, refuses to replace this one.
async fn put_unless_retained(storage: &Storage, path: &str, contents: Bytes) -> Outcome<bool> {
    match storage.put(path, contents).await {
        Err(error) if error.kind() == ErrorKind::PermissionDenied && storage.exists(path).await? => Ok(false),
        put => Ok(put.map(|()| true)?),
    }
}

/// Keeps the file of an earlier attempt, and returns the index with that file's counts. A copy of the log that has listed
/// the file may lack the flushes that came later. Also returns whether the file is known to have the whole index.
async fn write_checkpoint_file(storage: &Storage, index: Index) -> Outcome<(Index, bool)> {
    let ((path, contents), is_whole) = (index.checkpoint_file(), index.fits_checkpoint_file());
    if storage.put_if_absent(&path, contents.clone()).await? {
        return Ok((index, is_whole));
    }
    if let Ok(Index { flushes, highest, .. }) = unseal(&path, &storage.get(&path, CHECKPOINT_FILE_BYTES_MAX).await?) {
        return Ok((Index { flushes, highest, ..index }, false));
    }
    storage.put(&path, contents).await?;
    Ok((index, is_whole))
}
