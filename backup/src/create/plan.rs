//! Decides the kind of data, the range and the timestamps of a backup.

use proto::backup::BackupMeta;
use proto::kvrpcpb::ApiVersion;
use serde_json::Value;

use super::{Run, place};
use crate::cluster::Depth;
use crate::scope::Scope;
use crate::{Error, Mode, Result, manifest};

impl Run<'_> {
    /// Returns the metadata of a new backup, without files.
    pub(super) async fn plan(&self) -> Result<BackupMeta> {
        let mode = self.choose_mode().await?;
        let outside =
            || Error::Invalid("under API V2, raw keys start with `r`; give --keyspace or another range".into());
        let scope = self.scope(mode).await?.ok_or_else(outside)?;
        let get_version = async || self.cluster.http("GET", "config/cluster-version", &Value::Null).await;
        let cluster_version = self.cluster.retry("get the cluster's version", get_version).await?.to_string();
        let (start_version, end_version) = if mode == Mode::Txn { self.timestamps().await? } else { (0, 0) };
        let described = manifest::describe(&scope, self.cluster.pd.cluster_id());
        Ok(BackupMeta { cluster_version, start_version, end_version, ..described })
    }

    /// Checks that the options ask for the backup that `saved` has begun.
    pub(super) async fn check_resumable(&self, saved: &BackupMeta) -> Result<()> {
        let scope = manifest::scope_of(saved)?;
        let is_same = self.scope(self.named_mode()?.unwrap_or(scope.mode)).await?.as_ref() == Some(&scope)
            && self.options.since_ts.unwrap_or(0) == saved.start_version
            && self.options.backup_ts.is_none_or(|ts| ts == saved.end_version);
        let (mode, range, since_ts, backup_ts) = (scope.mode, scope.range, saved.start_version, saved.end_version);
        let origin = format!("with other options ({mode} keys in {range}, since-ts {since_ts}, backup-ts {backup_ts})");
        if is_same { Ok(()) } else { Err(place::unfinished(self.archive, &origin)) }
    }

    /// Returns the moment from which a log backup can roll a new raw backup forward, or 0. Raw reads have no timestamp.
    pub(super) async fn log_checkpoint(&self, scope: &Scope) -> Result<u64> {
        if (scope.mode, scope.api) != (Mode::Raw, ApiVersion::V2) {
            return Ok(0);
        }
        let Some(task) = self.cluster.log_task_of(&scope.range).await?.filter(|task| task.is_native()) else {
            return Ok(0);
        };
        // An older checkpoint does too, unless the log has a gap after it.
        let fresh = crate::log::await_checkpoint(self.cluster, &task, self.cluster.timestamp().await?).await;
        Ok(fresh
            .inspect_err(|error| self.progress.note(&format!("warning: {error}")))
            .unwrap_or(task.stored_checkpoint))
    }

    /// Returns the mode that the options name or imply.
    fn named_mode(&self) -> Result<Option<Mode>> {
        let invalid = |why: &str| Err(Error::Invalid(why.into()));
        match self.options.mode.or(self.has_timestamps().then_some(Mode::Txn)) {
            Some(Mode::Raw) if self.has_timestamps() => invalid("--backup-ts and --since-ts need transactional data"),
            Some(Mode::Txn) if self.cluster.api == ApiVersion::V1ttl => {
                invalid("a cluster with API V1 and TTL has no transactional data")
            }
            mode => Ok(mode),
        }
    }

    fn has_timestamps(&self) -> bool {
        self.options.backup_ts.is_some() || self.options.since_ts.is_some()
    }

    /// Compares the options with what the range holds, so that no data is left out unnoticed.
    async fn choose_mode(&self) -> Result<Mode> {
        let Some(mode) = self.named_mode()? else {
            return match (
                self.holds(Mode::Txn, Depth::Exhaustive).await?,
                self.holds(Mode::Raw, Depth::Exhaustive).await?,
            ) {
                (true, true) => Err(Error::BothModes),
                (true, false) => Ok(Mode::Txn),
                (false, true) => Ok(Mode::Raw),
                (false, false) => Err(Error::NoData),
            };
        };
        // The present contents say nothing about the past.
        if self.has_timestamps() {
            return Ok(mode);
        }
        if !self.holds(mode, Depth::Exhaustive).await? {
            return if self.holds(mode.other(), Depth::Exhaustive).await? {
                Err(Error::WrongMode(mode))
            } else {
                Ok(mode)
            };
        }
        // The search visits every region, and can lead only to a warning.
        let (other, limit) = (mode.other(), std::time::Duration::from_secs(60));
        let Ok(holds_other) = executor::timeout(limit, Box::pin(self.holds(other, Depth::Sample))).await else {
            self.progress.note(&format!("warning: stopped looking for {other} data, which this backup leaves out"));
            return Ok(mode);
        };
        if holds_other? {
            self.progress.note(&format!("warning: the range also holds {other} data, which this backup leaves out"));
        }
        Ok(mode)
    }

    async fn holds(&self, mode: Mode, depth: Depth) -> Result<bool> {
        let Some(scope) = self.scope(mode).await? else { return Ok(false) };
        self.cluster.has_keys(&scope, depth).await
    }

    async fn scope(&self, mode: Mode) -> Result<Option<Scope>> {
        let (api, selection) = (self.cluster.api, &self.options.selection);
        let range = selection.range(mode, api, self.cluster.keyspace(selection).await?)?;
        Ok(range.map(|range| Scope { mode, api, range }))
    }

    /// Returns the start and the end version of a transactional backup.
    async fn timestamps(&self) -> Result<(u64, u64)> {
        let now = self.cluster.timestamp().await?;
        let (since_ts, backup_ts) = (self.options.since_ts.unwrap_or(0), self.options.backup_ts.unwrap_or(now));
        if backup_ts > now {
            return Err(Error::Invalid(format!("--backup-ts is in the future; the current timestamp is {now}")));
        }
        if since_ts >= backup_ts {
            return Err(Error::Invalid(format!("--since-ts must be below the backup's timestamp, {backup_ts}")));
        }
        Ok((since_ts, backup_ts))
    }
}
