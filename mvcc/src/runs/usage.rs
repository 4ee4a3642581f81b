//! What a scan has read from runs, and which ranges it has found without one.

use super::{Piece, RunView};

/// The most misses that one scan reports.
const MISSES_MAX: usize = 512;

/// A range that a scan has read from the engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Miss {
    /// The start, inclusive.
    pub lower: Vec<u8>,
    /// The end, exclusive. Empty means unbounded.
    pub upper: Vec<u8>,
    /// The entries that the scan has read.
    pub entries: u64,
    /// The size of the pairs that it has returned.
    pub bytes: u64,
}

/// A scan's use of runs. It stays empty on a view without a [`RunView`].
#[derive(Clone, Debug, Default)]
pub struct RunUsage {
    /// The rows that were read from runs.
    pub rows: u64,
    /// The misses, in scan order.
    pub misses: Vec<Miss>,
    /// The end of the gap that the last miss lies in.
    gap_end: Vec<u8>,
}

impl RunUsage {
    /// Records that the engine has served `piece` up to the bound `cut`, or to its end.
    pub(crate) fn record(&mut self, view: &RunView, piece: &Piece<'_>, cut: Option<&[u8]>, entries: u64, bytes: u64) {
        if !piece.is_gap {
            return;
        }
        if self.misses.is_empty() || self.gap_end != piece.end() {
            let is_small = entries < view.miss_entries_min && (piece.is_last || cut.is_some());
            if is_small || self.misses.len() == MISSES_MAX {
                return;
            }
            piece.end().clone_into(&mut self.gap_end);
            self.misses.push(Miss { lower: piece.lower.to_vec(), upper: piece.upper.to_vec(), entries: 0, bytes: 0 });
        }
        let miss = self.misses.last_mut().expect("the list is not empty");
        cut.unwrap_or(piece.end()).clone_into(if piece.reverse { &mut miss.lower } else { &mut miss.upper });
        miss.entries += entries;
        miss.bytes += bytes;
    }
}
