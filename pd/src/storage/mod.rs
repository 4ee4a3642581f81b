//! Durable storage for a member's Raft log and state: a journal (write-ahead log) of records, which one image
//! (checkpoint) replaces when it is full. [`pd_core::raft::PersistentState`] defines the payloads.

mod block;
mod file;
mod keys;

pub use file::{FileJournal, JournalConfig, Recovered};

use std::path::PathBuf;

/// The remedy for a data directory that has lost a part.
const RESTORE: &str = "put back the current files or, if they are lost, remove this member from its group and start it \
                       with an empty data directory and --join; without other members, see docs/recovery-pd.md";

/// A failure to read or write the journal.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum JournalError {
    /// A file operation failed. A failed sync is never retried.
    #[error("failed to {action} {path}")]
    Io { action: &'static str, path: PathBuf, source: std::io::Error },
    #[error(
        "{path} is corrupt at byte {offset}: {reason}; this affects acknowledged data and is not a torn tail; {RESTORE}"
    )]
    Corrupt { path: PathBuf, offset: u64, reason: &'static str },
    #[error("{path} is missing or empty, but the other files need it; {RESTORE}")]
    Missing { path: PathBuf },
    #[error(
        "the journal in {dir} ends at record {last}, but had reached record {mark}, so a file is missing, damaged or an older copy; {RESTORE}"
    )]
    Outdated { dir: PathBuf, last: u64, mark: u64 },
    #[error("{path} is not a journal of this version: {reason}")]
    Unsupported { path: PathBuf, reason: &'static str },
    #[error(transparent)]
    Keys(#[from] encryption::KeyError),
    #[error("failed to decrypt {path}: {error}")]
    Undecryptable { path: PathBuf, error: encryption::DecryptError },
    #[error("a record of {len} bytes is larger than the journal")]
    TooLarge { len: usize },
}
