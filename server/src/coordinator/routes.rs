//! Updates the region map after splits, snapshots and migrations, and broadcasts the new routes to all cores.

use std::rc::Rc;

use base::{CoreId, PeerId, RegionId, ShardId};
use proto::metapb;
use shard::directory::{MoveTicket, Occupied, Placement};
use shard::{Control, Route};

use super::Coordinator;

impl Coordinator {
    /// Notes a region's range on `shard` and tells every core where it is.
    pub(super) fn born(&self, shard: ShardId, region: &metapb::Region, bytes: u64) {
        let id = RegionId(region.id);
        let mut directory = self.directory.borrow_mut();
        let move_number = directory.placement(id).map_or(0, |held| held.move_number);
        let placement = Placement {
            shard,
            move_number,
            version: region.region_epoch.as_ref().map_or(0, |epoch| epoch.version),
            start: region.start_key.to_vec(),
            end: region.end_key.to_vec(),
            bytes,
        };
        directory.update(id, placement);
        drop(directory);
        self.absent.borrow_mut().forget(id);
        self.broadcast(&[(id, Some(shard))]);
    }

    pub(super) fn broadcast(&self, news: &[Route]) {
        let Ok(host) = self.host() else { return };
        host.update_routes(news);
        for core in 1..host.node.mail.len() {
            host.control(CoreId(core as u16), Control::Routes(news.to_vec()));
        }
    }

    pub(super) fn split_done(self: &Rc<Self>, shard: ShardId, leads: bool, regions: Vec<metapb::Region>, bytes: u64) {
        for region in &regions {
            self.born(shard, region, bytes);
        }
        if leads {
            self.splits.borrow_mut().push_back((shard, regions));
            self.wake_reporter.notify();
        }
        self.wake_balancer.notify();
    }

    /// Where a snapshot is to go.
    pub(super) fn begin_snapshot(&self, region: &metapb::Region, peer: PeerId, term: u64) -> Result<ShardId, String> {
        let id = RegionId(region.id);
        if self.buried.borrow().get(&id).is_some_and(|last| last.peer >= peer) {
            return Err(format!("peer {peer} of region {id} has ended here"));
        }
        let begun = self.directory.borrow_mut().begin_snapshot(region, term);
        if begun == Err(Occupied::Others) {
            self.note_refused(region);
        }
        if begun.is_ok() {
            tracing::debug!(region = %id, %peer, term, "a snapshot comes in");
        }
        begun.map_err(|why| format!("no snapshot of region {id}: {why}"))
    }

    /// Snapshots that are on their way here.
    pub(crate) fn snapshots_under_way(&self) -> u32 {
        u32::try_from(self.directory.borrow().snapshots_under_way()).unwrap_or(u32::MAX)
    }

    pub(super) fn arrived(&self, ticket: &MoveTicket) {
        self.directory.borrow_mut().arrive(ticket);
        self.broadcast(&[(ticket.region, Some(ticket.target))]);
    }
}
