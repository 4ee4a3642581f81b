//! A timestamp for each key.

use std::ops::Range;

use bytes::Bytes;
use rangemap::RangeMap;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Bound {
    Key(Bytes),
    End,
}

fn bounds(start: &Bytes, end: &Bytes) -> Range<Bound> {
    Bound::Key(start.clone())..if end.is_empty() { Bound::End } else { Bound::Key(end.clone()) }
}

/// The highest checkpoint that was reported for each key, or 0. An empty end of a range is unbounded.
#[derive(Clone, Debug)]
pub struct Checkpoints(RangeMap<Bound, u64>);

impl Default for Checkpoints {
    fn default() -> Checkpoints {
        Checkpoints(RangeMap::from_iter([(Bound::Key(Bytes::new())..Bound::End, 0)]))
    }
}

impl Checkpoints {
    /// Raises the keys of `[start, end)` that are below `ts`.
    pub fn raise(&mut self, start: &Bytes, end: &Bytes, ts: u64) {
        let range = bounds(start, end);
        let lower = self.0.overlapping(&range).filter(|(_, other)| **other < ts);
        let clamp = |part: &Range<Bound>| (&part.start).max(&range.start).clone()..(&part.end).min(&range.end).clone();
        let raised: Vec<_> = lower.map(|(part, _)| (clamp(part), ts)).filter(|(part, _)| !part.is_empty()).collect();
        self.0.extend(raised);
    }

    /// Returns the lowest checkpoint in `[start, end)`.
    pub fn min(&self, start: &Bytes, end: &Bytes) -> u64 {
        self.0.overlapping(bounds(start, end)).map(|(_, ts)| *ts).min().unwrap_or(0)
    }

    /// Returns the first key of `[start, end)` whose checkpoint is `ts`.
    pub fn first_at(&self, start: &Bytes, end: &Bytes, ts: u64) -> Option<Bytes> {
        let (range, _) = self.0.overlapping(bounds(start, end)).find(|(_, other)| **other == ts)?;
        if let Bound::Key(key) = &range.start { Some(key.max(start).clone()) } else { None }
    }

    /// Returns the ranges that have a checkpoint.
    pub fn iter(&self) -> impl Iterator<Item = (Bytes, Bytes, u64)> {
        let key = |bound: &Bound| if let Bound::Key(key) = bound { key.clone() } else { Bytes::new() };
        self.0.iter().filter(|(_, ts)| **ts > 0).map(move |(range, ts)| (key(&range.start), key(&range.end), *ts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_ranges_match_a_model() {
        const KEYS: usize = 12;
        let key = |at: usize| Bytes::from(vec![1; at % KEYS]);
        let (mut prng, mut checkpoints, mut model) = (base::Prng::new(1), Checkpoints::default(), [0; KEYS]);
        for round in 0..500 {
            let (start, end) = (prng.below(KEYS as u64) as usize, 1 + prng.below(KEYS as u64) as usize);
            if start < end {
                assert_eq!(Some(&checkpoints.min(&key(start), &key(end))), model[start..end].iter().min());
            }
            let ts = round + prng.below(50);
            checkpoints.raise(&key(start), &key(end), ts);
            (start..end).for_each(|at| model[at] = ts.max(model[at]));
        }
    }
}
