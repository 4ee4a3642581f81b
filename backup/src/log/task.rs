//! Starts, updates and stops the task in PD.

use std::time::Duration;

use backup_log::{Index, LOCK_FILE, LOCK_NOTICE};
use base::KeyRange;
use bytes::Bytes;
use client::Attempt;
use external_storage::public_url;
use futures_util::future::join_all;
use pd_client::LogTask;
use proto::backup::storage_backend::Backend;
use proto::backup::stream_backup_task_security_config::Encryption;
use proto::backup::{CompressionType, StreamBackupTaskInfo, StreamBackupTaskSecurityConfig};
use proto::kvrpcpb::ApiVersion;
use proto::logbackup::{FlushNowRequest, LogBackupClient};

use super::Log;
use crate::cluster::guard::{guarded, interruption, tidy};
use crate::cluster::{call_context, unique_id};
use crate::scope::Scope;
use crate::{Archive, Cluster, Error, Mode, Progress, Result, Selection};

const NAME: &str = "basalt";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a command waits while a store reports an error.
const FAILURE_WAIT: Duration = Duration::from_secs(5);

/// Starts a log backup of the selected raw and transactional keys. Once it returns, a new backup can be rolled forward.
///
/// # Errors
/// A task is running, the place is in use, or a store cannot run the task, which is then removed.
pub async fn start(
    cluster: &Cluster,
    archive: &Archive,
    selection: &Selection,
    flush_interval: Duration,
    progress: &dyn Progress,
) -> Result<()> {
    let wanted = LogTask { flush_interval: Some(flush_interval), ..plan(cluster, archive, selection, progress).await? };
    if let Some(other) = cluster.log_task().await? {
        return Err(already_running(&other));
    }
    Box::pin(archive.check_storage_class()).await?;
    // A request that the storage client has repeated finds its own file.
    let lock = Bytes::from(format!("{LOCK_NOTICE}{}\n", hex::encode(unique_id()?)));
    if archive.storage.exists("backup.lock").await?
        || Log::is_in(archive).await?
        || !(archive.storage.put_if_absent(LOCK_FILE, lock.clone()).await?
            || archive.read(LOCK_FILE).await? == Some(lock))
    {
        return Err(Error::Invalid(format!("{archive} already holds a backup or a log; choose an empty place")));
    }
    let run = async {
        cluster.retry("create the task", async || Ok(cluster.pd.create_log_task(&wanted).await?)).await?;
        let task = cluster.log_task().await?.ok_or_else(not_running)?;
        if task.info != wanted.info {
            return Err(already_running(&task));
        }
        hold_gc(cluster, &task, true).await?;
        await_checkpoint(cluster, &task, task.info.start_ts).await.map(drop)
    };
    let result = guarded(run, interruption()).await;
    if result.is_err() {
        if let Some(task) = cluster.log_task().await?.filter(|task| task.info == wanted.info) {
            remove(cluster, &task).await?;
        }
        tidy(archive.storage.delete(LOCK_FILE)).await;
    }
    result
}

/// Gives the running task the credentials and the other settings of `archive`, and waits until the nodes work with them.
///
/// # Errors
/// It is another place, or this command cannot read or write it. The task is then unchanged.
pub async fn update(cluster: &Cluster, archive: &Archive) -> Result<()> {
    let task = cluster.log_task().await?.filter(LogTask::is_native).ok_or_else(not_running)?;
    let place = public_url(&task.info.storage.clone().unwrap_or_default());
    let is_own = |log: Log<'_>| {
        log.index.cluster_id == cluster.pd.cluster_id() && log.index.checkpoint >= task.stored_checkpoint
    };
    let is_same_place = place == public_url(&archive.backend);
    if is_same_place && !Log::is_in(archive).await? {
        return Err(Error::Invalid(format!(
            "{place} has none of the log's files; if they are lost, run `basalt backup log stop --force`, start a new log \
             and make a full backup"
        )));
    } else if !is_same_place || !is_own(Log::open(archive).await?) {
        return Err(Error::Invalid(format!("the log is in {place}, and cannot move to another place or server")));
    }
    Box::pin(archive.check_storage_class()).await?;
    if archive.storage.put(LOCK_FILE, LOCK_NOTICE.into()).await.is_err() {
        // A bucket with retention takes only new files.
        tidy(archive.storage.delete(&archive.put_probe().await?)).await;
    }
    cluster.retry("update the task", async || Ok(cluster.pd.set_log_storage(&task, &archive.backend).await?)).await?;
    let explain = |error| Error::Invalid(format!("the task has the new settings, but {error}"));
    await_checkpoint(cluster, &task, cluster.timestamp().await?).await.map(drop).map_err(explain)
}

/// Tells the task that a full backup has all changes of `scope` up to `ts`, which ends the report of their gaps.
pub(crate) async fn record_backup(cluster: &Cluster, scope: &Scope, ts: u64) -> Result<()> {
    let Some(task) = cluster.log_task_of(&scope.range).await?.filter(LogTask::is_native) else { return Ok(()) };
    let kinds = match (scope.mode, scope.api) {
        (Mode::Txn, ApiVersion::V2) => vec![KeyRange::new(b"", b"r"), KeyRange::new(b"s", b"")],
        _ => vec![KeyRange::default()],
    };
    let add = |record: &mut Index| {
        let parts = kinds.iter().filter_map(|kind| kind.intersect(&scope.range)).map(|part| part.encode());
        parts.for_each(|part| record.add_backup(&part.start, &part.end, ts));
    };
    let attempt = async || match cluster.pd.log_task().await?.filter(|current| current.revision == task.revision) {
        Some(task) => Ok(cluster.pd.update_log_record(&task, "backups", add).await?),
        None => Ok(()),
    };
    cluster.retry("record the backup for the log", attempt).await
}

async fn plan(cluster: &Cluster, archive: &Archive, selection: &Selection, progress: &dyn Progress) -> Result<LogTask> {
    match cluster.api {
        ApiVersion::V1ttl => {
            return Err(Error::Invalid("raw keys have no history under API V1; a log of them needs API V2".into()));
        }
        ApiVersion::V1 => progress.note("note: under API V1, the log has only transactional keys, and no raw ones"),
        ApiVersion::V2 => {}
    }
    let temporary = match &archive.backend.backend {
        Some(Backend::S3(s3)) if !s3.session_token.is_empty() => Some("S3"),
        Some(Backend::AzureBlobStorage(azure)) if !azure.access_sig.is_empty() || azure.endpoint.contains('?') => {
            Some("Azure")
        }
        _ => None,
    };
    if let Some(provider) = temporary {
        progress.note(&format!("warning: the task keeps these temporary {provider} credentials, so renew them in time with `basalt backup log update`"));
    }
    let keyspace = cluster.keyspace(selection).await?;
    let raw = selection.range(Mode::Raw, cluster.api, keyspace)?.filter(|_| keyspace.is_some());
    let ranges = raw.into_iter().chain(selection.range(Mode::Txn, cluster.api, keyspace)?);
    let encryption = archive.is_encrypted().then(|| Encryption::PlaintextDataKey(archive.cipher_info.clone()));
    let info = StreamBackupTaskInfo {
        name: NAME.into(),
        storage: Some(archive.backend.clone()),
        start_ts: cluster.timestamp().await?,
        compression_type: CompressionType::Zstd.into(),
        security_config: Some(StreamBackupTaskSecurityConfig { encryption }),
        ..Default::default()
    };
    Ok(LogTask { info, ranges: ranges.map(|range| (range.start, range.end)).collect(), ..Default::default() })
}

/// Returns the cluster's task, and what the stores have recorded for its index.
pub async fn status(cluster: &Cluster) -> Result<Option<(LogTask, Index)>> {
    let Some(task) = cluster.log_task().await? else { return Ok(None) };
    let records = cluster.retry("read the log backup task", async || Ok(cluster.pd.log_records(&task).await?)).await?;
    Ok(Some((task, records)))
}

/// Stops the task, after a last checkpoint unless `is_forced`. Returns the latest moment that the log can restore.
pub async fn stop(cluster: &Cluster, is_forced: bool) -> Result<u64> {
    let task = cluster.log_task().await?.ok_or_else(not_running)?;
    if !task.is_native() {
        return Err(Error::Invalid(format!(
            "br has started the log backup {:?}; stop it with `br log stop`",
            task.info.name
        )));
    }
    let mut checkpoint = task.stored_checkpoint;
    if !is_forced {
        let explain = |error| Error::Invalid(format!("{error}; to stop without the latest changes, give --force"));
        checkpoint = await_checkpoint(cluster, &task, cluster.timestamp().await?).await.map_err(explain)?;
    }
    remove(cluster, &task).await.map(|()| checkpoint)
}

/// Has the stores flush until the log can restore `ts`, and returns its checkpoint.
pub(crate) async fn await_checkpoint(cluster: &Cluster, task: &LogTask, ts: u64) -> Result<u64> {
    let flush = async |store| -> Attempt<()> {
        LogBackupClient::new(cluster.channel(store).await?).flush_now(call_context(), &FlushNowRequest {}).await?;
        Ok(())
    };
    let (started, mut healthy_at) = (executor::now(), executor::now());
    loop {
        join_all(cluster.data_stores().await?.into_iter().map(|store| tidy(flush(store)))).await;
        executor::sleep(POLL_INTERVAL).await;
        let current =
            cluster.log_task().await?.filter(|current| current.revision == task.revision).ok_or_else(not_running)?;
        let (failures, now) = (current.failures(), executor::now());
        if current.stored_checkpoint >= ts {
            return Ok(current.stored_checkpoint);
        } else if failures.is_empty() {
            healthy_at = now;
        }
        let cause = if current.is_paused {
            "it is paused".into()
        } else if now.since(healthy_at) >= FAILURE_WAIT {
            failures.join("; ")
        } else if now.since(started) >= cluster.timeouts.retry {
            match current.delays() {
                delays if delays.is_empty() => explain_stall(cluster).await?,
                delays => delays.join("; "),
            }
        } else {
            continue;
        };
        return Err(Error::Invalid(format!("the log backup does not advance: {cause}")));
    }
}

async fn explain_stall(cluster: &Cluster) -> Result<String> {
    let started = status(cluster).await?.map(|(_, records)| records.stores).unwrap_or_default();
    Ok(match cluster.data_stores().await?.into_iter().find(|store| !started.contains(store)) {
        Some(store) => format!("store {store} has not started the task; it is down, or not upgraded"),
        None => "a transaction is still committing, or a region is unavailable".into(),
    })
}

async fn remove(cluster: &Cluster, task: &LogTask) -> Result<()> {
    cluster.retry("remove the task", async || Ok(cluster.pd.remove_log_task(task).await?)).await?;
    hold_gc(cluster, task, false).await
}

async fn hold_gc(cluster: &Cluster, task: &LogTask, holds: bool) -> Result<()> {
    cluster
        .retry("set the safe point", async || {
            Ok(cluster.pd.hold_gc_for_log(task, cluster.api == ApiVersion::V2, holds).await?)
        })
        .await
}

fn not_running() -> Error {
    Error::Invalid("no log backup is running".into())
}

fn already_running(task: &LogTask) -> Error {
    Error::Invalid(format!("the log backup {:?} is running, and a cluster can have only one", task.info.name))
}
