//! How the frontier follows the checkpoint.
//!
//! The standby never changes its data at or below the frontier. What the feeds lack is therefore written at a checkpoint,
//! and the timestamps since the last frontier are *skipped*. The keys that were written late have a *hole* there.

use base::KeyRange;
use base::KeySet;
use pd_client::{MirrorHole, MirrorRecord};

use crate::keys;

/// The most intervals and holes that a record lists. Reads at and below an older one are refused.
const SKIPPED_MAX: usize = 128;
const HOLES_MAX: usize = 128;
/// The ranges of one period, and the length of their bounds. Both are rounded outwards.
const RANGES_MAX: usize = 4;
const BOUND_BYTES_MAX: usize = 45;

/// What the standby lacks at a checkpoint, or has lacked until then.
#[derive(Clone, Default)]
pub(super) struct Lack {
    /// The data is incomplete below this timestamp.
    pub(super) until: u64,
    /// User keys.
    pub(super) ranges: Vec<KeyRange>,
}

impl Lack {
    pub(super) fn add(&mut self, until: u64, ranges: impl IntoIterator<Item = KeyRange>) {
        self.until = self.until.max(until);
        self.ranges.extend(ranges);
        if self.ranges.len() > 4 * RANGES_MAX {
            self.ranges = keys::coarsen(&KeySet::union(std::mem::take(&mut self.ranges)), 2 * RANGES_MAX);
        }
    }
}

/// Returns holes like `period` for user keys.
pub(super) fn holes(ranges: &[KeyRange], period: MirrorHole) -> Vec<MirrorHole> {
    encoded_holes(ranges.iter().map(KeyRange::encode), period)
}

fn encoded_holes(ranges: impl Iterator<Item = KeyRange>, period: MirrorHole) -> Vec<MirrorHole> {
    let widened = ranges.map(|range| keys::from_stored(&keys::to_stored(range).widened(BOUND_BYTES_MAX)));
    let ranges = keys::all_to_stored(keys::coarsen(&KeySet::union(widened), RANGES_MAX));
    ranges.into_iter().map(|range| MirrorHole { range, ..period }).collect()
}

/// Returns the record at a new checkpoint.
pub(super) fn advance(mut record: MirrorRecord, checkpoint: u64, lack: &Lack) -> MirrorRecord {
    let open = record.holes.extract_if(.., |hole| hole.before == MirrorHole::OPEN);
    let mut lacking: Vec<KeyRange> = open.map(|hole| keys::from_stored(&hole.range)).collect();
    // An earlier release, or a rewind, has not said which keys.
    if lacking.is_empty() && record.complete_from > record.frontier {
        lacking.push(KeyRange::default());
    }
    lacking.extend(lack.ranges.iter().map(KeyRange::encode));
    (record.checkpoint, record.complete_from) = (checkpoint, record.complete_from.max(lack.until));
    let (after, moves) = (record.frontier, record.pending.is_empty() && checkpoint >= record.complete_from);
    if after > 0 && record.complete_from > after {
        let before = if moves { checkpoint } else { MirrorHole::OPEN };
        record.holes.extend(encoded_holes(lacking.into_iter(), MirrorHole { after, before, ..Default::default() }));
        record.skipped.extend(moves.then_some((after, checkpoint)));
    }
    if !moves {
        return record;
    } else if after == 0 {
        record.readable_from = checkpoint.max(record.readable_from);
    }
    (record.frontier, record.obstacle) = (checkpoint, String::new());
    let interval = record.skipped.iter().rev().nth(SKIPPED_MAX).map_or(0, |(_, end)| *end);
    let hole = record.holes.iter().rev().nth(HOLES_MAX).map_or(0, |hole| hole.before);
    let oldest = interval.max(hole).max(record.readable_from);
    forget_below(record, oldest)
}

/// Replaces the skipped intervals and the holes up to `ts` by a refusal of all reads that are as old.
pub(super) fn forget_below(mut record: MirrorRecord, ts: u64) -> MirrorRecord {
    let intervals = record.skipped.extract_if(.., |(_, end)| *end <= ts).map(|(_, end)| end);
    let holes = record.holes.extract_if(.., |hole| hole.before <= ts).map(|hole| hole.before);
    record.readable_from = intervals.chain(holes).fold(record.readable_from, u64::max);
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(record: &MirrorRecord) -> (u64, u64, &[(u64, u64)]) {
        (record.frontier, record.readable_from, &record.skipped)
    }

    fn lack(until: u64, first: u8) -> Lack {
        Lack { until, ranges: (until > 0).then(|| KeyRange::new(&[first], &[first + 1])).into_iter().collect() }
    }

    #[test]
    fn the_frontier_waits_for_the_copy_and_jumps_over_incomplete_data() {
        let copying =
            advance(MirrorRecord { pending: vec![Default::default()], ..Default::default() }, 10, &lack(0, 0));
        assert_eq!(shown(&copying), (0, 0, &[][..]));
        let copied = advance(MirrorRecord { pending: Vec::new(), ..copying }, 20, &lack(25, 0));
        assert_eq!((shown(&copied), copied.checkpoint), ((0, 0, &[][..]), 20));
        let open = advance(advance(copied, 30, &lack(0, 0)), 40, &lack(0, 0));
        assert_eq!(shown(&open), (40, 30, &[][..]));
        let waiting = advance(open, 50, &lack(55, 1));
        assert_eq!(shown(&waiting), (40, 30, &[][..]));
        let jumped = advance(advance(waiting, 60, &lack(60, 3)), 70, &lack(70, 5));
        assert_eq!(shown(&jumped), (70, 30, &[(40, 60), (60, 70)][..]));
        let holes: Vec<_> = jumped.holes.iter().map(|hole| (hole.after, hole.before, hole.range.start[0])).collect();
        assert_eq!(holes, [(40, 60, 1), (40, 60, 3), (60, 70, 5)]);
        let forgotten = forget_below(jumped, 69);
        assert_eq!((shown(&forgotten), forgotten.holes.len()), ((70, 60, &[(60, 70)][..]), 1));
    }

    #[test]
    fn a_lack_of_unknown_keys_covers_all() {
        let record = advance(MirrorRecord { frontier: 10, complete_from: 15, ..Default::default() }, 20, &lack(20, 1));
        assert_eq!(record.holes, [MirrorHole { after: 10, before: 20, ..Default::default() }]);
    }

    #[test]
    fn reads_in_an_interval_that_is_dropped_are_refused() {
        let first = MirrorRecord { frontier: 1, ..Default::default() };
        let step = |record, step: u64| advance(record, step * 10, &lack(step * 10, 1));
        let last = (1..=SKIPPED_MAX as u64 + 2).fold(first, step);
        assert_eq!((last.skipped.len(), last.skipped[0], last.readable_from), (SKIPPED_MAX, (20, 30), 20));
    }
}
