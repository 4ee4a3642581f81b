//! Updates the region map after splits, snapshots and migrations, and broadcasts the new routes to all cores.

pub(crate) mod uninitialized;

use std::cell::{Ref, RefCell};
use std::rc::Rc;

use base::{CoreId, PeerId, RegionId, ShardId};
use bytes::Bytes;
use proto::metapb;
use shard::{
    Control, InjectedBug, MigrationError, MigrationMessage, MigrationTicket, Placement, RegionMap, Route, Shard,
    SnapshotRefusal, Tombstone, Tombstones, UninitializedPeers, merge_tombstones, reply,
};

use super::{Coordinator, version_of};

/// The reason why the node does not accept a Raft snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotRejected {
    #[error("peer {peer} of region {region} was destroyed on this store")]
    Tombstone { region: RegionId, peer: PeerId },
    #[error("cannot accept a snapshot of region {region}: {source}")]
    Occupied { region: RegionId, source: SnapshotRefusal },
}

/// The node's peers: live, destroyed and uninitialized. Only this module changes a route, so every core learns of it.
pub(crate) struct LocalRegions {
    map: RefCell<RegionMap>,
    /// The last destroyed peer of each region on this node.
    tombstones: RefCell<Tombstones>,
    /// Peers that receive Raft messages on this node but have no data yet.
    uninitialized: RefCell<UninitializedPeers>,
    /// A peer has found that it lacks entries which it had acknowledged.
    pub(crate) log_lost: executor::Notify,
}

impl LocalRegions {
    pub(super) fn new() -> LocalRegions {
        let (map, _) = RegionMap::from_claims([], Vec::new(), &Tombstones::new());
        LocalRegions {
            map: RefCell::new(map),
            tombstones: RefCell::default(),
            uninitialized: RefCell::default(),
            log_lost: executor::Notify::new(),
        }
    }

    /// Takes what the shards have recovered.
    pub(crate) fn init(&self, map: RegionMap, tombstones: Tombstones) {
        (*self.map.borrow_mut(), *self.tombstones.borrow_mut()) = (map, tombstones);
    }

    pub(crate) fn map(&self) -> Ref<'_, RegionMap> {
        self.map.borrow()
    }

    /// Returns the number of uninitialized peers that have been active within `period`.
    pub(crate) fn uninitialized_count(&self, period: std::time::Duration) -> usize {
        self.uninitialized.borrow().count_active(period)
    }

    pub(super) fn tombstone(&self, region: RegionId) -> Option<Tombstone> {
        self.tombstones.borrow().get(&region).cloned()
    }

    pub(crate) fn set_size(&self, region: RegionId, bytes: u64) {
        self.map.borrow_mut().set_size(region, bytes);
    }

    /// Reserves a migration, which [`migrate`] releases.
    pub(super) fn reserve(&self, region: RegionId, target: ShardId) -> Option<MigrationTicket> {
        self.map.borrow_mut().reserve(region, target)
    }

    /// Reserves the cheapest migrations that even out the region counts: a group, or only one if `is_single`.
    pub(super) fn reserve_balancing(
        &self,
        is_idle: bool,
        is_single: bool,
        cost: impl Fn(RegionId, ShardId) -> Option<u64>,
    ) -> Vec<MigrationTicket> {
        let mut map = self.map.borrow_mut();
        let mut group = map.next_balancing_migrations(is_idle, cost);
        if is_single && !group.is_empty() {
            group.drain(1..).for_each(|ticket| map.release(&ticket));
        }
        group
    }

    /// Reserves a migration away from a draining shard.
    pub(super) fn reserve_draining(&self, may_migrate: impl Fn(RegionId) -> bool) -> Option<MigrationTicket> {
        self.map.borrow_mut().next_draining_migration(may_migrate)
    }

    /// Closes a draining shard for good if it is empty. Returns whether it did.
    pub(crate) async fn retire(&self, host: &shard::CoreHost, shard: ShardId) -> bool {
        if !self.map.borrow_mut().exclude_if_empty(shard) {
            return false;
        }
        let retired = shard::retire_shard(host, shard).await;
        retired.inspect_err(|_| self.map.borrow_mut().resume_draining(shard)).is_ok()
    }

    /// Reserves the range of a peer that is about to be created, and chooses its shard.
    pub(crate) fn reserve_range(&self, region: &metapb::Region, term: u64) -> Result<ShardId, SnapshotRefusal> {
        self.map.borrow_mut().reserve_snapshot(region, term)
    }

    pub(crate) fn release_range(&self, region: RegionId) {
        self.map.borrow_mut().release_snapshot(region);
    }

    fn is_destroyed(&self, region: RegionId, peer: PeerId) -> bool {
        self.tombstones.borrow().get(&region).is_some_and(|last| last.peer >= peer)
    }

    /// Returns the number of snapshots being received.
    pub(crate) fn receiving_snapshot_count(&self) -> u32 {
        u32::try_from(self.map().snapshots_in_progress()).unwrap_or(u32::MAX)
    }
}

/// Records that `region` is on `shard`, and broadcasts the route to all cores.
pub(crate) fn register_region(coordinator: &Coordinator, shard: ShardId, region: &metapb::Region, bytes: u64) {
    let id = RegionId(region.id);
    let mut region_map = coordinator.regions.map.borrow_mut();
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
    coordinator.regions.uninitialized.borrow_mut().forget(id);
    broadcast(coordinator, &[(id, Some(shard))]);
}

/// Registers a peer that has installed a snapshot. The receiver reports that from another task, so the peer may
/// already be merged or removed. Its range would then stay in the map, and block all snapshots that overlap it.
pub(crate) fn on_peer_created(
    coordinator: &Coordinator,
    shard: ShardId,
    region: &metapb::Region,
    peer: PeerId,
    bytes: u64,
) {
    let id = RegionId(region.id);
    let is_injected = |shard: &Rc<Shard>| shard.ctx.config.is_injected(InjectedBug::DestroyedPeerRegistered);
    if !coordinator.regions.is_destroyed(id, peer)
        || coordinator.host().is_ok_and(|host| host.shards().iter().any(is_injected))
    {
        return register_region(coordinator, shard, region, bytes);
    }
    base::rare::reached("peer destroyed before its snapshot is reported");
    // The receiver's core has set a route too.
    broadcast(coordinator, &[(id, coordinator.shard_of(id))]);
}

pub(super) fn broadcast(coordinator: &Coordinator, routes: &[Route]) {
    let Ok(host) = coordinator.host() else { return };
    host.update_routes(routes);
    host.node.resources.region_directory.publish(coordinator.regions.map().directory());
    coordinator.balancer.wake();
    for core in 1..host.node.mailboxes.len() {
        host.control(CoreId(core as u16), Control::Routes(routes.to_vec()));
    }
}

pub(crate) fn on_split(
    coordinator: &Rc<Coordinator>,
    shard: ShardId,
    is_leader: bool,
    regions: Vec<metapb::Region>,
    bytes: u64,
) {
    coordinator.balancer.record_split(&regions);
    for region in &regions {
        register_region(coordinator, shard, region, bytes);
    }
    if is_leader {
        coordinator.reports.add_split(shard, regions);
    }
}

/// Reserves the range of an incoming snapshot. Returns the shard that will install it.
pub(crate) fn reserve_snapshot(
    coordinator: &Coordinator,
    region: &metapb::Region,
    peer: PeerId,
    term: u64,
) -> Result<ShardId, SnapshotRejected> {
    let id = RegionId(region.id);
    if coordinator.regions.is_destroyed(id, peer) {
        return Err(SnapshotRejected::Tombstone { region: id, peer });
    }
    let reserved = coordinator.regions.reserve_range(region, term);
    if reserved == Err(SnapshotRefusal::OverlapsRegion) {
        coordinator.merges.record_rejected_snapshot(region);
    }
    if reserved.is_ok() {
        tracing::debug!(region = %id, %peer, term, "receiving a snapshot");
    }
    reserved.map_err(|source| SnapshotRejected::Occupied { region: id, source })
}

pub(crate) fn on_migrated(coordinator: &Coordinator, ticket: &MigrationTicket) {
    coordinator.regions.map.borrow_mut().commit(ticket);
    broadcast(coordinator, &[(ticket.region, Some(ticket.target))]);
}

pub(crate) fn on_peer_destroyed(coordinator: &Coordinator, region: RegionId, tombstone: Tombstone) {
    merge_tombstones(&mut coordinator.regions.tombstones.borrow_mut(), &Tombstones::from([(region, tombstone)]));
    coordinator.regions.map.borrow_mut().remove(region);
    broadcast(coordinator, &[(region, None)]);
}

/// Runs a reserved migration, with `force` even if the region has no leader. Returns `None` during shutdown.
pub(crate) async fn migrate(
    coordinator: &Coordinator,
    ticket: &MigrationTicket,
    force: bool,
) -> Option<Result<(), MigrationError>> {
    let host = coordinator.host().ok()?;
    let (reply, response) = reply();
    host.control(host.core_of(ticket.source), MigrationMessage::Migrate { ticket: ticket.clone(), force, reply });
    let result = response.wait().await;
    coordinator.regions.map.borrow_mut().release(ticket);
    coordinator.balancer.wake();
    result
}
