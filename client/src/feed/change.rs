//! What a feed returns.

use bytes::Bytes;

/// A committed put or delete, or a range delete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// The commit timestamp, or the version of a raw key.
    pub commit_ts: u64,
    /// The transaction. A raw key has its version.
    pub start_ts: u64,
    /// The marks of the transaction's source.
    pub txn_source: u64,
    /// The key, with its keyspace's prefix.
    pub key: Bytes,
    /// `None` for a delete.
    pub value: Option<Bytes>,
    /// The previous value of a transactional key; empty if it had none.
    pub old_value: Bytes,
    /// When a raw value expires, in Unix seconds; 0 for never.
    pub expires: u64,
    /// Set if all keys of a range are deleted, which starts at `key`.
    pub range: Option<Box<DeletedRange>>,
}

/// The rest of a range delete. It may come in several parts with one timestamp.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeletedRange {
    /// The key after the range; empty if unbounded.
    pub end: Bytes,
    /// Whether it may have removed changes before the feed, or the one that this resumes, had read them.
    pub is_incomplete: bool,
    /// Whether it stands for any earlier changes within the range, which must be read again. Only an unsorted feed and
    /// one with [`Extras::commits_only`] have those.
    ///
    /// [`Extras::commits_only`]: crate::Extras::commits_only
    pub is_unknown: bool,
    /// Whether it is an `UnsafeDestroyRange`, which has no exact place among the writes of its range.
    pub is_destruction: bool,
    /// Whether nothing is deleted. An import has begun to write versions that the feed may lack.
    pub is_import: bool,
}

impl Change {
    pub(super) fn bytes(&self) -> usize {
        2 * size_of::<Change>() + self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + self.old_value.len()
    }
}
