//! What the steps of all scans share: their limit on bytes, and the cursors that stay open between them.

use crate::runs::Piece;
use crate::{Cursor, ReadError};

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
    pub(crate) lookahead: Lookahead,
    /// The end of the piece that the cursors are bounded to, on a view with runs.
    piece_end: Vec<u8>,
}

impl<C> Cursors<C> {
    /// Closes the cursors unless they belong to `piece`. No two pieces of a range have the same end.
    pub(crate) fn enter(&mut self, piece: &Piece<'_>) {
        if piece.rows.is_some() || self.piece_end != piece.end() {
            (self.entries, self.values) = (None, None);
            self.finished.clear();
            piece.end().clone_into(&mut self.piece_end);
        }
    }
}

/// A copy of a cursor's entry, in buffers that the next entry reuses.
#[derive(Default)]
pub(crate) struct Lookahead {
    /// False at the end of the range.
    pub(crate) exists: bool,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

impl Lookahead {
    /// Reads the previous entry.
    #[inline]
    pub(crate) fn back(&mut self, cursor: &mut impl Cursor) -> Result<(), ReadError> {
        let copy = |key: &[u8], value: &[u8]| {
            key.clone_into(&mut self.key);
            value.clone_into(&mut self.value);
        };
        self.exists = cursor.prev_with(copy)?.is_some();
        Ok(())
    }
}

/// The result of one step of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The range is exhausted or the limit is reached.
    Done,
    /// The scan needs another step.
    More,
}
