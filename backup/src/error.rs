//! Why a backup, a restore or a verification fails.

use base::KeyRange;

use crate::{Mode, Moment};

/// The result of a backup, a restore or a verification.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a backup, a restore or a verification failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Storage(#[from] external_storage::Error),
    #[error(transparent)]
    Pd(#[from] pd_client::PdClientError),
    #[error(transparent)]
    Cluster(#[from] client::Error),
    #[error("interrupted; run the same command again to continue")]
    Interrupted,
    #[error("another {0} is running in the same place; wait for it, or stop it")]
    Busy(&'static str),
    #[error("GC has passed timestamp {ts}: the safe point is {safe_point}, so versions may be gone; {remedy}")]
    GcPassed { ts: u64, safe_point: u64, remedy: &'static str },

    #[error("{0} already holds a finished backup; choose an empty place")]
    Finished(String),
    #[error("{place} holds an unfinished backup {origin}; finish it, delete its files, or choose an empty place")]
    Unfinished { place: String, origin: String },
    #[error("the range holds no data; to write an empty backup, give --mode")]
    NoData,
    #[error("the range holds both raw and transactional data; make one backup with --mode raw and one with --mode txn")]
    BothModes,
    #[error("the range holds no {0} data, but only {other} data; change or omit --mode", other = .0.other())]
    WrongMode(Mode),
    #[error("store {store} failed: {cause}{}", remedy_of_store(cause))]
    Store { store: u64, cause: String },
    #[error(
        "{0}, which a node wrote, is not visible to this command; every node and the command must share the storage"
    )]
    NotShared(String),

    #[error("{0} has no backupmeta: it holds no backup, an unfinished one, or only a log, which goes after --log")]
    NoManifest(String),
    #[error("failed to decode {0}: the file is damaged, or it is encrypted and needs --encryption-key-file")]
    Undecodable(&'static str),
    #[error("failed to decode {0}: the key is wrong, or the file is damaged")]
    WrongKey(&'static str),
    #[error("{0} is not encrypted; omit the encryption key")]
    NotEncrypted(&'static str),
    #[error("the backup is damaged:{}", lines(.0))]
    Damaged(Vec<Damage>),
    #[error("the log is damaged; {}:{}", rest_of_log(last), lines(damages))]
    DamagedLog { damages: Vec<Damage>, last: Option<Moment> },

    #[error(transparent)]
    Log(#[from] backup_log::Error),
    #[error("failed to use a temporary file: {0}; set TMPDIR to a directory with room for the log")]
    Temporary(std::io::Error),
    #[error("{to} cannot be restored: this backup and this log cover {first} to {last}")]
    OutsideWindow { to: Moment, first: Moment, last: Moment },
    #[error("{obstacle}; {remedy}")]
    Gap { obstacle: Box<Obstacle>, remedy: String },
    #[error("{0} is running, and would miss the restored keys; stop it, or give --allow-unlogged")]
    Unlogged(String),
    #[error("this is a backup of TiDB's tables; restore it with `br restore full`, `db` or `table`")]
    Tables,
    #[error(
        "the range {0} is not empty; give --replace to delete its keys first, or --allow-non-empty to overwrite them"
    )]
    NotEmpty(String),
    #[error(
        "the range {0} is not empty, so it would not equal the moment; restore into another cluster, or give --replace \
         to delete all its keys first"
    )]
    NotReplaced(String),
    #[error(
        "the range may hold other keys than the restored base of this incremental backup, so it would not equal the \
         moment; begin again with the full backup and --replace (a minute later, if keys were destroyed while PD was down)"
    )]
    OtherBase,
    #[error(
        "this incremental backup has the changes since {0}, and the range does not hold the backup before it; \
         restore the earlier backups first, or give --allow-non-empty if another tool has restored them"
    )]
    NoBase(u64),
    #[error(
        "checksum mismatch in {range}: the backup has {expected}, and the cluster has {found}; stop the clients that \
         write to the range, and restore again with --replace, or after deleting its keys"
    )]
    Checksum { range: String, expected: String, found: String },
    #[error(
        "the restored key \"{}\" is missing or has another value; stop the clients that write to the range, and run \
         the same command again",
        .0.escape_ascii()
    )]
    KeyDiffers(bytes::Bytes),
}

/// A file that differs from its description in the backup's metadata.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[allow(missing_docs, reason = "the names say it all")]
pub enum Damage {
    #[display("{} is missing", name.escape_debug())]
    Missing { name: String },
    #[display("{} is truncated to {bytes} of {expected} bytes", name.escape_debug())]
    Truncated { name: String, bytes: u64, expected: u64 },
    #[display("{} is altered", name.escape_debug())]
    Altered { name: String },
}

/// Keys that cannot be restored to the moments between two timestamps, both exclusive.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("keys in {range} {cause}")]
pub struct Obstacle {
    /// User keys of the source.
    pub range: KeyRange,
    /// The last moment before it, or 0.
    pub after: u64,
    /// The first moment after it, or `u64::MAX`.
    pub until: u64,
    /// Why.
    pub cause: Cause,
}

/// What has happened to the keys of an [`Obstacle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[allow(missing_docs, reason = "the messages say it all")]
pub enum Cause {
    #[display("were imported, flashed back or deleted as a range at {started}, which the log does not hold")]
    Gap { started: Moment, finished: Moment },
    #[display("were deleted as a range at {_0}, before the log had stored all their changes")]
    EarlyDelete(Moment),
    #[display("were deleted as a range at {_0}, possibly before the backup had read them")]
    DeleteDuringBackup(Moment),
    #[display("are of no single moment until {_0}, to which the cluster's mirror has jumped")]
    Skipped(Moment),
}

fn lines(damages: &[Damage]) -> String {
    damages.iter().map(|damage| format!("\n  {damage}")).collect()
}

fn rest_of_log(last: &Option<Moment>) -> String {
    last.map_or("no moment can be restored".into(), |last| format!("restore to {last} at the latest"))
}

/// No repetition helps where a store asks for another backup.
fn remedy_of_store(cause: &str) -> &'static str {
    if cause.contains("make a full backup") { "" } else { "; remove the cause, and run the same command again" }
}
