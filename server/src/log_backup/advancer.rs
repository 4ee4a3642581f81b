//! Advances the global checkpoint of a native task to the lowest one that the stores report, and writes the index.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use backup_log::{Checkpoints, INDEX_DIR, INDEX_SUFFIX, Index, seal};
use bytes::Bytes;
use client::Attempt;
use executor::{Class, Notify};
use external_storage::Storage;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use proto::kvrpcpb::KeyRange;
use proto::logbackup::{LogBackupClient, SubscribeFlushEventRequest, SubscribeFlushEventResponse};
use proto::rpc::{CallContext, decode};

use super::run::{Activity, Outcome, Run, TICK};
use super::service::ADVANCER;

/// The least time between two checkpoints.
const PAUSE: Duration = Duration::from_millis(250);
/// A stream that is silent for this long beyond the flush interval is opened again.
const SILENCE_MAX: Duration = Duration::from_secs(10);

struct Advancer<'a> {
    run: &'a Run<'a>,
    /// The encoded responses that are not merged yet.
    reports: RefCell<Vec<Bytes>>,
    reported: Notify,
}

pub(super) async fn run(run: &Run<'_>) {
    let advancer = Advancer { run, reports: RefCell::default(), reported: Notify::new() };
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
        let (run, mut checkpoints, mut storage, mut written) = (self.run, Checkpoints::default(), None, 0);
        let _clear = scopeguard::guard((), |()| run.set_failure(Activity::Checkpoint, None));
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
            let (task, mut failure) = (run.current(), None);
            let checkpoint = lowest.max(task.checkpoint);
            if checkpoint > written.max(task.stored_checkpoint) {
                match Box::pin(self.publish(&mut storage, checkpoint)).await {
                    Ok(()) => written = checkpoint,
                    Err(error) => failure = Some(error.to_string()),
                }
            }
            run.set_failure(Activity::Checkpoint, failure);
            executor::sleep(PAUSE).await;
        }
    }

    /// The records are read last. They then count every flush below the checkpoint, and a later gap starts above it.
    async fn publish(&self, storage: &mut Option<Storage>, checkpoint: u64) -> Outcome<()> {
        let (run, pd, task) = (self.run, &self.run.client.pd, &self.run.task);
        pd.raise_log_checkpoint(task, None, checkpoint).await?;
        let records: Index = pd.log_records(task).await?;
        if records.since == 0 {
            return self.begin_window(&records).await;
        } else if checkpoint < records.since {
            return Ok(());
        }
        let index = Index {
            checkpoint,
            cluster_id: pd.cluster_id(),
            is_api_v2: run.is_api_v2(),
            ranges: task.ranges.iter().cloned().map(|(start_key, end_key)| KeyRange { start_key, end_key }).collect(),
            keyspaces: if run.is_api_v2() { run.client.keyspaces().await? } else { Default::default() },
            ..records
        };
        let storage = match storage {
            Some(storage) => storage,
            unopened => unopened.insert(run.open_storage().await?),
        };
        run.check_storage(storage).await?;
        let path = format!("{INDEX_DIR}{}{INDEX_SUFFIX}", run.store());
        storage.put(&path, seal(&path, &index)).await?;
        Ok(pd.raise_log_checkpoint(task, Some(run.store()), checkpoint).await?)
    }

    /// The log is complete only from the moment at which every store records its gaps.
    async fn begin_window(&self, records: &Index) -> Outcome<()> {
        let client = &self.run.client;
        if let Some(store) = client.data_stores().await?.into_iter().find(|store| !records.stores.contains(store)) {
            return Err(format!("store {store} has not started the task; it must be up, and upgraded").into());
        }
        let now = client.timestamp().await?;
        let begin = |record: &mut Index| record.since = if record.since == 0 { now } else { record.since };
        Ok(client.pd.update_log_record(&self.run.task, "since", begin).await?)
    }
}
