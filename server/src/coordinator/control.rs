//! Handles the control messages that the cores send to the coordinator.

use std::rc::Rc;

use base::StoreId;
use executor::Class;
use proto::{metapb, pdpb};
use shard::directory::{Tombstones, bury};
use shard::{Control, Reply};

use super::Coordinator;
use crate::error::{NodeError, pd_error};

impl Coordinator {
    /// Handles a control message that is addressed to the coordinator.
    pub(crate) fn handle(self: &Rc<Self>, control: Control) {
        match control {
            Control::Heartbeats(reports) => reports.into_iter().for_each(|report| self.heartbeat(report)),
            Control::Sizes(sizes) => {
                let mut region_map = self.directory.borrow_mut();
                sizes.into_iter().for_each(|(region, bytes)| region_map.note(region, bytes));
            }
            Control::AskSplit { region, count, reply } => {
                let coordinator = self.clone();
                executor::spawn_local(Class::Background, async move {
                    reply.send(coordinator.ask_split(region, count).await.map_err(|error| error.to_string()));
                });
            }
            Control::SplitDone { shard, leads: is_leader, regions, bytes } => {
                self.split_done(shard, is_leader, regions, bytes)
            }
            Control::Arrived { ticket, reply } => {
                self.arrived(&ticket);
                reply.send(Ok(()));
            }
            Control::Timestamps { count, reply } => self.timestamps(count, reply),
            Control::Wait { name: wait_id, wait, refused: on_deadlock } => self.begin_wait(wait_id, wait, on_deadlock),
            Control::WaitEnded { txn, name: wait_id } => self.end_wait(txn, wait_id),
            Control::Waits { reply } => reply.send(self.detector.list()),
            Control::Detect { request, reply } => self.detect(*request, reply),
            Control::Raft(message) => self.answer_for_absent(&message),
            Control::StoreAddress { store, lookup, reply } => self.store_address(store, lookup, reply),
            Control::StoreAt { address, reply } => {
                let coordinator = self.clone();
                executor::spawn_local(
                    Class::Background,
                    async move { reply.send(coordinator.store_at(&address).await) },
                );
            }
            Control::Reserve { region, peer, term, reply } => {
                reply.send(self.begin_snapshot(&region, peer, term).map_err(|error| error.to_string()));
            }
            Control::Release { region } => {
                tracing::debug!(%region, "finished or aborted receiving a snapshot");
                self.directory.borrow_mut().end_snapshot(region);
            }
            Control::Born { shard, region, bytes } => self.born(shard, &region, bytes),
            Control::BringTogether { source, target, version } => self.bring_together(source, target, version),
            Control::Leaderless { shard, peer } => self.look_after_leaderless(shard, *peer),
            Control::LeftBehind { shard, region, peer, target } => {
                let coordinator = self.clone();
                executor::spawn_local(Class::Background, async move {
                    coordinator.end_if_merged_elsewhere(shard, region, peer, &target).await;
                });
            }
            Control::Reranged { shard, region, bytes } => self.reranged(shard, &region, bytes),
            Control::Ended { region, tombstone } => {
                bury(&mut self.buried.borrow_mut(), &Tombstones::from([(region, tombstone)]));
                self.directory.borrow_mut().remove(region);
                self.broadcast(&[(region, None)]);
            }
            _ => {}
        }
    }

    async fn ask_split(&self, region: metapb::Region, count: u32) -> Result<Vec<pdpb::SplitId>, NodeError> {
        self.pd()?.ask_batch_split(region, count).await.map_err(pd_error)
    }

    //RENAME store_at find_store_by_address
    async fn store_at(&self, address: &str) -> Option<StoreId> {
        let stores = self.pd().ok()?.stores().await.ok()?;
        let has_address =
            |store: &&metapb::Store| store.address == address && store.state() != metapb::StoreState::Tombstone;
        stores.iter().find(has_address).map(|store| store.id.into())
    }

    //RENAME timestamps fetch_timestamps
    fn timestamps(self: &Rc<Self>, count: u32, reply: Reply<Result<u64, String>>) {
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
