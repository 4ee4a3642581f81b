//! What the activities of a running task share, and the report of their failures.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use backup_log::LOCK_FILE;
use base::Instant;
use bytes::Bytes;
use client::{Backoff, Client, KeyRange, Timeouts};
use external_storage::Storage;
use pd_client::{LogTask, PdClient};
use proto::kvrpcpb::ApiVersion;
use shard::{ApiMode, CoordinatorError, CoreHost};

use crate::Node;
use crate::coordinator::Coordinator;

pub(super) const TICK: Duration = Duration::from_secs(1);
const TIMEOUTS: Timeouts = Timeouts { call: Duration::from_secs(5), retry: Duration::from_secs(5) };
/// A failure is reported once it has lasted this long, and again at this interval.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);

pub(super) type Outcome<T> = Result<T, CoordinatorError>;

/// What can fail, in the order of importance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Flush,
    Scan,
    Checkpoint,
    Hold,
}

/// A task from its start or resumption on this node.
pub(super) struct Run<'a> {
    pub(super) node: &'a Node,
    pub(super) coordinator: &'a Coordinator,
    pub(super) host: &'a CoreHost,
    pub(super) client: Client,
    /// As it was at the start.
    pub(super) task: Rc<LogTask>,
    /// Since when each activity has failed, and the last cause.
    failures: RefCell<BTreeMap<Activity, (Instant, String)>>,
}

impl<'a> Run<'a> {
    pub(super) fn new(
        node: &'a Node,
        coordinator: &'a Coordinator,
        host: &'a CoreHost,
        pd: PdClient,
        task: Rc<LogTask>,
    ) -> Run<'a> {
        let api = if node.config.api == ApiMode::V2 { ApiVersion::V2 } else { ApiVersion::V1 };
        let client = Client::new(pd, node.config.channel_config(), api, TIMEOUTS);
        Run { node, coordinator, host, client, task, failures: RefCell::default() }
    }

    pub(super) fn store(&self) -> u64 {
        self.host.node.store.0
    }

    pub(super) fn is_api_v2(&self) -> bool {
        self.node.config.api == ApiMode::V2
    }

    /// Returns the task with its latest checkpoints.
    pub(super) fn current(&self) -> Rc<LogTask> {
        self.coordinator
            .log_task
            .task()
            .filter(|task| task.revision == self.task.revision)
            .unwrap_or_else(|| self.task.clone())
    }

    pub(super) fn flush_interval(&self) -> Duration {
        // As in TiKV, a flush of br's task is due before its maximum interval.
        self.task.flush_interval.unwrap_or(self.node.config.shard.log_backup.flush_interval * 4 / 5)
    }

    /// Returns the task's encoded ranges.
    pub(super) fn ranges(&self) -> Vec<(Bytes, Bytes)> {
        self.task
            .ranges
            .iter()
            .map(|(start, end)| KeyRange::new(start, end).encode())
            .map(|range| (range.start, range.end))
            .collect()
    }

    pub(super) async fn open_storage(&self) -> Outcome<Storage> {
        Ok(Storage::open(&self.task.info.storage.clone().unwrap_or_default()).await?)
    }

    /// Fails for a directory that is not mounted, where files would be lost.
    pub(super) async fn check_storage(&self, storage: &Storage) -> Outcome<()> {
        if self.task.is_native() && !storage.exists(LOCK_FILE).await? {
            return Err(format!("{storage} has no {LOCK_FILE} on this node; all nodes must share the storage").into());
        }
        Ok(())
    }

    /// Repeats `attempt` until it succeeds. The task never gives up, so it outlasts any outage.
    pub(super) async fn retry<T>(&self, activity: Activity, attempt: impl AsyncFn() -> Outcome<T>) -> T {
        let (mut backoff, _clear) = (Backoff::default(), scopeguard::guard((), |()| self.set_failure(activity, None)));
        loop {
            match Box::pin(attempt()).await {
                Ok(value) => return value,
                Err(error) => self.set_failure(activity, Some(error.to_string())),
            }
            backoff.wait().await;
        }
    }

    pub(super) fn set_failure(&self, activity: Activity, cause: Option<String>) {
        let mut failures = self.failures.borrow_mut();
        let since = failures.remove(&activity).map_or_else(executor::now, |(since, _)| since);
        failures.extend(cause.map(|cause| (activity, (since, cause))));
    }

    /// Keeps this store's last error in PD up to date.
    pub(super) async fn report_failures(&self) {
        loop {
            let is_lasting = |(since, _): &&(Instant, String)| executor::now().since(*since) >= REPORT_INTERVAL;
            let failure = self.failures.borrow().values().find(is_lasting).map(|(_, cause)| cause.clone());
            if self.coordinator.log_task.metrics.failing.replace(failure.is_some().into()) == 0
                && let Some(error) = &failure
            {
                tracing::warn!(?error, "the log backup fails; retrying");
            }
            let pause = if failure.is_some() { REPORT_INTERVAL } else { TICK };
            if failure.is_some() || self.current().errors.iter().any(|error| error.store_id == self.store()) {
                // The next round repeats it.
                drop(self.client.pd.set_log_error(&self.task, self.store(), failure).await);
            }
            executor::sleep(pause).await;
        }
    }
}
