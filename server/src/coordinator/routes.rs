//! Updates the region map after splits, snapshots and migrations, and broadcasts the new routes to all cores.

use std::rc::Rc;

use base::{CoreId, PeerId, RegionId, ShardId};
use proto::metapb;
use shard::directory::{MoveTicket, Occupied, Placement};
use shard::{Control, Route};

use super::Coordinator;

/// The reason why the node does not accept a Raft snapshot.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotRejected {
    #[error("peer {peer} of region {region} was destroyed on this store")]
    Tombstone { region: RegionId, peer: PeerId },
    #[error("cannot accept a snapshot of region {region}: {source}")]
    Occupied { region: RegionId, source: Occupied },
}

impl Coordinator {
    /// Records that `region` is on `shard`, and broadcasts the route to all cores.
    //RENAME born register_region
    pub(super) fn born(&self, shard: ShardId, region: &metapb::Region, bytes: u64) {
        let id = RegionId(region.id);
        let mut region_map = self.directory.borrow_mut();
        let move_number = region_map.placement(id).map_or(0, |current| current.move_number);
        let placement = Placement {
            shard,
            move_number,
            version: region.region_epoch.as_ref().map_or(0, |epoch| epoch.version),
            start: region.start_key.to_vec(),
            end: region.end_key.to_vec(),
            bytes,
        };
        region_map.update(id, placement);
        drop(region_map);
        self.absent.borrow_mut().forget(id);
        self.broadcast(&[(id, Some(shard))]);
    }

    pub(super) fn broadcast(&self, routes: &[Route]) {
        let Ok(host) = self.host() else { return };
        host.update_routes(routes);
        for core in 1..host.node.mail.len() {
            host.control(CoreId(core as u16), Control::Routes(routes.to_vec()));
        }
    }

    //RENAME split_done on_split
    pub(super) fn split_done(
        self: &Rc<Self>,
        shard: ShardId,
        is_leader: bool,
        regions: Vec<metapb::Region>,
        bytes: u64,
    ) {
        for region in &regions {
            self.born(shard, region, bytes);
        }
        if is_leader {
            self.splits.borrow_mut().push_back((shard, regions));
            self.wake_reporter.notify();
        }
        self.wake_balancer.notify();
    }

    /// Reserves the range of an incoming snapshot. Returns the shard that will install it.
    //RENAME begin_snapshot reserve_snapshot
    pub(super) fn begin_snapshot(
        &self,
        region: &metapb::Region,
        peer: PeerId,
        term: u64,
    ) -> Result<ShardId, SnapshotRejected> {
        let id = RegionId(region.id);
        if self.buried.borrow().get(&id).is_some_and(|last| last.peer >= peer) {
            return Err(SnapshotRejected::Tombstone { region: id, peer });
        }
        let reserved = self.directory.borrow_mut().begin_snapshot(region, term);
        if reserved == Err(Occupied::Others) {
            self.note_refused(region);
        }
        if reserved.is_ok() {
            tracing::debug!(region = %id, %peer, term, "receiving a snapshot");
        }
        reserved.map_err(|source| SnapshotRejected::Occupied { region: id, source })
    }

    /// Returns the number of snapshots being received.
    //RENAME snapshots_under_way receiving_snapshot_count
    pub(crate) fn snapshots_under_way(&self) -> u32 {
        u32::try_from(self.directory.borrow().snapshots_under_way()).unwrap_or(u32::MAX)
    }

    //RENAME arrived on_migrated
    pub(super) fn arrived(&self, ticket: &MoveTicket) {
        self.directory.borrow_mut().arrive(ticket);
        self.broadcast(&[(ticket.region, Some(ticket.target))]);
    }
}
