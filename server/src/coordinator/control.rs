//! Handles the control messages that the cores send to the coordinator.

use std::rc::Rc;

use base::StoreId;
use executor::Class;
use proto::{metapb, pdpb};
use shard::{CoordinatorMessage, Reply, Tombstones, merge_tombstones};

use super::Coordinator;
use crate::error::{NodeError, pd_error};

impl Coordinator {
    /// Handles a control message that is addressed to the coordinator.
    pub(crate) fn handle(self: &Rc<Self>, message: CoordinatorMessage) {
        match message {
            CoordinatorMessage::Heartbeats(reports) => reports.into_iter().for_each(|report| self.heartbeat(report)),
            CoordinatorMessage::Sizes(sizes) => {
                let mut region_map = self.region_map.borrow_mut();
                sizes.into_iter().for_each(|(region, bytes)| region_map.set_size(region, bytes));
            }
            CoordinatorMessage::AskSplit { region, count, reply } => {
                let coordinator = self.clone();
                executor::spawn_local(Class::Background, async move {
                    reply.send(coordinator.ask_split(region, count).await.map_err(|error| error.to_string()));
                });
            }
            CoordinatorMessage::SplitDone { shard, is_leader, regions, bytes } => {
                self.on_split(shard, is_leader, regions, bytes)
            }
            CoordinatorMessage::MigrationCommit { ticket, reply } => {
                self.on_migrated(&ticket);
                reply.send(Ok(()));
            }
            CoordinatorMessage::Timestamps { count, reply } => self.fetch_timestamps(count, reply),
            CoordinatorMessage::Wait { id, wait, on_deadlock } => self.add_wait(id, wait, on_deadlock),
            CoordinatorMessage::WaitEnded { txn, id } => self.remove_wait(txn, id),
            CoordinatorMessage::Waits { reply } => reply.send(self.detector.list()),
            CoordinatorMessage::Detect { request, reply } => self.detect(*request, reply),
            CoordinatorMessage::StoreAddress { store, lookup, reply } => self.store_address(store, lookup, reply),
            CoordinatorMessage::StoreAt { address, reply } => {
                let coordinator = self.clone();
                executor::spawn_local(Class::Background, async move {
                    reply.send(coordinator.find_store_by_address(&address).await)
                });
            }
            CoordinatorMessage::SnapshotReserve { region, peer, term, reply } => {
                reply.send(self.reserve_snapshot(&region, peer, term).map_err(|error| error.to_string()));
            }
            CoordinatorMessage::SnapshotRelease { region } => {
                tracing::debug!(%region, "finished or aborted receiving a snapshot");
                self.region_map.borrow_mut().release_snapshot(region);
                self.wake_balancer.notify();
            }
            CoordinatorMessage::PeerCreated { shard, region, peer, bytes } => {
                self.on_peer_created(shard, &region, peer, bytes)
            }
            CoordinatorMessage::Colocate { source, target, version } => self.colocate(source, target, version),
            CoordinatorMessage::LeaderMissing { shard, peer } => self.check_stale_peer(shard, *peer),
            CoordinatorMessage::MergedRemotely { shard, region, peer, target } => {
                let coordinator = self.clone();
                executor::spawn_local(Class::Background, async move {
                    coordinator.destroy_stale_source(shard, region, peer, &target).await;
                });
            }
            CoordinatorMessage::RangeChanged { shard, region, bytes } => self.register_region(shard, &region, bytes),
            CoordinatorMessage::PeerDestroyed { region, tombstone } => {
                merge_tombstones(&mut self.tombstones.borrow_mut(), &Tombstones::from([(region, tombstone)]));
                self.region_map.borrow_mut().remove(region);
                self.broadcast(&[(region, None)]);
            }
        }
    }

    async fn ask_split(&self, region: metapb::Region, count: u32) -> Result<Vec<pdpb::SplitId>, NodeError> {
        self.pd()?.ask_batch_split(region, count).await.map_err(pd_error)
    }

    async fn find_store_by_address(&self, address: &str) -> Option<StoreId> {
        let stores = self.pd().ok()?.stores().await.ok()?;
        let has_address =
            |store: &&metapb::Store| store.address == address && store.state() != metapb::StoreState::Tombstone;
        stores.iter().find(has_address).map(|store| store.id.into())
    }

    fn fetch_timestamps(self: &Rc<Self>, count: u32, reply: Reply<Result<u64, String>>) {
        let coordinator = self.clone();
        executor::spawn_local(Class::Foreground, async move {
            let result = match coordinator.pd() {
                Ok(pd) => pd.timestamps(count).await.map_err(|error| error.to_string()),
                Err(error) => Err(error.to_string()),
            };
            reply.send(result);
        });
    }
}
