//! Makes a backup.
//!
//! `plan` decides what to copy, `place` reserves the storage, `checkpoint` keeps the finished pieces, and `collect`
//! obtains the others from the stores. `further` copies the raw keys outside the default CF. `backupmeta` is created
//! last, and only if it does not exist.

mod checkpoint;
mod collect;
mod further;
mod place;
mod plan;

use std::time::Duration;

use futures_util::future::try_join3;
use proto::backup::{BackupMeta, CompressionType};
use proto::kvrpcpb::ApiVersion;

use checkpoint::Checkpoint;
use futures_util::future::LocalBoxFuture;

use crate::cluster::claim::Claim;
use crate::cluster::gc::{GcRequest, KeptHold};
use crate::cluster::guard::{guarded, interruption, tidy};
use crate::manifest::{self, Keyspaces, MANIFEST, Period, codec};
use crate::scope::Scope;
use crate::{Archive, Cluster, Error, Mode, Progress, Result, Selection, Summary, Unit};

/// What to back up, and how.
#[derive(Clone, Debug)]
pub struct BackupOptions {
    /// The keys.
    pub selection: Selection,
    /// The kind of data; `None` for the one that the range holds.
    pub mode: Option<Mode>,
    /// The timestamp of the snapshot; `None` for now.
    pub backup_ts: Option<u64>,
    /// Copies only the changes after this timestamp.
    pub since_ts: Option<u64>,
    /// The compression of the files.
    pub compression: CompressionType,
    /// The rate limit of each store; 0 for none.
    pub bytes_per_second: u64,
    /// How long GC stays held back after an interruption.
    pub gc_ttl: Duration,
}

/// One run of the command.
#[derive(Clone, Copy)]
struct Run<'a> {
    cluster: &'a Cluster,
    archive: &'a Archive,
    options: &'a BackupOptions,
    progress: &'a dyn Progress,
}

/// Makes a backup in `archive`, or continues the unfinished one there. SIGINT and SIGTERM interrupt it.
///
/// # Errors
/// See [`Error`]. After any error the place has no `backupmeta` of this run, unless writing that file was the failure.
pub fn back_up<'a>(
    cluster: &'a Cluster,
    archive: &'a Archive,
    options: &'a BackupOptions,
    progress: &'a dyn Progress,
) -> LocalBoxFuture<'a, Result<Summary>> {
    Box::pin(claim_and_run(cluster, archive, options, progress))
}

async fn claim_and_run(
    cluster: &Cluster,
    archive: &Archive,
    options: &BackupOptions,
    progress: &dyn Progress,
) -> Result<Summary> {
    let run = Run { cluster, archive, options, progress };
    // Planning comes first in an unused place, so that a refused command leaves nothing there.
    let plan = if place::is_reserved(archive).await? { None } else { Some(run.plan().await?) };
    Box::pin(archive.check_storage_class()).await?;
    let id = place::reserve(archive, cluster.pd.cluster_id()).await?;
    let claim = Claim::acquire(cluster, "backup", &id).await?;
    let result = guarded(run.resume_or_start(&id, plan), claim.keep()).await;
    claim.release().await;
    result
}

impl Run<'_> {
    async fn resume_or_start(&self, id: &str, plan: Option<BackupMeta>) -> Result<Summary> {
        // The previous owner of the claim may have finished meanwhile.
        place::refuse_finished(self.archive).await?;
        let (meta, period) = match (Checkpoint::load(self.archive).await?, plan) {
            (Some((saved, period)), _) => {
                self.check_resumable(&saved).await?;
                self.progress.note("resuming the unfinished backup");
                (saved, Some(period))
            }
            (None, Some(plan)) => (plan, None),
            (None, None) => (self.plan().await?, None),
        };
        let scope = manifest::scope_of(&meta)?;
        let period = match period {
            Some(period) => period,
            None => Period { log_checkpoint: Box::pin(self.log_checkpoint(&scope)).await?, ..Period::default() },
        };
        let request = GcRequest {
            service: format!("basalt-backup-{id}"),
            // An incremental backup needs the deletes since its start, which GC would remove.
            ts: if meta.start_version == 0 { meta.end_version } else { meta.start_version },
            ttl: self.options.gc_ttl,
            remedy: "make a full backup at a newer timestamp, in an empty place",
        };
        let hold = KeptHold::acquire(self.cluster, &scope, request).await?;
        // Checking the files of a large unfinished backup can outlast the hold.
        let checkpoint = guarded(Checkpoint::open(self.archive, &scope.range, meta, period), hold.keep()).await?;
        let regions = self.cluster.count_regions(&scope.stored(&scope.range)).await?;
        self.progress.start("backing up", regions, Unit::Regions);
        self.progress.advance(checkpoint.pieces());
        let upkeep = async { try_join3(hold.keep(), checkpoint.keep(), interruption()).await.map(|(never, ..)| never) };
        let copy = async {
            collect::collect(*self, &scope, &checkpoint).await?;
            self.copy_further_cfs(&scope, regions, &checkpoint).await
        };
        if let Err(error) = guarded(Box::pin(copy), upkeep).await {
            tidy(checkpoint.save()).await;
            return Err(error);
        }
        hold.renew().await?;
        let (period, meta) = (checkpoint.period.get(), checkpoint.into_manifest());
        self.publish(&meta, &scope, Period { finished: self.cluster.timestamp().await?, ..period }).await?;
        hold.release().await;
        if meta.files.is_empty() && meta.start_version == 0 {
            self.progress.note(&format!("warning: the backup is empty, because the range has no {} data", scope.mode));
        }
        let log_since_ts = period.log_since(&meta);
        if meta.start_version == 0
            && log_since_ts != 0
            && let Err(error) = Box::pin(crate::log::record_backup(self.cluster, &scope, log_since_ts)).await
        {
            self.progress
                .note(&format!("warning: the backup is finished, but earlier gaps may stay reported: {error}"));
        }
        Ok(period.summary(&meta, &meta.files))
    }

    /// Returns the keyspaces that overlap `scope`. An id never changes its name, so a list from after the copy is complete.
    async fn keyspaces(&self, scope: &Scope) -> Result<Option<Keyspaces>> {
        if scope.api != ApiVersion::V2 {
            return Ok(None);
        }
        let mut keyspaces = self.cluster.keyspaces().await?;
        keyspaces.retain(|id, _| scope.mode.keyspace(*id).intersect(&scope.range).is_some());
        Ok(Some(keyspaces))
    }

    async fn publish(&self, meta: &BackupMeta, scope: &Scope, period: Period) -> Result<()> {
        let stored = codec::encode(self.archive, meta, self.keyspaces(scope).await?, period)?;
        // A request that the storage client has repeated finds its own file.
        let is_written = self.archive.storage.put_if_absent(MANIFEST, stored.clone()).await?
            || self.archive.read(MANIFEST).await? == Some(stored);
        if !is_written {
            return Err(Error::Finished(self.archive.to_string()));
        }
        if let Err(error) = place::remove_leftovers(self.archive, meta).await {
            self.progress
                .note(&format!("warning: the backup is finished, but has files that it does not need: {error}"));
        }
        Ok(())
    }
}
