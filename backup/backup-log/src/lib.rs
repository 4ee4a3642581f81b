//! The files and checkpoints of a log backup, for the nodes that write it and for restores. It does no storage I/O.
//!
//! A *flush* is some data files and one metadata file, in TiKV's format. A *part* is a section of a data file that is
//! compressed and encrypted by itself. The log of a native task also has an [`Index`]. See docs/internals/log-backup.md.

mod br_name;
mod checkpoints;
mod data_file;
mod flush;
mod gaps;
mod index;
mod keys;
mod part;
mod sealed;
mod version;

pub use br_name::br_metadata_path;
pub use cdc::RangeDelete;
pub use checkpoints::Checkpoints;
pub use data_file::{DataFile, read_rows};
pub use flush::{Flush, FlushId, METADATA_DIR, MetadataName};
pub use gaps::{GAPS_DIR, Gap};
pub use index::{CHECKPOINT_DIR, INDEX_DIR, INDEX_SUFFIX, Index, LOCK_FILE, LOCK_NOTICE, TRUNCATION_SUFFIX};
pub use keys::Keys;
pub use part::{Entries, PART_BYTES_MAX, pack, unpack};
pub use sealed::{seal, unseal};
pub use version::{is_raw_key, stored_pairs};

/// Why a file cannot be written or read.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum Error {
    #[error("the file is truncated or altered")]
    Altered,
    #[error("the log is encrypted, and the key is missing or wrong")]
    WrongKey,
    #[error("{0} is not supported")]
    Unsupported(&'static str),
    #[error(transparent)]
    Storage(#[from] external_storage::Error),
}
