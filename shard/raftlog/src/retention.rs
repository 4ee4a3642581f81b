//! Keeps obsolete segments for followers that still need their entries.
//!
//! A retained segment has no live record, so retention only postpones its recycling. It does not count towards the
//! limits that make the log rewrite records or hold back writers. Segments from before encryption was turned on or off
//! are not retained.

use base::RegionId;

use super::write::State;
use super::{Disk, DiskFile, RaftLog};

/// The obsolete segments to keep.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    first_segment: u64,
    segments_max: u64,
}

impl<D: Disk> RaftLog<D> {
    /// Keeps each region's entries from the given index on, in at most `bytes_max` of obsolete segments. Replaces the
    /// previous retention. An entry that is already gone retains nothing, and so does a log that is low on space.
    pub fn retain(&self, needed: impl IntoIterator<Item = (RegionId, u64)>, bytes_max: u64) {
        let mut state = self.state.borrow_mut();
        let segment_of = |(region, index)| Some(state.index.peers.get(&region)?.runs.locate(index)?.segment);
        let first_segment = needed.into_iter().filter_map(segment_of).min().filter(|_| !self.is_low_on_space.get());
        let segments_max = bytes_max / self.config.segment_bytes;
        state.index.retention = first_segment.map(|first_segment| Retention { first_segment, segments_max });
    }

    /// Returns the size of the segments in use, without those that are only retained.
    pub(crate) fn unretained_bytes(&self) -> u64 {
        let state = self.state.borrow();
        let retained = state.segments.range(state.first_needed()..state.first_live());
        state.used_bytes() - retained.map(|(_, segment)| segment.file.len_bytes()).sum::<u64>()
    }
}

impl<F: DiskFile> State<F> {
    /// Returns the oldest segment that is live or retained.
    pub(crate) fn first_needed(&self) -> u64 {
        let live = self.first_live();
        let Some(Retention { first_segment, segments_max }) = self.index.retention else { return live };
        first_segment.max(live.saturating_sub(segments_max)).max(self.foreign_below).clamp(self.oldest, live)
    }
}
