//! The read interface of commands and readers: a snapshot of one region, with keys without the `z`.

use bytes::Bytes;

use crate::Cf;
use crate::runs::RunView;

/// A failed read. A missing key is not an error, but `Ok(None)`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The read needs a block that is not cached, and the view may not do disk I/O. Retry on the blocking pool with a
    /// view of the same engine snapshot.
    #[error("not in the cache")]
    NotCached,
    /// An SST has a bad checksum or an unreadable sector, or is missing. Another replica may serve the read.
    #[error("read failed: {0}")]
    Corrupt(String),
    /// Any other failure, such as a malformed record or a closed database. A retry will not help.
    #[error("read failed: {0}")]
    Failed(String),
}

/// A bounded iterator over one CF.
///
/// The first step after a seek returns the entry that the seek found. A seek loads no later entry. After
/// [`ReadError::NotCached`] the cursor needs a new seek; callers resume from the last returned key on another view.
pub trait Cursor {
    /// Seeks to the first entry at or after `key`, which is clamped to the lower bound.
    fn seek(&mut self, key: &[u8]) -> Result<(), ReadError>;

    /// Seeks to the last entry at or before `key` and below the upper bound.
    fn seek_for_prev(&mut self, key: &[u8]) -> Result<(), ReadError>;

    /// Returns the entry found by the last seek, then the following entries. Returns `None` from the end until the next
    /// seek. A new cursor starts at the lower bound.
    fn next_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError>;

    /// Like [`next_entry`](Self::next_entry), but lends the key and value to `visit` instead of copying them.
    fn next_with<T>(&mut self, visit: impl FnOnce(&[u8], &[u8]) -> T) -> Result<Option<T>, ReadError> {
        Ok(self.next_entry()?.map(|(key, value)| visit(&key, &value)))
    }

    /// Returns the entry found by the last seek, then the preceding entries. Returns `None` from the start until the
    /// next seek. A new cursor starts below the upper bound.
    fn prev_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError>;

    /// Like [`prev_entry`](Self::prev_entry), but lends the key and value to `visit` instead of copying them.
    fn prev_with<T>(&mut self, visit: impl FnOnce(&[u8], &[u8]) -> T) -> Result<Option<T>, ReadError> {
        Ok(self.prev_entry()?.map(|(key, value)| visit(&key, &value)))
    }
}

/// A snapshot of one region's data. Reads are repeatable.
pub trait ReadView {
    /// The view's cursor. It outlives neither the view's snapshot nor its permission to do disk I/O.
    type Cursor: Cursor;

    /// Returns the value of `key`, if it exists.
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, ReadError>;

    /// Returns a cursor over `[lower, upper)`. An empty `upper` is unbounded.
    fn cursor(&self, cf: Cf, lower: &[u8], upper: &[u8]) -> Result<Self::Cursor, ReadError>;

    /// Returns a forward-only cursor over the write records of one encoded key. It may seek only to versions of that
    /// key, so the engine can skip SSTs that have none.
    fn versions(&self, encoded: &[u8]) -> Result<Self::Cursor, ReadError> {
        self.cursor(Cf::Write, encoded, &after(encoded))
    }

    /// Returns the cached runs that a scan may read instead of this view.
    fn runs(&self) -> Option<&RunView> {
        None
    }
}

/// A suffix that sorts after every timestamp.
pub(super) const PAST_VERSIONS: [u8; size_of::<base::TimeStamp>() + 1] = [0xFF; size_of::<base::TimeStamp>() + 1];

/// Returns a bound above all versions of an encoded key and below the versions of the next key.
pub fn after(encoded: &[u8]) -> Vec<u8> {
    [encoded, &PAST_VERSIONS].concat()
}
