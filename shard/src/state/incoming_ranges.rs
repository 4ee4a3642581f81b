//! The key ranges reserved for peers that are migrating to this shard.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;

use base::RegionId;
use bytes::Bytes;

/// The key ranges that incoming migrations have reserved. Ranges of different regions never overlap.
#[derive(Default)]
pub(crate) struct IncomingRanges(RefCell<BTreeMap<RegionId, (Bytes, Bytes)>>);

impl IncomingRanges {
    pub(crate) fn reserve(&self, region: RegionId, start: Bytes, end: Bytes) {
        assert!(!self.is_reserved_by_other(region, &start, &end), "region {region} reserves another region's range");
        self.0.borrow_mut().insert(region, (start, end));
    }

    pub(crate) fn release(&self, region: RegionId) {
        self.0.borrow_mut().remove(&region);
    }

    pub(crate) fn borrow(&self) -> Ref<'_, BTreeMap<RegionId, (Bytes, Bytes)>> {
        self.0.borrow()
    }

    /// Returns whether another region has reserved a part of `[start, end)`. That may be the region's own child or
    /// parent, if a split happened while a migration was copying the data.
    pub(crate) fn is_reserved_by_other(&self, region: RegionId, start: &[u8], end: &[u8]) -> bool {
        let overlaps = |range: &(Bytes, Bytes)| base::keys::overlaps(&range.0, &range.1, start, end);
        self.0.borrow().iter().any(|(other, range)| *other != region && overlaps(range))
    }
}
