//! The client's region cache.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use proto::metapb;

/// A cached region, shared by the calls in flight.
pub(crate) struct CachedRegion {
    pub(crate) region: metapb::Region,
    /// The index of the presumed leader in the region's peers.
    pub(super) leader: Cell<usize>,
    is_valid: Cell<bool>,
}

impl CachedRegion {
    pub(super) fn is_valid(&self) -> bool {
        self.is_valid.get()
    }

    /// Makes the next lookup of the region's keys query PD.
    pub(super) fn invalidate(&self) {
        self.is_valid.set(false);
    }
}

/// Regions by start key. They do not overlap.
#[derive(Default)]
pub(super) struct RegionCache(RefCell<BTreeMap<Vec<u8>, Rc<CachedRegion>>>);

impl RegionCache {
    pub(super) fn find(&self, key: &[u8]) -> Option<Rc<CachedRegion>> {
        let regions = self.0.borrow();
        let (_, cached) = regions.range(..=key.to_vec()).next_back()?;
        (cached.is_valid() && contains(&cached.region, key)).then(|| cached.clone())
    }

    /// Inserts `region` and evicts overlapping entries. The leader is the peer on `leader_store`, or else the first.
    pub(super) fn insert(&self, region: metapb::Region, leader_store: u64) -> Rc<CachedRegion> {
        let mut regions = self.0.borrow_mut();
        regions.retain(|start, old| !contains(&region, start) && !contains(&old.region, &region.start_key));
        let leader = region.peers.iter().position(|peer| peer.store_id == leader_store).unwrap_or(0);
        let cached = Rc::new(CachedRegion { region, leader: Cell::new(leader), is_valid: Cell::new(true) });
        regions.insert(cached.region.start_key.to_vec(), cached.clone());
        cached
    }
}

fn contains(region: &metapb::Region, key: &[u8]) -> bool {
    base::keys::contains(&region.start_key, &region.end_key, key)
}
