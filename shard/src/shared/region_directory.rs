//! The key ranges of a node's regions, for any core that has a key and needs its region.

use arc_swap::ArcSwap;
use base::RegionId;
use bytes::Bytes;

/// The number of ranges that a search tries. Ranges overlap only while a stale peer waits to be destroyed.
const CANDIDATES_MAX: usize = 8;

/// The end of each region, by its start and its id. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub struct RegionRanges(imbl::OrdMap<(Bytes, RegionId), Bytes>);

impl RegionRanges {
    pub(crate) fn insert(&mut self, region: RegionId, start: Bytes, end: Bytes) {
        self.0.insert((start, region), end);
    }

    pub(crate) fn remove(&mut self, region: RegionId, start: Bytes) {
        self.0.remove(&(start, region));
    }

    /// Returns a region that has the encoded `key`.
    pub fn find(&self, key: &Bytes) -> Option<RegionId> {
        let mut candidates = self.0.range(..=(key.clone(), RegionId(u64::MAX))).rev().take(CANDIDATES_MAX);
        candidates.find(|(_, end)| end.is_empty() || key < *end).map(|((_, region), _)| *region)
    }
}

/// The ranges as core 0 has last published them. They may be outdated, so the region must check each key again.
#[derive(Debug, Default)]
pub struct RegionDirectory(ArcSwap<RegionRanges>);

impl RegionDirectory {
    /// Replaces the ranges.
    pub fn publish(&self, ranges: RegionRanges) {
        self.0.store(ranges.into());
    }

    /// Returns the region of each encoded key, if the node has one.
    pub fn find_all(&self, keys: impl IntoIterator<Item = Bytes>) -> Vec<Option<RegionId>> {
        let ranges = self.0.load();
        keys.into_iter().map(|key| ranges.find(&key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_range_hides_no_key_beyond_it() {
        let mut ranges = RegionRanges::default();
        for (region, start, end) in [(1, "b", "m"), (2, "c", "d"), (3, "p", "")] {
            ranges.insert(RegionId(region), start.into(), end.into());
        }
        let find = |ranges: &RegionRanges, key: &'static str| ranges.find(&key.into()).map_or(0, |region| region.0);
        assert_eq!(["a", "b", "c", "d", "m", "p", "z"].map(|key| find(&ranges, key)), [0, 1, 2, 1, 0, 3, 3]);
        ranges.remove(RegionId(2), "c".into());
        assert_eq!(find(&ranges, "c"), 1);
    }
}
