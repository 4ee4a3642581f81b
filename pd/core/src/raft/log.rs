//! The in-memory Raft log: every entry after the truncated index.
//!
//! The journal bounds its size: when the journal file is full, the log is truncated, and the member writes an image (a
//! checkpoint of its log and state).

use raftstore::LogPosition;
use raftstore::eraftpb::Entry;
use std::collections::VecDeque;

/// Consecutive entries that follow `truncated`.
#[derive(Debug, Default)]
pub(super) struct Log {
    truncated: LogPosition,
    entries: VecDeque<Entry>,
}

impl Log {
    pub(super) fn new(truncated: LogPosition) -> Log {
        Log { truncated, entries: VecDeque::new() }
    }

    /// Returns the position just before the first entry.
    pub(super) fn truncated(&self) -> LogPosition {
        self.truncated
    }

    pub(super) fn last_index(&self) -> u64 {
        self.truncated.index + self.entries.len() as u64
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter()
    }

    /// Returns the term at `index`, or `None` outside the log.
    pub(super) fn term(&self, index: u64) -> Option<u64> {
        if index == self.truncated.index {
            return Some(self.truncated.term);
        }
        Some(self.entries.get(self.slot(index)?)?.term)
    }

    fn slot(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.truncated.index + 1)?).ok()
    }

    /// Appends an entry, replacing all from its index on. Returns false if the index is truncated or leaves a gap.
    pub(super) fn append(&mut self, entry: Entry) -> bool {
        match self.slot(entry.index) {
            Some(slot) if slot <= self.entries.len() => {
                self.entries.truncate(slot);
                self.entries.push_back(entry);
                true
            }
            _ => false,
        }
    }

    /// Returns the entries in `low..high`, up to and including the first one that takes the total past `max_bytes`.
    pub(super) fn range(&self, low: u64, high: u64, max_bytes: u64) -> Vec<Entry> {
        let Some(slot) = self.slot(low) else { return Vec::new() };
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let fits = entry.index < high && bytes <= max_bytes;
            bytes += entry.data.len() as u64;
            fits
        };
        self.entries.iter().skip(slot).take_while(fits).cloned().collect()
    }

    /// Returns the lowest truncation point that leaves at most `keep_bytes` of applied entries.
    pub(super) fn truncation_point(&self, applied: u64, keep_bytes: usize) -> LogPosition {
        let mut bytes = 0;
        let mut newest_first = self.entries.iter().rev().filter(|entry| entry.index <= applied);
        let first_excess = newest_first.find(|entry| {
            // Each entry counts 64 bytes more than its data, for its other fields.
            bytes += entry.data.len() + 64;
            bytes > keep_bytes
        });
        first_excess.map_or(self.truncated, |entry| LogPosition { index: entry.index, term: entry.term })
    }

    /// Drops the entries up to and including `to`, which must be in the log.
    pub(super) fn truncate(&mut self, to: LogPosition) {
        while self.entries.front().is_some_and(|entry| entry.index <= to.index) {
            self.entries.pop_front();
        }
        if to.index > self.truncated.index {
            self.truncated = to;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: vec![0; 100].into(), ..Entry::default() }
    }

    fn log() -> Log {
        let mut log = Log::new(LogPosition { index: 5, term: 5 });
        assert!((6..=9).all(|index| log.append(entry(index, 6))));
        log
    }

    #[test]
    fn append_replaces_the_conflicting_suffix() {
        let mut log = log();
        assert!(log.append(entry(8, 7)));
        assert_eq!((log.last_index(), log.term(7), log.term(8), log.term(9)), (8, Some(6), Some(7), None));
        assert!(!log.append(entry(10, 7)) && !log.append(entry(5, 7)));
        assert_eq!(log.term(5), Some(5));
    }

    #[test]
    fn ranges_are_cut_by_bytes_but_never_empty() {
        let indexes = |range: Vec<Entry>| range.iter().map(|entry| entry.index).collect::<Vec<_>>();
        assert_eq!(indexes(log().range(6, 10, u64::MAX)), [6, 7, 8, 9]);
        assert_eq!(indexes(log().range(7, 9, u64::MAX)), [7, 8]);
        assert_eq!(indexes(log().range(7, 10, 0)), [7]);
        assert_eq!(indexes(log().range(5, 10, 100)), [0u64; 0]);
    }

    #[test]
    fn truncation_keeps_entries_for_lagging_followers() {
        let mut log = log();
        assert_eq!(log.truncation_point(8, 0).index, 8);
        assert_eq!(log.truncation_point(8, 350).index, 6);
        assert_eq!(log.truncation_point(9, 1 << 20).index, 5);
        log.truncate(LogPosition { index: 7, term: 6 });
        assert_eq!((log.term(6), log.term(7), log.term(8), log.last_index()), (None, Some(6), Some(6), 9));
    }
}
