//! Updates the region map after splits, snapshots and migrations, and broadcasts the new routes to all cores.

use std::rc::Rc;

use base::{CoreId, PeerId, RegionId, ShardId};
use bytes::Bytes;
use proto::metapb;
use shard::{Control, InjectedBug, MigrationTicket, Placement, Route, Shard, SnapshotRefusal};

use super::{Coordinator, version_of};

/// The reason why the node does not accept a Raft snapshot.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotRejected {
    #[error("peer {peer} of region {region} was destroyed on this store")]
    Tombstone { region: RegionId, peer: PeerId },
    #[error("cannot accept a snapshot of region {region}: {source}")]
    Occupied { region: RegionId, source: SnapshotRefusal },
}

impl Coordinator {
    /// Records that `region` is on `shard`, and broadcasts the route to all cores.
    pub(super) fn register_region(&self, shard: ShardId, region: &metapb::Region, bytes: u64) {
        let id = RegionId(region.id);
        let mut region_map = self.region_map.borrow_mut();
        let migration_number = region_map.placement(id).map_or(0, |current| current.migration_number);
        let placement = Placement {
            shard,
            migration_number,
            version: version_of(region),
            start: Bytes::copy_from_slice(&region.start_key),
            end: Bytes::copy_from_slice(&region.end_key),
            bytes,
        };
        region_map.update(id, placement);
        drop(region_map);
        self.uninitialized.borrow_mut().forget(id);
        self.broadcast(&[(id, Some(shard))]);
    }

    /// Registers a peer that has installed a snapshot. The receiver reports that from another task, so the peer may
    /// already be merged or removed. Its range would then stay in the map, and block all snapshots that overlap it.
    pub(super) fn on_peer_created(&self, shard: ShardId, region: &metapb::Region, peer: PeerId, bytes: u64) {
        let id = RegionId(region.id);
        let is_injected = |shard: &Rc<Shard>| shard.ctx.config.is_injected(InjectedBug::DestroyedPeerRegistered);
        if !self.is_destroyed(id, peer) || self.host().is_ok_and(|host| host.shards().iter().any(is_injected)) {
            return self.register_region(shard, region, bytes);
        }
        base::rare::reached("peer destroyed before its snapshot is reported");
        // The receiver's core has set a route too.
        self.broadcast(&[(id, self.shard_of(id))]);
    }

    fn is_destroyed(&self, region: RegionId, peer: PeerId) -> bool {
        self.tombstones.borrow().get(&region).is_some_and(|last| last.peer >= peer)
    }

    pub(super) fn broadcast(&self, routes: &[Route]) {
        let Ok(host) = self.host() else { return };
        host.update_routes(routes);
        self.wake_balancer.notify();
        for core in 1..host.node.mailboxes.len() {
            host.control(CoreId(core as u16), Control::Routes(routes.to_vec()));
        }
    }

    pub(super) fn on_split(self: &Rc<Self>, shard: ShardId, is_leader: bool, regions: Vec<metapb::Region>, bytes: u64) {
        self.balancer.record_split(&regions);
        for region in &regions {
            self.register_region(shard, region, bytes);
        }
        if is_leader {
            self.unreported_splits.borrow_mut().push_back((shard, regions));
            self.wake_split_reporter.notify();
        }
    }

    /// Reserves the range of an incoming snapshot. Returns the shard that will install it.
    pub(super) fn reserve_snapshot(
        &self,
        region: &metapb::Region,
        peer: PeerId,
        term: u64,
    ) -> Result<ShardId, SnapshotRejected> {
        let id = RegionId(region.id);
        if self.is_destroyed(id, peer) {
            return Err(SnapshotRejected::Tombstone { region: id, peer });
        }
        let reserved = self.region_map.borrow_mut().reserve_snapshot(region, term);
        if reserved == Err(SnapshotRefusal::OverlapsRegion) {
            self.record_rejected_snapshot(region);
        }
        if reserved.is_ok() {
            tracing::debug!(region = %id, %peer, term, "receiving a snapshot");
        }
        reserved.map_err(|source| SnapshotRejected::Occupied { region: id, source })
    }

    /// Returns the number of snapshots being received.
    pub(crate) fn receiving_snapshot_count(&self) -> u32 {
        u32::try_from(self.region_map.borrow().snapshots_in_progress()).unwrap_or(u32::MAX)
    }

    pub(super) fn on_migrated(&self, ticket: &MigrationTicket) {
        self.region_map.borrow_mut().commit(ticket);
        self.broadcast(&[(ticket.region, Some(ticket.target))]);
    }
}
