//! Finds the regions of a node that overlap a key range, without visiting the others.

use std::collections::BTreeMap;
use std::ops::Bound;

use base::RegionId;
use base::keys::overlaps;
use bytes::Bytes;

/// An index of key ranges. An empty end is unbounded.
#[derive(Debug, Default)]
pub(super) struct RangeIndex {
    /// Ranges that do not overlap each other, by start key, each with its end.
    disjoint: BTreeMap<Bytes, (Bytes, RegionId)>,
    /// Ranges that overlap one of `disjoint`. There are some only until a split or a merge is completely recorded.
    others: Vec<(Bytes, Bytes, RegionId)>,
}

impl RangeIndex {
    pub(super) fn insert(&mut self, region: RegionId, start: Bytes, end: Bytes) {
        if self.disjoint.contains_key(&start) || self.find_disjoint(&start, &end).next().is_some() {
            self.others.push((start, end, region));
        } else {
            self.disjoint.insert(start, (end, region));
        }
    }

    /// Removes `region`, which was inserted with `start`.
    pub(super) fn remove(&mut self, region: RegionId, start: &[u8]) {
        if self.disjoint.get(start).is_some_and(|(_, other)| *other == region) {
            self.disjoint.remove(start);
        }
        for (start, end, other) in std::mem::take(&mut self.others) {
            if other != region {
                self.insert(other, start, end);
            }
        }
    }

    /// Returns the regions that overlap `[start, end)`, in no particular order.
    pub(super) fn find(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = RegionId> {
        let others = self.others.iter().filter(move |(from, to, _)| overlaps(from, to, start, end));
        self.find_disjoint(start, end).chain(others.map(|(.., region)| *region))
    }

    fn find_disjoint(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = RegionId> {
        let before = self.disjoint.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(start))).next_back();
        let after = self.disjoint.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        let near = before.into_iter().chain(after.take_while(move |(from, _)| end.is_empty() || from[..] < *end));
        near.filter(move |(from, (to, _))| overlaps(from, to, start, end)).map(|(_, (_, region))| *region)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn range(prng: &mut base::Prng) -> (Bytes, Bytes) {
        let key = |at: u64| if at == 0 || at >= 40 { Bytes::new() } else { vec![at as u8].into() };
        let start = prng.below(40);
        (key(start), key(start + prng.range(1, 6)))
    }

    #[test]
    fn finds_what_a_linear_search_finds() {
        let (mut prng, mut index) = (base::Prng::new(1), RangeIndex::default());
        let mut model: BTreeMap<RegionId, (Bytes, Bytes)> = BTreeMap::new();
        for _ in 0..20_000 {
            let region = RegionId(prng.below(20));
            if let Some((start, _)) = model.remove(&region) {
                index.remove(region, &start);
            } else {
                let (start, end) = range(&mut prng);
                index.insert(region, start.clone(), end.clone());
                model.insert(region, (start, end));
            }
            let (start, end) = range(&mut prng);
            let expected = model.iter().filter(|(_, (from, to))| overlaps(from, to, &start, &end)).map(|(id, _)| *id);
            assert_eq!(BTreeSet::from_iter(index.find(&start, &end)), BTreeSet::from_iter(expected));
            let is_overlapped = |(from, to, _): &(Bytes, Bytes, RegionId)| index.find_disjoint(from, to).count() > 0;
            assert!(index.others.iter().all(is_overlapped), "a search visits a range that could be indexed");
        }
    }
}
