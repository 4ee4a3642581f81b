//! The region tree: all regions by id and by key, updated by region heartbeats. It does no I/O.
//!
//! Keys are compared as they appear in `metapb.Region` (encoded for transactions, otherwise raw); PD never decodes
//! them. After a restart the tree holds the persisted region metadata, without leaders.

mod query;
mod region;
mod store_totals;

pub use query::{RangesError, ScanRange};
pub use region::{Flow, Region, read_queries, write_queries};
pub use store_totals::StoreTotals;

use bytes::Bytes;
use imbl::OrdMap;
use proto::{metapb, pdpb};
use std::rc::Rc;

/// All regions, in memory, indexed by id and by start key. A clone shares them, so its cost does not grow with them.
#[derive(Clone, Debug, Default)]
pub struct RegionTree {
    by_id: OrdMap<u64, Rc<Region>>,
    /// Region ids by start key. The ranges never overlap; there may be holes.
    by_start: OrdMap<Bytes, u64>,
    /// The XOR of the hashes of all bounds. Without holes each occurs twice, also the empty one.
    unpaired_bounds: u64,
    buckets: OrdMap<u64, Rc<metapb::Buckets>>,
    totals: store_totals::ClusterTotals,
    limit: Option<usize>,
}

/// Why a region update is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum UpdateError {
    #[error("{0}")]
    Invalid(String),
    #[error("region is stale: region {given} origin {known}")]
    Stale { given: String, known: String },
    #[error("pd keeps at most {0} regions")]
    Full(usize),
}

/// The effects of an accepted region update.
#[derive(Debug, Default)]
pub struct RegionUpdate {
    /// The region's metadata has changed and must be persisted.
    pub changed: bool,
    /// Regions that the new one has replaced.
    pub overlapped: Vec<u64>,
    /// Some keys that had a region no longer have one.
    pub leaves_hole: bool,
}

impl RegionTree {
    /// Refuses new regions while there are `limit` of them.
    pub fn set_limit(&mut self, limit: usize) {
        self.limit = Some(limit);
    }

    /// Returns the number of regions.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns whether no region is known.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Applies a region heartbeat.
    ///
    /// # Errors
    /// [`UpdateError`] if the heartbeat is malformed, or older than the known region or one that it overlaps.
    pub fn heartbeat(
        &mut self,
        request: &pdpb::RegionHeartbeatRequest,
        now_s: u64,
    ) -> Result<RegionUpdate, UpdateError> {
        let invalid = |text: &str| UpdateError::Invalid(text.to_owned());
        let meta = request.region.as_ref().ok_or_else(|| invalid("invalid region heartbeat: no region"))?;
        if meta.id == 0 || meta.peers.is_empty() {
            return Err(invalid("invalid region, zero region peer count"));
        }
        if meta.region_epoch.is_none() {
            return Err(invalid("invalid region, no region epoch"));
        }
        if !meta.end_key.is_empty() && meta.start_key >= meta.end_key {
            return Err(invalid("invalid region, start key is not below end key"));
        }
        let known = self.by_id.get(&meta.id);
        self.update(Region::from_heartbeat(request, known.map(Rc::as_ref), now_s))
    }

    /// Applies region metadata that comes without leader state, such as a split report.
    pub fn report(&mut self, meta: &metapb::Region) -> Result<RegionUpdate, UpdateError> {
        let known = self.by_id.get(&meta.id);
        if known.is_some_and(|known| known.meta == *meta) {
            return Ok(RegionUpdate::default());
        }
        let known = known.map(|known| Region::clone(known)).unwrap_or_default();
        self.update(Region { meta: meta.clone(), ..known })
    }

    fn update(&mut self, mut region: Region) -> Result<RegionUpdate, UpdateError> {
        let overlapped: Vec<_> = self.scan(&region.meta.start_key, &region.meta.end_key).cloned().collect();
        for other in overlapped.iter().filter(|other| other.meta.id != region.meta.id) {
            if region.version() < other.version() {
                return Err(stale(&region, other));
            }
        }
        let known = self.by_id.get(&region.meta.id).cloned();
        if let Some(known) = &known {
            let term_behind = region.term > 0 && region.term < known.term;
            if term_behind || region.version() < known.version() || region.conf_ver() < known.conf_ver() {
                return Err(stale(&region, known));
            }
        } else if let Some(limit) = self.limit.filter(|limit| self.len() >= *limit) {
            return Err(UpdateError::Full(limit));
        }
        let changed = known.as_ref().is_none_or(|known| known.meta != region.meta);
        let leaves_hole = overlapped.iter().any(|other| !region.covers(other));
        let overlapped: Vec<u64> =
            overlapped.iter().map(|other| other.meta.id).filter(|id| *id != region.meta.id).collect();
        for id in &overlapped {
            self.remove(*id);
        }
        if changed {
            self.remove_range(region.meta.id);
            // The keys may be slices of a much larger receive buffer.
            region.meta.start_key = Bytes::copy_from_slice(&region.meta.start_key);
            region.meta.end_key = Bytes::copy_from_slice(&region.meta.end_key);
            self.by_start.insert(region.meta.start_key.clone(), region.meta.id);
            self.unpaired_bounds ^= hash_bounds(&region);
        } else if let Some(known) = &known {
            region.meta.clone_from(&known.meta);
        }
        if known.as_ref().is_none_or(|known| !known.has_same_totals(&region)) {
            known.iter().for_each(|known| self.totals.subtract(known));
            self.totals.add(&region);
        }
        self.by_id.insert(region.meta.id, Rc::new(region));
        Ok(RegionUpdate { changed, overlapped, leaves_hole })
    }

    /// Returns whether some keys have no region, in constant time. It misses holes with a chance of one in 2^64.
    pub fn has_holes(&self) -> bool {
        self.is_empty() || self.unpaired_bounds != 0
    }

    /// Removes a region. Returns false if it was not known.
    pub fn remove(&mut self, id: u64) -> bool {
        self.remove_range(id);
        self.buckets.remove(&id);
        let removed = self.by_id.remove(&id);
        if let Some(region) = &removed {
            self.totals.subtract(region);
        }
        removed.is_some()
    }

    /// Frees the tree in small steps, one per item.
    pub fn dismantle(self) -> impl Iterator<Item = ()> {
        let RegionTree { by_id, by_start, buckets, totals, .. } = self;
        let regions = by_id.into_iter().map(drop).chain(by_start.into_iter().map(drop));
        regions.chain(buckets.into_iter().map(drop)).chain(totals.dismantle())
    }

    fn remove_range(&mut self, id: u64) {
        if let Some(region) = self.by_id.get(&id)
            && self.by_start.get(&region.meta.start_key) == Some(&id)
        {
            self.by_start.remove(&region.meta.start_key);
            self.unpaired_bounds ^= hash_bounds(region);
        }
    }

    /// Stores a region's buckets, unless newer ones are known.
    pub fn report_buckets(&mut self, buckets: metapb::Buckets) {
        let known = self.buckets.get(&buckets.region_id);
        if self.by_id.contains_key(&buckets.region_id) && known.is_none_or(|known| known.version < buckets.version) {
            self.buckets.insert(buckets.region_id, Rc::new(buckets));
        }
    }

    /// Returns a region's buckets.
    pub fn buckets(&self, id: u64) -> Option<&Rc<metapb::Buckets>> {
        self.buckets.get(&id)
    }
}

fn stale(given: &Region, known: &Region) -> UpdateError {
    UpdateError::Stale { given: given.describe(), known: known.describe() }
}

fn hash_bounds(region: &Region) -> u64 {
    base::hash::fold_bytes(0, &region.meta.start_key) ^ base::hash::fold_bytes(0, &region.meta.end_key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_are_known_after_any_updates() {
        let (mut tree, mut prng, mut seen) = (RegionTree::default(), base::Prng::new(1), [false; 2]);
        let bounds = ["", "a", "b", "c", ""];
        for _ in 0..1000 {
            let (id, start) = (1 + prng.below(5), prng.below(4));
            let [start_key, end_key] = [start, start + 1 + prng.below(4 - start)].map(|at| bounds[at as usize].into());
            let meta = metapb::Region { id, start_key, end_key, ..Default::default() };
            tree.update(Region { meta, ..Region::default() }).expect("equal epochs");
            tree.remove(prng.below(30));
            assert_eq!(tree.has_holes(), bounds.iter().any(|key| tree.by_key(key.as_bytes()).is_none()));
            seen[usize::from(tree.has_holes())] = true;
        }
        assert_eq!(seen, [true; 2]);
    }
}
