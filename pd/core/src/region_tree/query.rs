//! Region lookups by key, id, neighbour and range.

use super::{Region, RegionTree};
use bytes::Bytes;
use std::ops::Bound;
use std::rc::Rc;

/// The key range `[start, end)`. An empty `end` is unbounded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct ScanRange {
    pub start: Bytes,
    pub end: Bytes,
}

/// Why ranges cannot be scanned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum RangesError {
    #[error("invalid key range, ranges overlapped")]
    Overlapping,
    #[error("invalid key range, start key > end key")]
    Inverted,
    /// The caller requires full coverage, and some keys have no region.
    #[error("found a hole region in the key range")]
    Hole,
}

impl RegionTree {
    /// Returns the region with `id`.
    pub fn by_id(&self, id: u64) -> Option<&Rc<Region>> {
        self.by_id.get(&id)
    }

    /// Returns the region that contains `key`.
    pub fn by_key(&self, key: &[u8]) -> Option<&Rc<Region>> {
        let (_, id) = self.by_start.get_prev(key)?;
        self.by_id.get(id).filter(|region| region.contains(key))
    }

    /// Returns whether a region starts at `key`.
    pub fn is_region_start(&self, key: &[u8]) -> bool {
        self.by_key(key).is_some_and(|region| region.meta.start_key == key)
    }

    /// Returns whether the regions are split at all bounds of the default keyspace, which marks an API V2 cluster.
    pub fn has_keyspace_bounds(&self) -> bool {
        base::keyspace::bounds(0).iter().all(|key| self.is_region_start(key))
    }

    /// Returns the left neighbour of the region that contains `key`.
    pub fn before_key(&self, key: &[u8]) -> Option<&Rc<Region>> {
        let start = &self.by_key(key)?.meta.start_key;
        let (_, id) =
            self.by_start.range::<_, [u8]>((Bound::Unbounded, Bound::Excluded(start.as_ref()))).next_back()?;
        self.by_id.get(id).filter(|region| region.meta.end_key == *start)
    }

    /// Returns the right neighbour of `region`.
    pub fn after(&self, region: &Region) -> Option<&Rc<Region>> {
        let end = &region.meta.end_key;
        if end.is_empty() { None } else { self.by_id.get(self.by_start.get(end)?) }
    }

    /// Returns all regions in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Rc<Region>> {
        self.by_start.values().filter_map(|id| self.by_id.get(id))
    }

    /// Returns the regions that overlap `[start, end)`, in key order. The first one may start before `start`.
    pub fn scan<'a>(&'a self, start: &'a [u8], end: &'a [u8]) -> impl Iterator<Item = &'a Rc<Region>> {
        let first = self.by_key(start).map_or(start, |region| region.meta.start_key.as_ref());
        self.by_start
            .range::<_, [u8]>((Bound::Included(first), Bound::Unbounded))
            .filter_map(|(_, id)| self.by_id.get(id))
            .take_while(move |region| end.is_empty() || region.meta.start_key < end)
    }

    /// Scans sorted, disjoint ranges. A region that spans two of them is returned once. `limit` bounds the total number
    /// of regions; 0 means no limit.
    pub fn scan_ranges(
        &self,
        ranges: &[ScanRange],
        limit: usize,
        contain_all: bool,
    ) -> Result<Vec<Rc<Region>>, RangesError> {
        check_ranges(ranges)?;
        let limit = if limit == 0 { usize::MAX } else { limit };
        let mut found: Vec<Rc<Region>> = Vec::new();
        for range in ranges {
            // End of the contiguous coverage so far; `None` if it is unbounded.
            let mut covered = Some(range.start.clone());
            for region in self.scan(&range.start, &range.end) {
                let shared = found.last().is_some_and(|last| last.meta.id == region.meta.id);
                if !shared && found.len() == limit {
                    return Ok(found);
                }
                if contain_all && covered.as_ref().is_some_and(|covered| region.meta.start_key > *covered) {
                    return Err(RangesError::Hole);
                }
                covered = Some(region.meta.end_key.clone()).filter(|end| !end.is_empty());
                if !shared {
                    found.push(Rc::clone(region));
                }
            }
            let reached = covered.is_none_or(|covered| !range.end.is_empty() && covered >= range.end);
            if contain_all && !reached && found.len() < limit {
                return Err(RangesError::Hole);
            }
        }
        Ok(found)
    }
}

fn check_ranges(ranges: &[ScanRange]) -> Result<(), RangesError> {
    for (index, range) in ranges.iter().enumerate() {
        if !range.end.is_empty() && range.start > range.end {
            return Err(RangesError::Inverted);
        }
        if let Some(next) = ranges.get(index + 1)
            && (range.end.is_empty() || range.end > next.start)
        {
            return Err(RangesError::Overlapping);
        }
    }
    Ok(())
}
