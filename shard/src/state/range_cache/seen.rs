//! The ranges that scans have recently read from the engine. A range is loaded when it is read again.
//!
//! The record covers about as much data as the cache holds. A range that is read less often would not stay in the cache
//! either. It is only a hint: it may forget a range early, or overlook one that another overlaps.

use std::collections::BTreeMap;
use std::ops::Bound;

use base::keys;
use mvcc::runs::Miss;

/// The most ranges of one generation.
const RANGES_MAX: usize = 2048;
/// The size of their bounds, which the cache's limit does not cover.
const BOUNDS_BYTES_MAX: usize = 256 << 10;
/// A range with longer bounds is not cached. A client may send a bound of any size.
const RANGE_BOUNDS_BYTES_MAX: usize = 8 << 10;
/// The most ranges of one generation that a miss is compared with.
const MATCHES_MAX: usize = 64;
/// A range of at most this many entries is loaded whole, even if only a part is read again.
const SHORT_ENTRIES_MAX: u64 = 2048;
/// An entry counts as at least this many bytes, because a scan of keys does not see the values.
const ENTRY_BYTES_MIN: u64 = 64;

/// A key range. An empty end is unbounded.
pub(crate) type KeyRange = (Vec<u8>, Vec<u8>);

/// Two generations of ranges, by their start. The older one is dropped when the newer one is full.
#[derive(Default)]
pub(super) struct SeenRanges {
    generations: [BTreeMap<Vec<u8>, Seen>; 2],
    /// The size of the data in the ranges of the newer generation.
    bytes: u64,
    /// The size of their bounds.
    bounds_bytes: usize,
}

struct Seen {
    upper: Vec<u8>,
    is_short: bool,
}

impl SeenRanges {
    /// Records `miss`, and returns the ranges that it shows to be read again.
    pub(super) fn record(&mut self, miss: &Miss, cache_bytes: u64) -> Vec<KeyRange> {
        if bounds_bytes(miss) > RANGE_BOUNDS_BYTES_MAX {
            return Vec::new();
        }
        let (mut again, mut is_known) = (Vec::new(), false);
        for seen in &mut self.generations {
            let before = seen.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(&miss.lower[..]))).next_back();
            let after = seen.range::<[u8], _>((Bound::Included(&miss.lower[..]), Bound::Unbounded));
            let overlaps =
                |(lower, seen): &(&Vec<u8>, &Seen)| keys::overlaps(lower, &seen.upper, &miss.lower, &miss.upper);
            let mut short = Vec::new();
            for (lower, seen) in before.filter(overlaps).into_iter().chain(after.take_while(overlaps)).take(MATCHES_MAX)
            {
                if seen.is_short {
                    is_known |= *lower <= miss.lower && !keys::ends_before(&seen.upper, &miss.upper);
                    short.push((lower.clone(), seen.upper.clone()));
                } else {
                    is_known = true;
                    let upper = if keys::ends_before(&seen.upper, &miss.upper) { &seen.upper } else { &miss.upper };
                    again.push((lower.max(&miss.lower).clone(), upper.clone()));
                }
            }
            for (lower, _) in &short {
                seen.remove(lower);
            }
            again.append(&mut short);
        }
        if !is_known {
            self.insert(miss.clone(), cache_bytes);
        }
        again
    }

    /// Records that the range of `miss` was read once.
    pub(super) fn insert(&mut self, miss: Miss, cache_bytes: u64) {
        let [newer, older] = &mut self.generations;
        if self.bytes >= cache_bytes || newer.len() >= RANGES_MAX || self.bounds_bytes >= BOUNDS_BYTES_MAX {
            (*older, self.bytes, self.bounds_bytes) = (std::mem::take(newer), 0, 0);
        }
        self.bounds_bytes += bounds_bytes(&miss);
        self.bytes += miss.bytes.max(miss.entries * ENTRY_BYTES_MIN);
        newer.insert(miss.lower, Seen { upper: miss.upper, is_short: miss.entries <= SHORT_ENTRIES_MAX });
    }
}

fn bounds_bytes(miss: &Miss) -> usize {
    miss.lower.len() + miss.upper.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_bounds_take_little_memory() {
        for (len, is_recorded) in [(3000, true), (100_000, false)] {
            let mut seen = SeenRanges::default();
            let bound = |number: u32| [&number.to_be_bytes()[..], &vec![0; len]].concat();
            let miss = |number| Miss { lower: bound(number), upper: bound(number + 1), entries: 20, bytes: 100 };
            (0..1000).for_each(|number| assert_eq!(seen.record(&miss(number), 1 << 30), []));
            let ranges = seen.generations.iter().flatten();
            assert!(ranges.map(|(lower, seen)| lower.len() + seen.upper.len()).sum::<usize>() < 600 << 10);
            assert_eq!(seen.record(&miss(999), 1 << 30).len(), usize::from(is_recorded));
        }
    }
}
