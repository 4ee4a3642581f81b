//! A set of key ranges that regions claim one by one.

use bytes::Bytes;
use std::collections::BTreeMap;

/// A start key, and an exclusive end key that is empty if unbounded.
pub(super) type Range = (Bytes, Bytes);

/// Disjoint ranges, as end keys by start key.
#[derive(Debug, Default)]
pub(super) struct RangeSet(BTreeMap<Bytes, Bytes>);

impl RangeSet {
    /// Adds `[start, end)`, and returns the parts of it that were not in the set, in key order.
    pub(super) fn claim(&mut self, start: &Bytes, end: &Bytes) -> Vec<Range> {
        let mut parts = Vec::new();
        // `None` is past all keys.
        let mut from = Some(start);
        for (taken_start, taken_end) in self.overlapping(start, end) {
            parts.extend(from.filter(|from| *from < taken_start).map(|from| (from.clone(), taken_start.clone())));
            from = Some(taken_end).filter(|end| !end.is_empty());
        }
        parts.extend(from.filter(|from| end.is_empty() || *from < end).map(|from| (from.clone(), end.clone())));
        self.0.extend(parts.iter().cloned());
        parts
    }

    /// Returns whether the set has a key of `[start, end)`.
    pub(super) fn overlaps(&self, start: &Bytes, end: &Bytes) -> bool {
        self.overlapping(start, end).next().is_some()
    }

    fn overlapping<'a>(&'a self, start: &'a Bytes, end: &'a Bytes) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> {
        let before = self.0.range::<Bytes, _>(..start).next_back();
        let before = before.filter(|(_, taken_end)| taken_end.is_empty() || *taken_end > start);
        let later = self.0.range::<Bytes, _>(start..).take_while(move |(taken, _)| end.is_empty() || *taken < end);
        before.into_iter().chain(later)
    }
}
