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
}

struct Seen {
    upper: Vec<u8>,
    is_short: bool,
}

impl SeenRanges {
    /// Records `miss`, and returns the ranges that it shows to be read again.
    pub(super) fn record(&mut self, miss: &Miss, cache_bytes: u64) -> Vec<KeyRange> {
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
        if self.bytes >= cache_bytes || newer.len() >= RANGES_MAX {
            (*older, self.bytes) = (std::mem::take(newer), 0);
        }
        self.bytes += miss.bytes.max(miss.entries * ENTRY_BYTES_MIN);
        newer.insert(miss.lower, Seen { upper: miss.upper, is_short: miss.entries <= SHORT_ENTRIES_MAX });
    }
}
