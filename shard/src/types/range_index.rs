//! Finds the regions that overlap a key range, without visiting the others.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use base::RegionId;
use base::keys::overlaps;
use bytes::Bytes;
use proto::metapb;

/// A region's key range. An empty end is unbounded.
pub(crate) trait RegionRange {
    fn region(&self) -> RegionId;
    fn start(&self) -> &[u8];
    fn end(&self) -> &[u8];
}

impl RegionRange for (RegionId, Bytes, Bytes) {
    fn region(&self) -> RegionId {
        self.0
    }

    fn start(&self) -> &[u8] {
        &self.1
    }

    fn end(&self) -> &[u8] {
        &self.2
    }
}

impl RegionRange for Arc<metapb::Region> {
    fn region(&self) -> RegionId {
        RegionId(self.id)
    }

    fn start(&self) -> &[u8] {
        &self.start_key
    }

    fn end(&self) -> &[u8] {
        &self.end_key
    }
}

/// Orders ranges by their start keys.
#[derive(Debug)]
struct ByStart<R>(R);

impl<R: RegionRange> Borrow<[u8]> for ByStart<R> {
    fn borrow(&self) -> &[u8] {
        self.0.start()
    }
}

impl<R: RegionRange> Ord for ByStart<R> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.start().cmp(other.0.start())
    }
}

impl<R: RegionRange> PartialOrd for ByStart<R> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<R: RegionRange> PartialEq for ByStart<R> {
    fn eq(&self, other: &Self) -> bool {
        self.0.start() == other.0.start()
    }
}

impl<R: RegionRange> Eq for ByStart<R> {}

/// An index of key ranges.
#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct RangeIndex<R> {
    /// Ranges that do not overlap each other.
    disjoint: BTreeSet<ByStart<R>>,
    /// Ranges that overlap one of `disjoint`. There are some only until a split or a merge is completely recorded.
    others: Vec<R>,
}

impl<R: RegionRange> RangeIndex<R> {
    pub(crate) fn insert(&mut self, range: R) {
        if self.disjoint.contains(range.start()) || self.find_disjoint(range.start(), range.end()).next().is_some() {
            self.others.push(range);
        } else {
            self.disjoint.insert(ByStart(range));
        }
    }

    /// Removes `region`, which was inserted with `start`, and returns its range.
    pub(crate) fn remove(&mut self, region: RegionId, start: &[u8]) -> Option<R> {
        let mut removed = None;
        if self.disjoint.get(start).is_some_and(|found| found.0.region() == region) {
            removed = self.disjoint.take(start).map(|found| found.0);
        }
        for other in std::mem::take(&mut self.others) {
            if other.region() == region {
                removed = Some(other);
            } else {
                self.insert(other);
            }
        }
        removed
    }

    /// Returns the regions that overlap `[start, end)`, in no particular order.
    pub(crate) fn find(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = RegionId> {
        let others = self.others.iter().filter(move |other| overlaps(other.start(), other.end(), start, end));
        self.find_disjoint(start, end).chain(others.map(R::region))
    }

    fn find_disjoint(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = RegionId> {
        let before = self.disjoint.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(start))).next_back();
        let after = self.disjoint.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        let after = after.take_while(move |next| end.is_empty() || next.0.start() < end);
        let near = before.into_iter().chain(after).map(|found| &found.0);
        near.filter(move |range| overlaps(range.start(), range.end(), start, end)).map(R::region)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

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
            if let Some((start, end)) = model.remove(&region) {
                assert_eq!(index.remove(region, &start), Some((region, start, end)));
            } else {
                let (start, end) = range(&mut prng);
                index.insert((region, start.clone(), end.clone()));
                model.insert(region, (start, end));
            }
            let (start, end) = range(&mut prng);
            let expected = model.iter().filter(|(_, (from, to))| overlaps(from, to, &start, &end)).map(|(id, _)| *id);
            assert_eq!(BTreeSet::from_iter(index.find(&start, &end)), BTreeSet::from_iter(expected));
            let is_overlapped = |(_, from, to): &(RegionId, Bytes, Bytes)| index.find_disjoint(from, to).count() > 0;
            assert!(index.others.iter().all(is_overlapped), "a search visits a range that could be indexed");
        }
    }
}
