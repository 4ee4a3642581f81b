//! Selects the entries that a backup copies: the newest version of each key, as TiKV would store it.
//!
//! A transactional backup first runs a [`LockCheck`] over its range. A [`BackupScan`] then passes the entries to a
//! [`Sink`], in steps.

mod locks;
mod raw;
mod scan;
mod txn;

pub use locks::LockCheck;
pub use raw::{RAW_ONLY_KEY, RawSelection, v2_range};
pub use scan::{BackupScan, Selection};
pub use txn::TxnSelection;

use crate::{Cf, ReadError};

/// An entry of a backup file.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The CF whose file gets the entry.
    pub cf: Cf,
    /// The stored key, without the `z` prefix.
    pub key: &'a [u8],
    /// The stored value.
    pub value: &'a [u8],
    /// The user key and value for the file's checksum. `None` for a write record whose value is in the default CF.
    pub pair: Option<(&'a [u8], &'a [u8])>,
}

/// Receives the entries of a backup, in ascending order within each CF.
pub trait Sink {
    /// The error of the sink, and of the scan that feeds it.
    type Error: From<ReadError>;

    /// Adds an entry.
    fn put(&mut self, entry: Entry<'_>) -> Result<(), Self::Error>;
}
