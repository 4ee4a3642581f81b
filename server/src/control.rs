//! Handles the control messages that the cores send to the coordinator.

use std::rc::Rc;

use base::StoreId;
use executor::Class;
use pd_client::StoredRange;
use proto::{metapb, pdpb};
use shard::{CoordinatorMessage, Reply};

use crate::coordinator::Coordinator;
use crate::coordinator::addresses::store_address;
use crate::coordinator::deadlock::{add_wait, detect, remove_wait};
use crate::coordinator::merge::{colocate, destroy_stale_source};
use crate::coordinator::region_reports::heartbeat;
use crate::coordinator::regions::{
    on_migrated, on_peer_created, on_peer_destroyed, on_split, register_region, reserve_snapshot,
};
use crate::coordinator::stale_peer::check_stale_peer;
use crate::error::{NodeError, pd_error};
use crate::log_backup::{gaps, service, urgent};
use crate::mirror;

/// Handles a control message that is addressed to the coordinator.
pub(crate) fn handle(coordinator: &Rc<Coordinator>, message: CoordinatorMessage) {
    match message {
        CoordinatorMessage::Heartbeats(reports) => {
            reports.into_iter().for_each(|report| heartbeat(coordinator, report))
        }
        CoordinatorMessage::Sizes(sizes) => {
            sizes.into_iter().for_each(|(region, bytes)| coordinator.regions.set_size(region, bytes));
        }
        CoordinatorMessage::AskSplit { region, count, reply } => {
            let coordinator = coordinator.clone();
            executor::spawn_local(Class::Background, async move {
                reply.send(ask_split(&coordinator, region, count).await.map_err(Into::into));
            });
        }
        CoordinatorMessage::SplitDone { shard, is_leader, regions, bytes } => {
            on_split(coordinator, shard, is_leader, regions, bytes)
        }
        CoordinatorMessage::MigrationCommit { ticket, reply } => {
            on_migrated(coordinator, &ticket);
            reply.send(Ok(()));
        }
        CoordinatorMessage::Timestamps { count, reply } => fetch_timestamps(coordinator, count, reply),
        CoordinatorMessage::LogTask { reply } => respond(reply, service::identify(coordinator.clone())),
        CoordinatorMessage::FlushLog { reply } => respond(reply, service::flush(coordinator.clone())),
        CoordinatorMessage::OpenGap { start, end, reply } => {
            respond(reply, gaps::open(coordinator.clone(), start, end))
        }
        CoordinatorMessage::CheckpointLog { start, end, reply } => {
            respond(reply, urgent::checkpoint(coordinator.clone(), start, end))
        }
        CoordinatorMessage::CloseGap { id, logged_at, reply } => {
            respond(reply, gaps::close(coordinator.clone(), id, logged_at))
        }
        CoordinatorMessage::MirrorGap { id, start, end, step, reply } => {
            respond(reply, mirror::gaps::record(coordinator.clone(), id, StoredRange { start, end }, step))
        }
        CoordinatorMessage::RefreshMirror => coordinator.mirror.wake.notify(),
        CoordinatorMessage::ReloadMirror { reply } => {
            let coordinator = coordinator.clone();
            respond(reply, async move { mirror::reload(&coordinator).await.is_ok() })
        }
        CoordinatorMessage::Wait { id, wait, on_deadlock } => add_wait(coordinator, id, wait, on_deadlock),
        CoordinatorMessage::WaitEnded { txn, id } => remove_wait(coordinator, txn, id),
        CoordinatorMessage::Waits { reply } => reply.send(coordinator.detector.list()),
        CoordinatorMessage::Detect { request, reply } => detect(coordinator, *request, reply),
        CoordinatorMessage::StoreAddress { store, lookup, reply } => store_address(coordinator, store, lookup, reply),
        CoordinatorMessage::StoreAt { address, reply } => {
            let coordinator = coordinator.clone();
            executor::spawn_local(Class::Background, async move {
                reply.send(find_store_by_address(&coordinator, &address).await)
            });
        }
        CoordinatorMessage::SnapshotReserve { region, peer, term, reply } => {
            reply.send(reserve_snapshot(coordinator, &region, peer, term).map_err(Into::into));
        }
        CoordinatorMessage::SnapshotRelease { region } => {
            tracing::debug!(%region, "finished or aborted receiving a snapshot");
            coordinator.regions.release_range(region);
            coordinator.balancer.wake();
        }
        CoordinatorMessage::PeerCreated { shard, region, peer, bytes } => {
            on_peer_created(coordinator, shard, &region, peer, bytes)
        }
        CoordinatorMessage::Colocate { source, target, version } => colocate(coordinator, source, target, version),
        CoordinatorMessage::LeaderMissing { shard, peer } => check_stale_peer(coordinator, shard, *peer),
        CoordinatorMessage::LogLost => coordinator.regions.log_lost.notify(),
        CoordinatorMessage::MergedRemotely { shard, region, peer, target } => {
            let coordinator = coordinator.clone();
            executor::spawn_local(Class::Background, async move {
                destroy_stale_source(&coordinator, shard, region, peer, &target).await;
            });
        }
        CoordinatorMessage::RangeChanged { shard, region, bytes } => {
            register_region(coordinator, shard, &region, bytes)
        }
        CoordinatorMessage::PeerDestroyed { region, tombstone } => on_peer_destroyed(coordinator, region, tombstone),
    }
}

fn respond<T: Send + 'static>(reply: Reply<T>, response: impl Future<Output = T> + 'static) {
    executor::spawn_local(Class::Foreground, async move { reply.send(response.await) });
}

async fn ask_split(
    coordinator: &Coordinator,
    region: metapb::Region,
    count: u32,
) -> Result<Vec<pdpb::SplitId>, NodeError> {
    coordinator.pd()?.ask_batch_split(region, count).await.map_err(pd_error)
}

async fn find_store_by_address(coordinator: &Coordinator, address: &str) -> Option<StoreId> {
    let stores = coordinator.pd().ok()?.stores().await.ok()?;
    let has_address =
        |store: &&metapb::Store| store.address == address && store.state() != metapb::StoreState::Tombstone;
    stores.iter().find(has_address).map(|store| store.id.into())
}

fn fetch_timestamps(coordinator: &Rc<Coordinator>, count: u32, reply: Reply<Result<u64, shard::CoordinatorError>>) {
    let coordinator = coordinator.clone();
    executor::spawn_local(Class::Foreground, async move {
        let result = match coordinator.pd() {
            Ok(pd) => pd.timestamps(count).await.map_err(Into::into),
            Err(error) => Err(error.into()),
        };
        reply.send(result);
    });
}
