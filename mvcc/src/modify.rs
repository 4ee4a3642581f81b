//! Data changes that commands produce.

use bytes::Bytes;

use crate::Cf;

/// One change to a region's data, with keys without the `z`. A command's changes are replicated and applied atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Modify {
    /// Sets `key` to `value`.
    Put {
        /// The column family.
        cf: Cf,
        /// The encoded key.
        key: Bytes,
        /// The encoded value.
        value: Bytes,
    },
    /// Removes `key` if it exists.
    Delete {
        /// The column family.
        cf: Cf,
        /// The encoded key.
        key: Bytes,
    },
    /// Removes every key in `[start, end)`. An empty `end` means the end of the region.
    DeleteRange {
        /// The column family.
        cf: Cf,
        /// The start key, inclusive.
        start: Bytes,
        /// The end key, exclusive.
        end: Bytes,
    },
}

impl Modify {
    /// Returns the CF that changes.
    pub fn cf(&self) -> Cf {
        match self {
            Modify::Put { cf, .. } | Modify::Delete { cf, .. } | Modify::DeleteRange { cf, .. } => *cf,
        }
    }

    /// Returns the size of the keys and values, for budgets and statistics.
    pub fn data_bytes(&self) -> usize {
        match self {
            Modify::Put { key, value, .. } => key.len() + value.len(),
            Modify::Delete { key, .. } => key.len(),
            Modify::DeleteRange { start, end, .. } => start.len() + end.len(),
        }
    }
}
