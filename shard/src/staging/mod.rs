//! The files that clients have sent for an import, and that wait to be ingested. They belong to the node, because
//! their region may migrate between its shards meanwhile. See docs/internals/import.md.
//!
//! A [`StagingWriter`] turns sorted pairs into one staged file per CF: a few SSTs, and a manifest that describes them.
//! [`Staging`] keeps track of the complete ones.

mod downloads;
mod expiry;
mod manifest;
mod parts;
mod quota;
mod store;
mod switches;
mod writer;

use std::time::Duration;

use base::RegionId;
use engine::EngineError;
use mvcc::Cf;
use proto::import_sstpb::SstMeta;
use proto::metapb::RegionEpoch;

pub use downloads::Downloads;
pub(crate) use expiry::align_expiry;
pub(crate) use parts::Parts;
pub use quota::Quota;
pub(crate) use store::{IdleFile, StagedFile};
pub use store::{SpentFiles, Staging, StagingPath};
pub use switches::ImportSwitches;
pub use writer::StagingWriter;

/// Limits for imported files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct ImportConfig {
    /// An import of at most this many bytes is replicated as an ordinary write, which needs no flush and adds no SST.
    /// The Raft loop waits for its write to the memtables, for some 15 ms at the default.
    #[default(1 << 20)]
    pub inline_bytes: usize,
    /// The file size at which another SST is started.
    #[default(32 << 20)]
    pub sst_bytes: usize,
    /// An engine with fewer bytes of SSTs is compacted before an import, in less time than a region takes to ingest.
    #[default(8 << 20)]
    pub compact_below_bytes: u64,
    /// How long a file that no request has used is kept. Lightning writes for up to 15 minutes, and then retries its
    /// ingest for about as long.
    #[default(Duration::from_secs(3600))]
    pub abandon_after: Duration,
    /// No stream starts while the node has this many staged files, each of which keeps two keys in memory.
    #[default(16 << 10)]
    pub files_max: usize,
}

/// Why a file was not staged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StagingError {
    /// The request can never succeed.
    #[error("{0}")]
    Invalid(String),
    /// The node receives too many files at once.
    #[error("too many import streams are open on this store; retry later")]
    TooManyStreams,
    /// The node keeps too many files that were not ingested.
    #[error("too many import files are staged on this store; ingest them, or retry once they have expired")]
    TooManyFiles,
    /// The file could not be written or read.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// The identity of a staged file, which is the same on all replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileId {
    pub(crate) region: RegionId,
    version: u64,
    conf_ver: u64,
    uuid: [u8; 16],
    pub(crate) cf: Cf,
}

impl FileId {
    /// Returns the identity that `meta` names.
    ///
    /// # Errors
    /// [`StagingError::Invalid`] if a part of it is missing or malformed.
    pub(crate) fn of(meta: &SstMeta) -> Result<FileId, StagingError> {
        let invalid = |why: String| StagingError::Invalid(format!("invalid SST meta: {why}"));
        let uuid = meta.uuid[..].try_into();
        let uuid = uuid.map_err(|_| invalid(format!("the uuid has {} bytes instead of 16", meta.uuid.len())))?;
        let cf = [Cf::Default, Cf::Write].into_iter().find(|cf| cf.name() == meta.cf_name);
        let cf = cf.ok_or_else(|| invalid("the column family must be default or write".into()))?;
        let RegionEpoch { conf_ver, version } = meta.region_epoch.ok_or_else(|| invalid("no region epoch".into()))?;
        Ok(FileId { region: RegionId(meta.region_id), version, conf_ver, uuid, cf })
    }

    pub(crate) fn epoch(&self) -> RegionEpoch {
        RegionEpoch { conf_ver: self.conf_ver, version: self.version }
    }
}

/// Checks that `meta` has a valid uuid, column family and epoch.
///
/// # Errors
/// [`StagingError::Invalid`] with the reason.
pub fn check_identity(meta: &SstMeta) -> Result<(), StagingError> {
    FileId::of(meta).map(drop)
}
