//! A set of keys, as the fewest ranges. In all ranges, an empty end is unbounded.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;

use crate::KeyRange;
use crate::keys::{contains, ends_before};

/// The ends of ranges that neither overlap nor touch, by their starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet(BTreeMap<Bytes, Bytes>);

impl KeySet {
    /// Returns the fewest ranges with the keys of `ranges`, in order.
    pub fn union(ranges: impl IntoIterator<Item = KeyRange>) -> Vec<KeyRange> {
        KeySet::from_iter(ranges).0.into_iter().map(KeyRange::from).collect()
    }

    /// Returns whether the set has no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the start and the end of each range, in ascending order.
    pub fn ranges(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.iter().map(|(start, end)| (&start[..], &end[..]))
    }

    /// Adds the keys of `range`.
    pub fn insert(&mut self, mut range: KeyRange) {
        if range.is_empty() {
            return;
        }
        loop {
            let upper = if range.end.is_empty() { Unbounded } else { Included(&range.end[..]) };
            let last = self.0.range::<[u8], _>((Unbounded, upper)).next_back();
            let Some((start, end)) = last.filter(|(_, end)| end.is_empty() || range.start <= **end) else { break };
            let touched = KeyRange { start: start.clone(), end: end.clone() };
            self.0.remove(&touched.start);
            range = range.hull(&touched);
        }
        self.0.insert(range.start, range.end);
    }

    /// Returns the parts of `range` that the set lacks, in order.
    pub fn missing(&self, range: &KeyRange) -> Vec<KeyRange> {
        let first = self.around(&range.start).map_or(&range.start, |(start, _)| start);
        let (mut parts, mut rest) = (Vec::new(), Some(range.clone()).filter(|range| !range.is_empty()));
        for (start, end) in self.0.range::<Bytes, _>(first..) {
            let Some(left) = rest.take_if(|rest| rest.end.is_empty() || *start < rest.end) else { break };
            parts.extend((left.start < *start).then(|| KeyRange { start: left.start.clone(), end: start.clone() }));
            rest = left.after(&KeyRange { start: start.clone(), end: end.clone() });
        }
        parts.extend(rest);
        parts
    }

    /// Returns the range that has `key`.
    #[inline]
    fn around(&self, key: &[u8]) -> Option<(&Bytes, &Bytes)> {
        let last = self.0.range::<[u8], _>((Unbounded, Included(key))).next_back();
        last.filter(|(_, end)| end.is_empty() || key < &end[..])
    }

    /// Returns whether the set has `key`.
    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.around(key).is_some()
    }

    /// Returns whether the set has `start` and all further keys below `end`.
    pub fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        self.around(start).is_some_and(|(_, limit)| !ends_before(limit, end))
    }

    /// Returns whether the set has `start` or any further key below `end`.
    pub fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        let next = self.0.range::<[u8], _>((Excluded(start), Unbounded)).next();
        self.contains(start) || next.is_some_and(|(next, _)| contains(start, end, next))
    }

    /// Returns whether the set has all keys of `other`.
    pub fn includes(&self, other: &KeySet) -> bool {
        other.ranges().all(|(start, end)| self.covers(start, end))
    }
}

impl FromIterator<KeyRange> for KeySet {
    fn from_iter<I: IntoIterator<Item = KeyRange>>(ranges: I) -> KeySet {
        let mut set = KeySet::default();
        ranges.into_iter().for_each(|range| set.insert(range));
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Prng;

    /// The last key of the model, which is above all bounds. Key 0 is empty, and so unbounded as an end.
    const LAST: usize = 24;

    fn key(index: usize) -> Vec<u8> {
        vec![1; index]
    }

    fn keys_of<'a>(ranges: impl IntoIterator<Item = &'a KeyRange>) -> u32 {
        let bits = |range: &KeyRange| -> u32 {
            (0..=LAST).filter(|at| contains(&range.start, &range.end, &key(*at))).map(|at| 1 << at).sum()
        };
        ranges.into_iter().map(bits).fold(0, |all, bits| all | bits)
    }

    #[test]
    fn a_set_equals_a_model_of_single_keys() {
        let mut prng = Prng::new(1);
        let mut draw = || KeyRange::new(&key(prng.below(LAST as u64) as usize), &key(prng.below(LAST as u64) as usize));
        for _ in 0..1000 {
            let (mut set, mut added) = (KeySet::default(), Vec::new());
            for _ in 0..6 {
                let (range, model) = (draw(), keys_of(&added));
                let keys = keys_of([&range]);
                assert_eq!(keys_of(&set.missing(&range)), keys & !model, "{set:?} and {range}");
                if keys != 0 {
                    assert_eq!(set.covers(&range.start, &range.end), keys & !model == 0, "{set:?} and {range}");
                    assert_eq!(set.overlaps(&range.start, &range.end), keys & model != 0, "{set:?} and {range}");
                }
                assert_eq!(set.includes(&KeySet::from_iter([range.clone()])), keys & !model == 0);
                assert!((0..=LAST).all(|at| set.contains(&key(at)) == (model >> at & 1 == 1)));
                set.insert(range.clone());
                added.push(range);
            }
            let union = KeySet::union(added.clone());
            assert_eq!(keys_of(&union), keys_of(&added));
            assert!(union.windows(2).all(|pair| !pair[0].end.is_empty() && pair[0].end < pair[1].start));
        }
    }
}
