//! Backups and restores by the real `backup` crate, for a task on a simulated client machine.
//!
//! A run must call [`reset_storage`] before its first backup. Both commands may run under any faults, and may be
//! dropped. A failed one continues when it is called again with the same arguments.

use std::time::Duration;

use backup::{
    Archive, BackupOptions, Cluster, ExistingKeys, KeyspaceMatch, PointInTime, Progress, RestoreOptions, Unit,
};
pub use backup::{Error, Mode, Selection};
use bytes::Bytes;
pub use external_storage::sim::{Faults as StorageFaults, reset as reset_storage, set_faults as set_storage_faults};
use proto::backup::CompressionType;

use super::pd_group::PD_ENDPOINTS;

/// How long a step is retried without progress.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a failed backup or restore holds GC back.
pub(super) const GC_TTL: Duration = Duration::from_secs(30);

/// Backs up the selected keys to `location`. Returns the timestamp of the snapshot, which is 0 for raw data.
///
/// Under API V2, the bounds include the keyspace's prefix unless the selection names a keyspace.
///
/// # Errors
/// Those of [`backup::back_up`]. After [`Error::Finished`], an earlier call has completed the backup.
pub async fn back_up(location: &str, mode: Mode, selection: Selection) -> Result<u64, Error> {
    back_up_from(PD_ENDPOINTS, location, (mode, None), selection).await
}

/// Like [`back_up`], from the cluster of `pd`. With `since_ts`, the backup is incremental.
pub(super) async fn back_up_from(
    pd: &str,
    location: &str,
    (mode, since_ts): (Mode, Option<u64>),
    selection: Selection,
) -> Result<u64, Error> {
    let options = BackupOptions {
        selection,
        mode: Some(mode),
        backup_ts: None,
        since_ts,
        compression: CompressionType::Lz4,
        bytes_per_second: 0,
        gc_ttl: GC_TTL,
    };
    let (cluster, archive) = connect_to(pd, location).await?;
    Ok(backup::back_up(&cluster, &archive, &options, &Silent).await?.backup_ts)
}

/// Restores all of the backup in `location`. Versioned keys get a timestamp from during the call.
///
/// # Errors
/// Those of [`backup::restore`]. Any part of the backup may then be ingested, even after the call has returned.
pub async fn restore(location: &str, allows_non_empty: bool) -> Result<(), Error> {
    let existing_keys = if allows_non_empty { ExistingKeys::Merge } else { ExistingKeys::Refuse };
    restore_to(PD_ENDPOINTS, location, None, existing_keys).await
}

/// Like [`restore`], into the cluster of `pd`, and rolls the backup forward to `point`.
pub(super) async fn restore_to(
    pd: &str,
    location: &str,
    point: Option<&PointInTime>,
    existing_keys: ExistingKeys,
) -> Result<(), Error> {
    let options = RestoreOptions {
        selection: Selection::default(),
        keyspace_match: KeyspaceMatch::Name,
        existing_keys,
        allows_unlogged: true,
        bytes_per_second: 0,
        concurrency: executor::with_rng(|prng| prng.one_in(2)).then_some(1),
    };
    let (cluster, archive) = connect_to(pd, location).await?;
    backup::restore(&cluster, &archive, point, &options, &Silent).await.map(drop)
}

/// Starts a restore, and drops it at a random time, as if its process were killed. It may have finished by then.
pub(super) async fn interrupt_restore(location: &str, allows_non_empty: bool) {
    let limit_ms = executor::with_rng(|prng| prng.range(10, 20) << prng.below(9));
    drop(executor::timeout(Duration::from_millis(limit_ms), Box::pin(restore(location, allows_non_empty))).await);
}

pub(super) async fn connect(location: &str) -> Result<(Cluster, Archive), Error> {
    connect_to(PD_ENDPOINTS, location).await
}

pub(super) async fn connect_to(pd: &str, location: &str) -> Result<(Cluster, Archive), Error> {
    let endpoints: Vec<String> = pd.split(',').map(str::to_owned).collect();
    let cluster = Box::pin(Cluster::connect(&endpoints, None, RETRY_TIMEOUT)).await?;
    Ok((cluster, archive(location).await))
}

pub(super) async fn archive(location: &str) -> Archive {
    Archive::open(&format!("/backups/{location}"), Some(Bytes::from_static(&[7; 16]))).await.expect("a valid place")
}

pub(super) struct Silent;

impl Progress for Silent {
    fn start(&self, _: &'static str, _: u64, _: Unit) {}
    fn advance(&self, _: u64) {}
    fn note(&self, _: &str) {}
}
