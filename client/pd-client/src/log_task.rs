//! The log backup task in PD's etcd, under the keys that `br` uses. See docs/reference/formats.md.
//!
//! Every change names the revision that created its task, so a late one cannot affect the next task. No call is retried.

use std::time::Duration;

use base::{KeyRange, TimeStamp};
use bytes::Bytes;
use prost::Message as _;
use proto::backup::{StorageBackend, StreamBackupError, StreamBackupTaskInfo};
use proto::mvccpb::KeyValue;
use proto::rpc::{Code, Status};

use crate::etcd::{change, delete_prefix, is_unchanged};
use crate::{GcHold, GcScopes, Notice, PdClient, PdClientError};

/// The prefix of what the nodes record for the index of a native task.
const RECORDS: &str = "/basalt/log-backup/";
/// The kind of key whose value replaces the task's storage. The task's own key must keep its revision.
const STORAGE: &str = "basalt-storage";
const REPORTS: [LogReport; 3] = [LogReport::Error, LogReport::Delay, LogReport::Gap];
/// How long GC stays held back after the last renewal, as while the task is paused.
const HOLD_TTL: Duration = Duration::from_secs(86_400);
/// TiKV's default flush interval.
const USUAL_INTERVAL: Duration = Duration::from_secs(180);

/// The field that Basalt adds to `StreamBackupTaskInfo`.
#[derive(prost::Message)]
struct Extension {
    #[prost(uint64, tag = "1000")]
    flush_interval_ms: u64,
}

/// What a store reports about a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogReport {
    /// Its work fails.
    Error,
    /// The checkpoint waits for something else.
    Delay,
    /// No backup has followed a gap. Store 0 stands for the advancer.
    Gap,
}

impl LogReport {
    fn kind(self) -> &'static str {
        match self {
            LogReport::Error => "last-error",
            LogReport::Delay => "basalt-delay",
            LogReport::Gap => "basalt-gap",
        }
    }
}

/// A log backup task. It has no `Debug`, because it holds secrets.
#[derive(Default)]
pub struct LogTask {
    /// Identifies the task.
    pub revision: i64,
    /// Its name, storage and keys.
    pub info: StreamBackupTaskInfo,
    /// Set for a *native* task: one of `basalt backup log`, whose checkpoint the nodes advance.
    pub flush_interval: Option<Duration>,
    /// Ranges of user keys.
    pub ranges: Vec<(Bytes, Bytes)>,
    /// Whether it is paused.
    pub is_paused: bool,
    /// The global checkpoint, up to which all commits are in the storage.
    pub checkpoint: u64,
    /// The highest global checkpoint that the storage records; 0 if none.
    pub stored_checkpoint: u64,
    /// The last report of each kind and store.
    pub reports: Vec<(LogReport, StreamBackupError)>,
}

fn timestamp(value: &[u8]) -> u64 {
    value.try_into().map_or(0, u64::from_be_bytes)
}

impl LogTask {
    /// The prefix of the etcd keys.
    pub const PREFIX: &str = "/tidb/br-stream/";

    /// Returns the task that the keys under [`PREFIX`](Self::PREFIX) describe, or the oldest of several.
    pub fn decode(pairs: &[KeyValue]) -> Option<LogTask> {
        let below = |prefix: Bytes| {
            pairs.iter().filter_map(move |pair| Some((pair.key.slice_ref(pair.key.strip_prefix(&prefix[..])?), pair)))
        };
        let (name, stored) = below(LogTask::default().key("info", "")).min_by_key(|(_, pair)| pair.mod_revision)?;
        // A malformed task has no storage, which the nodes report.
        let info = StreamBackupTaskInfo::decode(&stored.value[..]).unwrap_or_default();
        let task = LogTask {
            info: StreamBackupTaskInfo { name: String::from_utf8_lossy(&name).into(), ..info },
            ..Default::default()
        };
        let highest = |prefix| below(prefix).map(|(_, pair)| timestamp(&pair.value)).max().unwrap_or(0);
        let interval_ms = Extension::decode(&stored.value[..]).unwrap_or_default().flush_interval_ms;
        let updates = below(task.key(STORAGE, "/")).filter(|(_, pair)| pair.mod_revision > stored.mod_revision);
        let storage = updates.flat_map(|(_, pair)| StorageBackend::decode(&pair.value[..])).next();
        let reports = REPORTS.into_iter().flat_map(|kind| {
            let pairs = below(task.key(kind.kind(), "/")).filter(|(_, pair)| pair.mod_revision > stored.mod_revision);
            pairs.flat_map(move |(_, pair)| StreamBackupError::decode(&pair.value[..]).map(|report| (kind, report)))
        });
        Some(LogTask {
            revision: stored.mod_revision,
            flush_interval: (interval_ms > 0).then(|| Duration::from_millis(interval_ms)),
            ranges: below(task.key("ranges", "/")).map(|(start, pair)| (start, pair.value.clone())).collect(),
            is_paused: below(task.key("pause", "")).any(|(rest, _)| rest.is_empty()),
            checkpoint: highest(task.key("checkpoint", "/central_global")).max(task.info.start_ts),
            stored_checkpoint: highest(task.key("storage-checkpoint", "/")),
            reports: reports.collect(),
            info: StreamBackupTaskInfo { storage: storage.or(task.info.storage), ..task.info },
        })
    }

    /// Returns whether `basalt backup log` has started the task.
    pub fn is_native(&self) -> bool {
        self.flush_interval.is_some()
    }

    /// Returns the age of the latest moment that can be restored.
    pub fn lag(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(TimeStamp(self.stored_checkpoint.max(self.info.start_ts)).millis()))
    }

    /// Returns the lag from which the task needs attention.
    pub fn lag_max(&self) -> Duration {
        3 * self.flush_interval.unwrap_or(USUAL_INTERVAL) + Duration::from_secs(60)
    }

    /// Describes the errors that the checkpoint has not passed. A store that is gone cannot remove its own.
    pub fn failures(&self) -> Vec<String> {
        self.current(LogReport::Error)
            .map(|error| format!("store {}: {}", error.store_id, error.error_message))
            .collect()
    }

    /// Describes what the checkpoint waits for.
    pub fn delays(&self) -> Vec<String> {
        self.current(LogReport::Delay).map(|delay| delay.error_message.clone()).collect()
    }

    /// Describes a gap that no backup has followed.
    pub fn uncovered_gap(&self) -> Option<&str> {
        self.reports.iter().find(|(kind, _)| *kind == LogReport::Gap).map(|(_, gap)| &gap.error_message[..])
    }

    fn current(&self, wanted: LogReport) -> impl Iterator<Item = &StreamBackupError> {
        let reports = self.reports.iter().filter(move |(kind, _)| *kind == wanted).map(|(_, report)| report);
        reports.filter(|report| report.happen_at >= TimeStamp(self.stored_checkpoint).millis())
    }

    /// Returns what is wrong with the task.
    pub fn notices(&self, now_ms: u64) -> Vec<Notice> {
        let (name, lag) = (format!("log backup {:?}", self.info.name), self.lag(now_ms));
        let describe = |failure| Notice::problem("log-backup-fails", format!("{name} fails on {failure}"));
        let mut notices: Vec<Notice> = self.failures().into_iter().map(describe).collect();
        notices.extend(self.uncovered_gap().map(|gap| Notice::problem("log-backup-gap", format!("{name} has {gap}"))));
        notices.extend(
            self.delays().iter().map(|cause| Notice::warning("log-backup-waits", format!("{name} waits: {cause}"))),
        );
        if self.is_paused {
            notices.push(Notice::warning(
                "log-backup-paused",
                format!("{name} is paused, and {} s behind", lag.as_secs()),
            ));
        } else if lag > self.lag_max() {
            notices.push(Notice::problem(
                "log-backup-lags",
                format!("{name} is {} s behind, and holds GC back", lag.as_secs()),
            ));
        }
        notices
    }

    fn key(&self, kind: &str, suffix: &str) -> Bytes {
        self.path(kind, suffix).into()
    }

    fn path(&self, kind: &str, suffix: &str) -> String {
        format!("{}{kind}/{}{suffix}", LogTask::PREFIX, self.info.name)
    }
}

impl PdClient {
    /// Returns the cluster's task.
    pub async fn log_task(&self) -> Result<Option<LogTask>, PdClientError> {
        match self.etcd_list(LogTask::PREFIX).await {
            Err(PdClientError::Call(status)) if status.code == Code::Unimplemented => Ok(None),
            pairs => Ok(LogTask::decode(&pairs?)),
        }
    }

    /// Creates a native task, unless one of its name exists.
    pub async fn create_log_task(&self, task: &LogTask) -> Result<(), PdClientError> {
        let extension = Extension { flush_interval_ms: task.flush_interval.unwrap_or_default().as_millis() as u64 };
        let (key, info) = (task.key("info", ""), [task.info.encode_to_vec(), extension.encode_to_vec()].concat());
        let range = |(start, end): &(Bytes, Bytes)| {
            change(&[&task.key("ranges", "/")[..], start].concat().into(), Some(end.clone()))
        };
        let changes = task.ranges.iter().map(range).chain([change(&key, Some(info.into())), delete_prefix(RECORDS)]);
        self.etcd_txn(vec![is_unchanged(&key, 0)], changes.collect()).await.map(drop)
    }

    /// Removes a task if it still exists.
    pub async fn remove_log_task(&self, task: &LogTask) -> Result<(), PdClientError> {
        let keys = ["info", "pause"].map(|kind| change(&task.key(kind, ""), None));
        let prefixes = ["ranges", "checkpoint", "storage-checkpoint", STORAGE]
            .into_iter()
            .chain(REPORTS.map(LogReport::kind))
            .map(|kind| delete_prefix(&task.path(kind, "/")));
        let changes = keys.into_iter().chain(prefixes).chain([delete_prefix(RECORDS)]);
        self.etcd_txn(vec![is_unchanged(&task.key("info", ""), task.revision)], changes.collect()).await.map(drop)
    }

    /// Raises the global checkpoint, or with `store` the one which that store has written to the storage.
    pub async fn raise_log_checkpoint(&self, task: &LogTask, store: Option<u64>, ts: u64) -> Result<(), PdClientError> {
        let key = match store {
            Some(store) => task.key("storage-checkpoint", &format!("/{store}")),
            None => task.key("checkpoint", "/central_global"),
        };
        self.update_log_key(task, key, |value| timestamp(value).max(ts).to_be_bytes().into()).await
    }

    /// Gives a task new settings for its storage, such as credentials.
    pub async fn set_log_storage(&self, task: &LogTask, storage: &StorageBackend) -> Result<(), PdClientError> {
        self.update_log_key(task, task.key(STORAGE, "/"), |_| storage.encode_to_vec()).await
    }

    /// Sets or removes a report of a store.
    pub async fn set_log_report(
        &self,
        task: &LogTask,
        report: LogReport,
        store_id: u64,
        message: Option<String>,
    ) -> Result<(), PdClientError> {
        let (happen_at, error_code) = (executor::unix_time().millis(), "KV:LogBackup:Other".into());
        let error = message.map(|error_message| StreamBackupError { happen_at, error_code, error_message, store_id });
        let change = change(&task.key(report.kind(), &format!("/{store_id}")), error.as_ref().map(proto::rpc::encode));
        self.etcd_txn(vec![is_unchanged(&task.key("info", ""), task.revision)], vec![change]).await.map(drop)
    }

    /// Returns the records of a native task, merged into one message.
    pub async fn log_records<M: prost::Message + Default>(&self, task: &LogTask) -> Result<M, PdClientError> {
        let records = self.etcd_list(&format!("{RECORDS}{}/", task.revision)).await?;
        Ok(proto::rpc::decode(records.into_iter().flat_map(|pair| pair.value).collect())?)
    }

    /// Changes one record of a native task.
    pub async fn update_log_record<M: prost::Message + Default>(
        &self,
        task: &LogTask,
        name: &str,
        update: impl FnOnce(&mut M),
    ) -> Result<(), PdClientError> {
        let update = |value: &[u8]| {
            let mut record = M::decode(value).unwrap_or_default();
            update(&mut record);
            record.encode_to_vec()
        };
        self.update_log_key(task, format!("{RECORDS}{}/{name}", task.revision).into(), update).await
    }

    /// Holds GC back at the task's checkpoint, or releases it, also in the keyspaces that have their own safe point.
    pub async fn hold_gc_for_log(&self, task: &LogTask, has_keyspaces: bool, holds: bool) -> Result<(), PdClientError> {
        let ranges: Vec<KeyRange> = task.ranges.iter().cloned().map(KeyRange::from).collect();
        // A task always holds the cluster's scope too, where `br` and operators look for it.
        let ranges = [ranges, vec![KeyRange::of_key("")]].concat();
        let service = format!("backup-stream-{}-{}", task.info.name, task.revision);
        let hold = GcHold::new(service, GcScopes::of(self, &ranges, has_keyspaces).await?);
        if !holds {
            return hold.release(self).await;
        }
        let held = Box::pin(hold.renew(self, task.checkpoint, HOLD_TTL)).await?;
        held.map_err(|_| Status::unknown("the GC safe point has passed the log's checkpoint").into())
    }

    async fn update_log_key(
        &self,
        task: &LogTask,
        key: Bytes,
        update: impl FnOnce(&[u8]) -> Vec<u8>,
    ) -> Result<(), PdClientError> {
        let current = self.etcd_get(&key).await?.unwrap_or_default();
        let conditions =
            vec![is_unchanged(&task.key("info", ""), task.revision), is_unchanged(&key, current.mod_revision)];
        let is_updated = self.etcd_txn(conditions, vec![change(&key, Some(update(&current.value).into()))]).await?;
        if is_updated { Ok(()) } else { Err(Status::unavailable("the log backup task has changed").into()) }
    }
}
