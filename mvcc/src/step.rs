//! What the steps of all scans share: their limit on bytes, and the cursors that stay open between them.

use bytes::Bytes;

/// Returns the bytes of keys and values after which a step of `entries` entries ends. Large entries cost block reads
/// and copies, and the caller must charge its memory quota in time.
pub(crate) fn step_bytes(entries: u64) -> usize {
    entries.saturating_mul(512).clamp(64 << 10, 256 << 10) as usize
}

/// The cursors that one step of a scan leaves to the next, which then neither creates nor positions any.
///
/// They belong to one scan and one view, and must be passed to every step from their first on. Dropping them is always
/// safe. A step that fails leaves none.
#[derive(smart_default::SmartDefault)]
pub struct Cursors<C> {
    /// The cursor over the scanned CF.
    pub(crate) entries: Option<C>,
    /// The cursor over the long values of a transactional scan.
    pub(crate) values: Option<C>,
    /// The encoded key that a forward transactional scan has finished last.
    pub(crate) finished: Vec<u8>,
    /// The entry that a reverse transactional scan has read beyond its last key.
    pub(crate) lookahead: Option<(Bytes, Bytes)>,
}

/// The result of one step of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The range is exhausted or the limit is reached.
    Done,
    /// The scan needs another step.
    More,
}
