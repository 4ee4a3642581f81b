//! Store liveness: Up, then Disconnected, then Down.
//!
//! Heartbeats are kept in memory. The time of the last one is persisted, in `metapb.Store.last_heartbeat`, only when a
//! store becomes Disconnected; its next heartbeat clears the field. A new leader continues to count the silence of such
//! a store. For all others it counts from the start of its term, however long there was no leader.

use crate::leader::handle::LeaderState;
use base::UnixTime;
use pd_core::schedule::DISCONNECTED_AFTER;
use proto::metapb::{self, StoreState};
use proto::rpc::Status;
use std::time::Duration;

/// A store's state together with its liveness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
pub(crate) enum StoreStatus {
    Up,
    Disconnected,
    Down,
    Offline,
    Tombstone,
}

impl StoreStatus {
    pub(crate) const ALL: [StoreStatus; 5] = [Self::Up, Self::Disconnected, Self::Down, Self::Offline, Self::Tombstone];

    /// Returns PD's `state_name`.
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }
}

/// Returns the store's silence at `now` according to its metadata; zero unless it was persisted as Disconnected.
pub(super) fn saved_silence(store: &metapb::Store, now: UnixTime) -> Duration {
    match u64::try_from(store.last_heartbeat) {
        Ok(last) if last > 0 => Duration::from_nanos(now.0.saturating_sub(last)).max(DISCONNECTED_AFTER),
        _ => Duration::ZERO,
    }
}

pub(crate) fn store_status(leader_state: &LeaderState, store: &metapb::Store) -> StoreStatus {
    let silence = leader_state.stores.silence(store.id);
    match store.state() {
        StoreState::Up if silence < DISCONNECTED_AFTER => StoreStatus::Up,
        StoreState::Up if silence < leader_state.scheduler().config().max_store_down_time => StoreStatus::Disconnected,
        StoreState::Up => StoreStatus::Down,
        StoreState::Offline => StoreStatus::Offline,
        StoreState::Tombstone => StoreStatus::Tombstone,
    }
}

/// Persists the last heartbeat time of the stores that have become Disconnected.
pub(crate) async fn save_disconnected_stores(leader_state: &LeaderState) -> Result<(), Status> {
    let stores = leader_state.peek().stores();
    for store in stores.iter().filter(|store| store.state() != StoreState::Tombstone && store.last_heartbeat <= 0) {
        leader_state.admit_write().await?;
        let silence = leader_state.stores.silence(store.id);
        if silence >= DISCONNECTED_AFTER {
            tracing::warn!(store = store.id, address = store.address, ?silence, "the store is disconnected");
            let last = leader_state.clock.now().0.saturating_sub(u64::try_from(silence.as_nanos()).unwrap_or(u64::MAX));
            leader_state.write(|state| state.mark_store_disconnected(store.id, UnixTime(last))).await?;
        }
    }
    Ok(())
}
