//! The ranges that a mirror covers, and their stored form.

use base::KeyRange;
use pd_client::{MirrorGap, StoredRange};
use proto::kvrpcpb::ApiVersion;

/// Under API V2 the raw keys. Under V1, TiKV's feed takes these for raw keys too, and drops their rows.
pub(crate) fn r_keys() -> KeyRange {
    KeyRange::new(b"r", b"s")
}

/// Returns ranges with all keys of a cluster. Each is either raw or transactional, and valid in one request.
pub(crate) fn parts(api: ApiVersion, splits_at_r: bool) -> Vec<KeyRange> {
    match api {
        ApiVersion::V2 => b"mrtx".iter().map(|mode| KeyRange::new(&[*mode], &[mode + 1])).collect(),
        _ if splits_at_r => vec![KeyRange::new(b"", b"r"), r_keys(), KeyRange::new(b"s", b"")],
        _ => vec![KeyRange::default()],
    }
}

/// Returns the transactional keys of which a TiKV's feed has the rows.
pub(crate) fn in_tikv_feed(api: ApiVersion) -> Vec<KeyRange> {
    parts(api, true).into_iter().filter(|part| *part != r_keys()).collect()
}

/// Returns the pieces of `ranges` within each of `parts`. Both must be in order.
pub(crate) fn cut(ranges: &[KeyRange], parts: &[KeyRange]) -> Vec<KeyRange> {
    ranges.iter().flat_map(|range| parts.iter().filter_map(|part| part.intersect(range))).collect()
}

/// Returns at most `count` ranges that cover the ordered `ranges`.
pub(crate) fn coarsen(ranges: &[KeyRange], count: usize) -> Vec<KeyRange> {
    ranges.chunks(ranges.len().div_ceil(count).max(1)).map(|some| some[0].hull(&some[some.len() - 1])).collect()
}

pub(crate) fn to_stored(KeyRange { start, end }: KeyRange) -> StoredRange {
    StoredRange { start, end }
}

pub(crate) fn from_stored(StoredRange { start, end }: &StoredRange) -> KeyRange {
    KeyRange { start: start.clone(), end: end.clone() }
}

pub(crate) fn all_to_stored(ranges: Vec<KeyRange>) -> Vec<StoredRange> {
    ranges.into_iter().map(to_stored).collect()
}

pub(crate) fn all_from_stored(ranges: &[StoredRange]) -> Vec<KeyRange> {
    ranges.iter().map(from_stored).collect()
}

/// Returns the user keys of a gap. That of an import starts at a version of its first key.
pub(crate) fn of_gap(gap: &MirrorGap) -> Option<KeyRange> {
    let KeyRange { start, end } = from_stored(&gap.range);
    let length = base::codec::decode_memcomparable(&start).map_or(start.len(), |(_, used)| used);
    KeyRange { start: start.slice(..length), end }.user_keys()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coarsening_loses_no_key() {
        let (mut prng, key) = (base::Prng::new(1), |length: u64| vec![1; length as usize]);
        let has = |ranges: &[KeyRange], at| {
            ranges.iter().any(|range| base::keys::contains(&range.start, &range.end, &key(at)))
        };
        for _ in 0..500 {
            let ranges: Vec<_> = (0..6).map(|_| KeyRange::new(&key(prng.below(30)), &key(prng.below(30)))).collect();
            let joined = base::KeySet::union(ranges.clone());
            let coarse = coarsen(&joined, 2);
            assert!(coarse.len() <= 2);
            for at in 0..31 {
                assert!(has(&coarse, at) >= has(&ranges, at));
            }
        }
    }
}
