//! Puts changes into commit order, in bounded memory.

use std::collections::BTreeMap;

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
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedRange {
    /// The key after the range; empty if unbounded.
    pub end: Bytes,
    /// Whether it may have removed changes before the feed, or the one that this resumes, had read them.
    pub is_incomplete: bool,
    /// Whether it stands for any number of earlier deletes within the range. Only [`Extras::commits_only`] allows that.
    ///
    /// [`Extras::commits_only`]: crate::Extras::commits_only
    pub is_unknown: bool,
}

impl Change {
    pub(super) fn bytes(&self) -> usize {
        2 * size_of::<Change>() + self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + self.old_value.len()
    }
}

/// Keeps the oldest changes that fit, and always all those of the first timestamp.
pub(super) struct Sorter {
    changes: BTreeMap<(u64, Bytes), Change>,
    bytes: usize,
    bytes_max: usize,
    /// The changes above this timestamp are discarded, and must be fetched again.
    pub(super) ceiling: u64,
}

impl Sorter {
    pub(super) fn new(bytes_max: usize) -> Sorter {
        Sorter { changes: BTreeMap::new(), bytes: 0, bytes_max, ceiling: u64::MAX }
    }

    /// Adds a change, which may be a repetition.
    pub(super) fn insert(&mut self, change: Change) {
        if change.commit_ts > self.ceiling {
            return;
        }
        self.bytes += change.bytes();
        self.bytes -= self.changes.insert((change.commit_ts, change.key.clone()), change).map_or(0, |old| old.bytes());
        let first_ts = self.changes.keys().next().map_or(0, |(ts, _)| *ts);
        while let Some(last) = self.changes.last_entry()
            && last.key().0 > if self.bytes > self.bytes_max { first_ts } else { self.ceiling }
        {
            self.ceiling = last.key().0 - 1;
            self.bytes -= last.remove().bytes();
        }
    }

    pub(super) fn take_up_to(&mut self, ts: u64) -> Vec<Change> {
        let pop = || self.changes.first_entry().filter(|first| first.key().0 <= ts).map(|first| first.remove());
        std::iter::from_fn(pop).inspect(|change| self.bytes -= change.bytes()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_sorter_has_exactly_the_changes_up_to_its_ceiling() {
        for seed in 0..200 {
            let mut prng = base::Prng::new(seed);
            let mut sorter = Sorter::new(prng.below(5000) as usize);
            let draw =
                |_| Change { commit_ts: prng.range(1, 20), key: vec![prng.below(5) as u8].into(), ..Change::default() };
            let mut all: Vec<Change> = (0..60).map(draw).collect();
            all.iter().for_each(|change| sorter.insert(change.clone()));
            all.retain(|change| change.commit_ts <= sorter.ceiling);
            all.sort_by_key(|change| (change.commit_ts, change.key.clone()));
            all.dedup();
            assert!(sorter.bytes <= sorter.bytes_max || all[0].commit_ts == all[all.len() - 1].commit_ts);
            assert!(!all.is_empty());
            assert_eq!((sorter.take_up_to(u64::MAX), sorter.bytes), (all, 0));
        }
    }
}
