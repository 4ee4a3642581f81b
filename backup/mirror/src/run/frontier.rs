//! How the frontier follows the checkpoint.
//!
//! The standby never changes its data at or below the frontier. What the feeds lack is therefore written at a checkpoint,
//! and the timestamps since the last frontier are *skipped*: reads there get the data of that frontier.

use pd_client::MirrorRecord;

/// The most intervals that a record lists. Reads at and below those of an older one are refused.
const SKIPPED_MAX: usize = 128;

/// Returns the record at a new checkpoint. `complete_from` is a timestamp below which the data is known to be incomplete.
pub(super) fn advance(mut record: MirrorRecord, checkpoint: u64, complete_from: u64) -> MirrorRecord {
    (record.checkpoint, record.complete_from) = (checkpoint, record.complete_from.max(complete_from));
    if !record.pending.is_empty() || checkpoint < record.complete_from {
        return record;
    }
    if record.frontier == 0 {
        (record.readable_from, record.skipped) = (checkpoint.max(record.readable_from), Vec::new());
    } else if record.complete_from > record.frontier {
        record.skipped.push((record.frontier, checkpoint));
    }
    (record.frontier, record.obstacle) = (checkpoint, String::new());
    let oldest = record.skipped.len().checked_sub(SKIPPED_MAX + 1).map_or(0, |index| record.skipped[index].1);
    forget_below(record, oldest)
}

/// Replaces the skipped intervals up to `ts` by a refusal of all reads that are as old.
pub(super) fn forget_below(mut record: MirrorRecord, ts: u64) -> MirrorRecord {
    let count = record.skipped.partition_point(|(_, end)| *end <= ts);
    record.readable_from = record.skipped.drain(..count).map(|(_, end)| end).fold(record.readable_from, u64::max);
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(record: &MirrorRecord) -> (u64, u64, &[(u64, u64)]) {
        (record.frontier, record.readable_from, &record.skipped)
    }

    #[test]
    fn the_frontier_waits_for_the_copy_and_jumps_over_incomplete_data() {
        let copying = advance(MirrorRecord { pending: vec![Default::default()], ..Default::default() }, 10, 0);
        assert_eq!(shown(&copying), (0, 0, &[][..]));
        let copied = advance(MirrorRecord { pending: Vec::new(), ..copying }, 20, 25);
        assert_eq!((shown(&copied), copied.checkpoint), ((0, 0, &[][..]), 20));
        let open = advance(advance(copied, 30, 0), 40, 0);
        assert_eq!(shown(&open), (40, 30, &[][..]));
        let waiting = advance(open, 50, 55);
        assert_eq!(shown(&waiting), (40, 30, &[][..]));
        let jumped = advance(advance(waiting, 60, 0), 70, 70);
        assert_eq!(shown(&jumped), (70, 30, &[(40, 60), (60, 70)][..]));
        assert_eq!(shown(&forget_below(jumped, 69)), (70, 60, &[(60, 70)][..]));
    }

    #[test]
    fn reads_in_an_interval_that_is_dropped_are_refused() {
        let first = MirrorRecord { frontier: 1, ..Default::default() };
        let last = (1..=SKIPPED_MAX as u64 + 2).fold(first, |record, step| advance(record, step * 10, step * 10));
        assert_eq!((last.skipped.len(), last.skipped[0], last.readable_from), (SKIPPED_MAX, (20, 30), 20));
    }
}
