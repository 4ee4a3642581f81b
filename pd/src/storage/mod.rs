//! Durable storage for a member's Raft log and state: a journal of records, replaced by one image when it is full.
//! [`crate::raft::PersistentState`] defines the payloads.

mod block;
mod file;

pub use file::{FileJournal, JournalConfig, Recovered};

use std::path::PathBuf;

/// A failure to read or write the journal.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// A file operation failed. A failed sync is never retried.
    #[error("failed to {action} {path}")]
    Io {
        /// The operation.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// An acknowledged record is unreadable.
    #[error("{path} is corrupt at byte {offset}: {reason}; this affects acknowledged data and is not a torn tail")]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The offset of the corruption.
        offset: u64,
        /// The check that failed.
        reason: &'static str,
    },
    /// A file has an unknown format or version.
    #[error("{path} is not a journal of this version: {reason}")]
    Unsupported {
        /// The file.
        path: PathBuf,
        /// The check that failed.
        reason: &'static str,
    },
    /// A record does not fit in the journal file.
    #[error("a record of {len} bytes is larger than the journal")]
    TooLarge {
        /// The record's size in bytes.
        len: usize,
    },
}
