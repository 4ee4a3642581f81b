//! Data changes that commands produce.

use bytes::Bytes;

use crate::Cf;

/// One change to a region's data. Keys are encoded and lack the `z` prefix. A command's changes are replicated and
/// applied atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum Modify {
    /// Sets `key` to `value`.
    Put { cf: Cf, key: Bytes, value: Bytes },
    /// Removes `key` if it exists.
    Delete { cf: Cf, key: Bytes },
    /// Removes every key in `[start, end)`. An empty `end` means the end of the region.
    DeleteRange { cf: Cf, start: Bytes, end: Bytes },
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
