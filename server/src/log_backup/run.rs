//! What the activities of a running task share, and the report of their failures.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::rc::Rc;
use std::time::Duration;

use backup_log::LOCK_FILE;
use base::Instant;
use base::KeyRange;
use bytes::Bytes;
use client::{Backoff, Client, Timeouts};
use external_storage::Storage;
use pd_client::{LogReport, LogTask, PdClient};
use proto::backup::StorageBackend;
use proto::kvrpcpb::ApiVersion;
use shard::{ApiMode, CoordinatorError, CoreHost};

use crate::Node;
use crate::coordinator::Coordinator;

pub(super) const TICK: Duration = Duration::from_secs(1);
const TIMEOUTS: Timeouts = Timeouts { call: Duration::from_secs(5), retry: Duration::from_secs(5) };
/// A failure is reported once it has lasted this long, and again at this interval.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);

pub(super) type Outcome<T> = Result<T, CoordinatorError>;

/// What can fail or wait, in the order of importance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Flush,
    Scan,
    Checkpoint,
    Hold,
    Archive,
    Coverage,
    Audit,
}

/// A task from its start or resumption on this node.
pub(super) struct Run<'a> {
    pub(super) node: &'a Node,
    pub(super) coordinator: &'a Coordinator,
    pub(super) host: &'a CoreHost,
    pub(super) client: Client,
    /// As it was at the start.
    pub(super) task: Rc<LogTask>,
    /// Since when each activity has failed or waited, and the last cause.
    troubles: RefCell<BTreeMap<(LogReport, Activity), (Instant, String)>>,
    storage: RefCell<Option<(StorageBackend, Storage)>>,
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
        Run { node, coordinator, host, client, task, troubles: RefCell::default(), storage: RefCell::default() }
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
        let longest = self.node.settings().service.log_backup.flush_interval;
        self.task.flush_interval.unwrap_or(longest * 4 / 5)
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

    /// Returns the storage. After a failure or an update of the task, it has the latest credentials.
    pub(super) async fn storage(&self) -> Outcome<Storage> {
        let backend = self.current().info.storage.clone().unwrap_or_default();
        if let Some((_, storage)) = self.storage.borrow().as_ref().filter(|(opened, _)| *opened == backend) {
            return Ok(storage.clone());
        }
        let storage = Storage::open(&backend).await?;
        self.storage.replace(Some((backend, storage.clone())));
        Ok(storage)
    }

    /// Also fails for a directory that is not mounted, where files would be lost.
    pub(super) async fn checked_storage(&self) -> Outcome<Storage> {
        let storage = self.storage().await?;
        if self.task.is_native() && !storage.exists(LOCK_FILE).await? {
            let remedy =
                "all nodes must share the storage; if the file was deleted, `basalt backup log update` writes it again";
            return Err(format!("{storage} has no {LOCK_FILE} on this node; {remedy}").into());
        }
        Ok(storage)
    }

    /// Repeats `attempt` until it succeeds. The task never gives up, so it outlasts any outage.
    pub(super) async fn retry<T>(&self, activity: Activity, attempt: impl AsyncFn() -> Outcome<T>) -> T {
        let (mut backoff, _clear) = (Backoff::default(), DropGuard::new((), |()| self.set_failure(activity, None)));
        loop {
            match Box::pin(attempt()).await {
                Ok(value) => return value,
                Err(error) => self.set_failure(activity, Some(error.to_string())),
            }
            backoff.wait().await;
        }
    }

    pub(super) fn set_failure(&self, activity: Activity, cause: Option<String>) {
        if cause.is_some() && !matches!(activity, Activity::Scan | Activity::Audit) {
            self.storage.take();
        }
        self.set_trouble((LogReport::Error, activity), cause);
    }

    pub(super) fn set_delay(&self, activity: Activity, cause: Option<String>) {
        self.set_trouble((LogReport::Delay, activity), cause);
    }

    fn set_trouble(&self, kind: (LogReport, Activity), cause: Option<String>) {
        let mut troubles = self.troubles.borrow_mut();
        let since = troubles.remove(&kind).map_or_else(executor::now, |(since, _)| since);
        troubles.extend(cause.map(|cause| (kind, (since, cause))));
    }

    fn lasting(&self, wanted: LogReport) -> Option<String> {
        let troubles = self.troubles.borrow();
        let mut lasting = troubles.iter().filter(|(_, (since, _))| executor::now().since(*since) >= REPORT_INTERVAL);
        lasting.find(|((report, _), _)| *report == wanted).map(|(_, (_, cause))| cause.clone())
    }

    /// Keeps this store's reports in PD up to date.
    pub(super) async fn report(&self) {
        loop {
            let (failure, delay) = (self.lasting(LogReport::Error), self.lasting(LogReport::Delay));
            if self.coordinator.log_task.metrics.failing.replace(failure.is_some().into()) == 0
                && let Some(error) = &failure
            {
                tracing::warn!(?error, "the log backup fails; retrying");
            }
            let pause = if failure.is_some() || delay.is_some() { REPORT_INTERVAL } else { TICK };
            for (kind, cause) in [(LogReport::Error, failure), (LogReport::Delay, delay)] {
                let is_posted = self
                    .current()
                    .reports
                    .iter()
                    .any(|(other, report)| (*other, report.store_id) == (kind, self.store()));
                if cause.is_some() || is_posted {
                    // The next round repeats it.
                    drop(self.client.pd.set_log_report(&self.task, kind, self.store(), cause).await);
                }
            }
            executor::sleep(pause).await;
        }
    }
}
