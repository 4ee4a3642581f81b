//! Refuses writes that a full disk, on this store or in the quorum, could not hold.

use std::cell::RefCell;
use std::collections::BTreeMap;

use base::StoreId;
use proto::{disk_usage, kvrpcpb, metapb};

use crate::context::ShardContext;
use crate::peer::is_quorum;
use crate::shared::DiskUsage;
use crate::types::RegionError;

/// The other stores that have reported a full disk. Bounded by the number of stores that send Raft messages.
#[derive(Default)]
pub(crate) struct FullStores(RefCell<BTreeMap<StoreId, DiskUsage>>);

impl FullStores {
    /// Records the disk usage that a Raft message reports for its sender's store.
    pub(crate) fn record(&self, store: StoreId, wire: disk_usage::DiskUsage) {
        let mut full = self.0.borrow_mut();
        match DiskUsage::from_wire(wire) {
            DiskUsage::Normal if full.is_empty() => {}
            DiskUsage::Normal => drop(full.remove(&store)),
            usage => drop(full.insert(store, usage)),
        }
    }

    /// Returns whether the store of `peer` has not reported a full disk.
    pub(crate) fn has_free_space(&self, peer: &metapb::Peer) -> bool {
        !self.0.borrow().contains_key(&StoreId(peer.store_id))
    }

    /// Checks that there is enough disk space to propose a client's write to `region`.
    ///
    /// # Errors
    /// [`RegionError::DiskFull`] with the stores that lack space.
    pub(crate) fn check(
        &self,
        ctx: &ShardContext,
        region: &metapb::Region,
        context: &kvrpcpb::Context,
    ) -> Result<(), RegionError> {
        let (own, allowed) = (ctx.disk(), DiskUsage::allowed_by(context));
        let is_at_cap = ctx.metrics.log_unflushed_bytes.get() >= ctx.config.replay_cap_bytes;
        if own > allowed || (own == DiskUsage::Exhausted && is_at_cap) {
            return Err(RegionError::DiskFull { stores: vec![ctx.store] });
        }
        let full = self.0.borrow();
        let is_full = |store: u64| full.get(&StoreId(store)).is_some_and(|usage| *usage > allowed);
        if full.is_empty() || has_quorum(region, is_full) {
            return Ok(());
        }
        let stores = region.peers.iter().map(|other| other.store_id).filter(|store| is_full(*store));
        Err(RegionError::DiskFull { stores: stores.map(StoreId).collect() })
    }
}

/// Returns whether each of the region's voter sets has a majority on stores that are not full.
fn has_quorum(region: &metapb::Region, is_full: impl Fn(u64) -> bool) -> bool {
    is_quorum(region, |id| region.peers.iter().any(|peer| peer.id == id && !is_full(peer.store_id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_needs_stores_with_free_space() {
        let peer = |id| metapb::Peer { id, store_id: id * 10, ..Default::default() };
        let region = metapb::Region { peers: [1, 2, 3].map(peer).into(), ..Default::default() };
        assert!(has_quorum(&region, |store| store == 20));
        assert!(!has_quorum(&region, |store| store != 20));
    }
}
