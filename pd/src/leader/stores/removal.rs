//! The last steps of a store's removal: it becomes a tombstone, and is then forgotten.

use crate::leader::LeaderState;
use crate::leader::scheduling::change_settings;
use proto::metapb::StoreState;
use proto::rpc::Status;
use std::time::Duration;

/// An Offline store without peers becomes a tombstone after this much silence, without its own confirmation.
const TOMBSTONE_AFTER_SILENCE: Duration = Duration::from_secs(20);

pub(crate) async fn tombstone_silent_stores(leader_state: &LeaderState) -> Result<(), Status> {
    let now = executor::now();
    let empty: Vec<u64> = {
        let (scheduler, region_tree) = (leader_state.scheduler(), leader_state.regions.tree());
        let offline = scheduler.stores().values().filter(|store| store.state == StoreState::Offline);
        let silent = offline.filter(|store| now.since(store.last_heartbeat) >= TOMBSTONE_AFTER_SILENCE);
        silent.map(|store| store.id).filter(|id| !region_tree.has_peer_on(*id)).collect()
    };
    for store in empty {
        leader_state.admit_write().await?;
        if leader_state.stores.silence(store) >= TOMBSTONE_AFTER_SILENCE {
            tracing::info!(store, "marking a silent Offline store without peers as Tombstone");
            tombstone_if_empty(leader_state, store).await?;
        }
    }
    Ok(())
}

/// Drops the reports and the per-store settings of removed stores.
pub(crate) async fn forget_stores(leader_state: &LeaderState, stores: &[u64]) -> Result<(), Status> {
    if stores.is_empty() {
        return Ok(());
    }
    for store in stores {
        leader_state.stores.reports.borrow_mut().remove(store);
        leader_state.regions.forget_store(*store);
    }
    change_settings(leader_state, |config| stores.iter().for_each(|store| config.remove_store(*store))).await
}

/// Turns an Offline store into a tombstone, unless a region has a peer on it.
pub(crate) async fn tombstone_if_empty(leader_state: &LeaderState, store: u64) -> Result<(), Status> {
    leader_state
        .write(|state| {
            if !leader_state.regions.tree().has_peer_on(store) {
                state.tombstone_store(store);
            }
        })
        .await
}
