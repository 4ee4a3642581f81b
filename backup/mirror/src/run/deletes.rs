//! The range deletes that the follower has seen, and the publisher has yet to apply.
//!
//! The feeds go on while the checkpoint stands still, so the list needs a bound. Beyond it, the entries are joined into a
//! few ranges, which are reconciled.

use base::KeyRange;
use base::KeySet;

use super::frontier::Lack;
use crate::keys;

/// A range delete of the primary.
#[derive(Clone, Debug)]
pub(super) struct Delete {
    pub(super) range: KeyRange,
    pub(super) ts: u64,
    /// Set if it stands for any number of deletes up to this timestamp, so that its range must be reconciled.
    pub(super) unknown_until: Option<u64>,
}

pub(super) struct Deletes {
    waiting: Vec<Delete>,
    count_max: usize,
    /// The deletes that may have removed rows before they were read, or that are no longer listed, since the last checkpoint.
    pub(super) lack: Lack,
}

impl Deletes {
    pub(super) fn new(count_max: usize) -> Deletes {
        Deletes { waiting: Vec::new(), count_max, lack: Lack::default() }
    }

    pub(super) fn push(&mut self, delete: Delete) {
        self.waiting.push(delete);
        if self.waiting.len() <= self.count_max {
            return;
        }
        base::rare::reached("mirror joins its range deletes");
        let all = std::mem::take(&mut self.waiting);
        let ts = all.iter().map(|delete| delete.ts).fold(u64::MAX, u64::min);
        let until = all.iter().map(|delete| delete.unknown_until.unwrap_or(delete.ts)).fold(0, u64::max);
        let ranges =
            keys::coarsen(&KeySet::union(all.into_iter().map(|delete| delete.range)), self.count_max.div_ceil(2));
        self.lack.add(until, ranges.iter().cloned());
        self.waiting.extend(ranges.into_iter().map(|range| Delete { range, ts, unknown_until: Some(until) }));
    }

    /// Returns whether a checkpoint at `ts` must reconcile a range.
    pub(super) fn has_unknown(&self, ts: u64) -> bool {
        self.waiting.iter().any(|delete| delete.unknown_until.is_some() && delete.ts <= ts)
    }

    /// Returns the deletes that a checkpoint at `ts` needs. One that reaches beyond it is due again for the next.
    pub(super) fn take_due(&mut self, ts: u64) -> Vec<Delete> {
        let due: Vec<Delete> = self.waiting.extract_if(.., |delete| delete.ts <= ts).collect();
        self.waiting.extend(due.iter().filter(|delete| delete.unknown_until > Some(ts)).cloned());
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_is_bounded_and_each_checkpoint_gets_the_deletes_since_the_last() {
        let mut prng = base::Prng::new(1);
        for count_max in [1, 2, 7, 1000] {
            let (mut deletes, mut pushed, mut checkpoint) = (Deletes::new(count_max), Vec::new(), 0);
            for ts in 1..500 {
                let key = prng.below(200) as u8;
                pushed.push(Delete { range: KeyRange::new(&[key], &[key + 1]), ts, unknown_until: None });
                deletes.push(pushed[pushed.len() - 1].clone());
                assert!(deletes.waiting.len() <= count_max);
                if !prng.one_in(20) {
                    continue;
                }
                let after = checkpoint;
                checkpoint = prng.range(after, ts + 1);
                let (has_unknown, due) = (deletes.has_unknown(checkpoint), deletes.take_due(checkpoint));
                assert_eq!(has_unknown, due.iter().any(|delete| delete.unknown_until.is_some()));
                for needed in &pushed[after as usize..checkpoint as usize] {
                    let covers = |delete: &Delete| match delete.unknown_until {
                        None => delete.ts == needed.ts,
                        Some(_) => delete.range.intersect(&needed.range).is_some() && deletes.lack.until >= needed.ts,
                    };
                    assert!(due.iter().any(covers), "{needed:?} is lost at {checkpoint}");
                }
            }
            deletes.take_due(500);
            assert!(deletes.waiting.is_empty());
        }
    }
}
