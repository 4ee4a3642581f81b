//! Key ranges, and the bookkeeping of which parts of a range are still missing.

use std::collections::BTreeMap;
use std::fmt;

use base::codec::{decode_memcomparable, memcomparable};
use bytes::Bytes;

/// The keys in `[start, end)`. An empty end is unbounded, so the default is all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyRange {
    pub(crate) start: Bytes,
    pub(crate) end: Bytes,
}

impl KeyRange {
    pub(crate) fn new(start: &[u8], end: &[u8]) -> KeyRange {
        KeyRange { start: Bytes::copy_from_slice(start), end: Bytes::copy_from_slice(end) }
    }

    /// Returns the range of an API V2 keyspace for the key mode `r` or `x`.
    pub(crate) fn of_keyspace(mode: u8, id: u32) -> KeyRange {
        let start = u32::from(mode) << 24 | id & 0xFF_FFFF;
        let end = (start + 1).to_be_bytes();
        // The last keyspace ends where its mode does.
        KeyRange::new(&start.to_be_bytes(), if end[0] == mode { &end } else { &end[..1] })
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.start >= self.end
    }

    /// Returns the keys that are in both ranges, if there are any.
    pub(crate) fn intersect(&self, other: &KeyRange) -> Option<KeyRange> {
        let start = (&self.start).max(&other.start).clone();
        let end = [&self.end, &other.end].into_iter().filter(|end| !end.is_empty()).min().cloned().unwrap_or_default();
        Some(KeyRange { start, end }).filter(|range| !range.is_empty())
    }

    /// Returns the items that overlap this range. Their ranges must be disjoint and ascend.
    pub(crate) fn overlapping<'a, T>(&self, items: &'a [T], range: fn(&T) -> &KeyRange) -> impl Iterator<Item = &'a T> {
        let first = items.partition_point(|item| !range(item).end.is_empty() && range(item).end <= self.start);
        items[first..].iter().take_while(move |item| self.intersect(range(item)).is_some())
    }

    /// Returns the smallest range that covers both.
    pub(crate) fn hull(&self, other: &KeyRange) -> KeyRange {
        let end = std::cmp::max_by_key(&self.end, &other.end, |end| (end.is_empty(), *end));
        KeyRange { start: (&self.start).min(&other.start).clone(), end: end.clone() }
    }

    /// Returns whether `other` has keys, and all of them are in this range.
    pub(crate) fn covers(&self, other: &KeyRange) -> bool {
        self.intersect(other).as_ref() == Some(other)
    }

    /// Returns the keys of this range that follow those of `part`, if there are any.
    pub(crate) fn after(&self, part: &KeyRange) -> Option<KeyRange> {
        let rest = KeyRange { start: part.end.clone(), end: Bytes::new() };
        self.intersect(&rest).filter(|_| !part.end.is_empty())
    }

    /// Returns the range with memcomparable bounds.
    pub(crate) fn encode(&self) -> KeyRange {
        let encode = |key: &Bytes| if key.is_empty() { Bytes::new() } else { memcomparable(key).into() };
        KeyRange { start: encode(&self.start), end: encode(&self.end) }
    }

    /// Reverses [`encode`](Self::encode). Returns `None` if a bound is not exactly one memcomparable key.
    pub(crate) fn decode(&self) -> Option<KeyRange> {
        let decode = |key: &Bytes| match decode_memcomparable(key) {
            Ok((decoded, used)) => (used == key.len() && !decoded.is_empty()).then(|| decoded.into()),
            Err(_) => key.is_empty().then(Bytes::new),
        };
        Some(KeyRange { start: decode(&self.start)?, end: decode(&self.end)? })
    }
}

impl fmt::Display for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[\"{}\", \"{}\")", self.start.escape_ascii(), self.end.escape_ascii())
    }
}

/// The parts of a range that are not filled yet.
#[derive(Debug)]
pub(crate) struct Gaps {
    /// Maps the start of each gap to its end.
    ends: BTreeMap<Bytes, Bytes>,
}

impl Gaps {
    pub(crate) fn new(range: &KeyRange) -> Gaps {
        Gaps { ends: BTreeMap::from([(range.start.clone(), range.end.clone())]) }
    }

    /// Fills `part` if all of it is missing, and returns whether it was. No key is therefore filled twice.
    pub(crate) fn fill(&mut self, part: &KeyRange) -> bool {
        let gap = self.ends.range(..=part.start.clone()).next_back();
        let gap = gap.map(|(start, end)| KeyRange { start: start.clone(), end: end.clone() });
        let Some(gap) = gap.filter(|gap| gap.covers(part)) else { return false };
        if gap.start == part.start {
            self.ends.remove(&gap.start);
        } else {
            self.ends.insert(gap.start.clone(), part.start.clone());
        }
        self.ends.extend(gap.after(part).map(|rest| (rest.start, rest.end)));
        true
    }

    /// Returns the gaps in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = KeyRange> {
        self.ends.iter().map(|(start, end)| KeyRange { start: start.clone(), end: end.clone() })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use base::Prng;

    use super::*;

    /// The model's keys are the empty key and the single bytes below this one.
    const KEYS: u8 = 12;

    fn random_range(prng: &mut Prng) -> KeyRange {
        let mut key = || Some(prng.below(KEYS.into()) as u8).filter(|byte| *byte != 0).into_iter().collect();
        KeyRange { start: key(), end: key() }
    }

    fn keys_of(range: &KeyRange) -> BTreeSet<Vec<u8>> {
        let all = (0..KEYS).map(|byte| if byte == 0 { Vec::new() } else { vec![byte] });
        all.filter(|key| base::keys::contains(&range.start, &range.end, key)).collect()
    }

    #[test]
    fn range_arithmetic_matches_sets_of_keys() {
        let mut prng = Prng::new(1);
        for _ in 0..2000 {
            let (a, b) = (random_range(&mut prng), random_range(&mut prng));
            let (in_a, in_b) = (keys_of(&a), keys_of(&b));
            let common = Some(&in_a & &in_b).filter(|keys| !keys.is_empty());
            assert_eq!(a.intersect(&b).as_ref().map(keys_of), common, "{a} and {b}");
            assert_eq!(a.covers(&b), !in_b.is_empty() && in_a.is_superset(&in_b), "{a} and {b}");
            assert_eq!(a.encode().decode(), Some(a));
        }
    }

    #[test]
    fn gaps_accept_each_key_once() {
        for seed in 0..300 {
            let mut prng = Prng::new(seed);
            let whole = std::iter::repeat_with(|| random_range(&mut prng)).find(|range| !range.is_empty());
            let whole = whole.expect("the iterator is endless");
            let (mut gaps, mut missing) = (Gaps::new(&whole), keys_of(&whole));
            for _ in 0..100 {
                let part = random_range(&mut prng);
                let keys = keys_of(&part);
                let fits = !keys.is_empty() && missing.is_superset(&keys);
                assert_eq!(gaps.fill(&part), fits, "seed {seed}: {part}");
                missing.retain(|key| !fits || !keys.contains(key));
                let listed: Vec<_> = gaps.iter().flat_map(|gap| keys_of(&gap)).collect();
                assert_eq!(listed, Vec::from_iter(missing.clone()), "seed {seed}");
                assert_eq!(gaps.is_empty(), missing.is_empty(), "seed {seed}");
            }
        }
    }

    #[test]
    fn a_plain_bound_does_not_decode() {
        let with_suffix = [&memcomparable(b"a")[..], b"x"].concat();
        for bound in [b"a".as_slice(), &with_suffix] {
            assert_eq!(KeyRange::new(b"", bound).decode(), None);
        }
    }

    #[test]
    fn a_keyspace_ends_at_the_next_one() {
        assert_eq!(KeyRange::of_keyspace(b'x', 255), KeyRange::new(b"x\0\0\xff", b"x\0\x01\0"));
        assert_eq!(KeyRange::of_keyspace(b'r', 0xFF_FFFF), KeyRange::new(b"r\xff\xff\xff", b"s"));
    }
}
