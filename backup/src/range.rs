//! The bookkeeping of which parts of a range are still missing.

use std::collections::BTreeMap;

use base::KeyRange;
use bytes::Bytes;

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
    use base::codec::memcomparable;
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
