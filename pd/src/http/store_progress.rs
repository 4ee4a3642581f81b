//! `/stores/progress`: how far the removal of stores has come.

use super::encoding::Query;
use super::{Failure, Reply, ok};
use crate::leader::LeaderState;
use proto::metapb::StoreState;
use serde_json::json;

/// The only action. PD's other one is `preparing`, but a new store serves at once.
const REMOVING: &str = "removing";

struct Progress {
    fraction: f64,
    mib_per_second: f64,
    /// As in PD, the largest number stands for an unknown time.
    left_seconds: f64,
}

/// With `id`, reports one store. With `action`, reports the mean of all stores, and the time until the last is empty.
pub(super) async fn get(leader_state: &LeaderState, query: &Query) -> Reply {
    let (id, action) = (query.unsigned("id"), query.text("action").filter(|action| !action.is_empty()));
    if id.is_none() && action.is_none() {
        return Err(Failure::bad_request("need query parameters"));
    }
    let mut stores = leader_state.read(|state| state.stores()).await?;
    stores.retain(|store| store.state() == StoreState::Offline && id.is_none_or(|id| id == store.id));
    if stores.is_empty() || action.is_some_and(|action| action != REMOVING) {
        return Err(Failure::new(404, "no progress found; only a store that is being removed has one"));
    }
    let all: Vec<Progress> = stores.iter().map(|store| progress(leader_state, store.id)).collect();
    let mean = |figure: fn(&Progress) -> f64| all.iter().map(figure).sum::<f64>() / all.len() as f64;
    let mut response = json!({
        "action": REMOVING,
        "progress": mean(|progress| progress.fraction),
        "current_speed": mean(|progress| progress.mib_per_second),
        "left_seconds": all.iter().map(|progress| progress.left_seconds).fold(0.0, f64::max),
    });
    if let Some(id) = id {
        response["store_id"] = json!(id);
    }
    ok(response)
}

fn progress(leader_state: &LeaderState, store: u64) -> Progress {
    let region_tree = leader_state.regions.tree();
    if !region_tree.has_peer_on(store) {
        return Progress { fraction: 1.0, mib_per_second: 0.0, left_seconds: 0.0 };
    }
    // The scheduler notices a removal with its next tick.
    let found = leader_state.scheduler().evacuation(executor::now(), &region_tree, store);
    found.map_or(Progress { fraction: 0.0, mib_per_second: 0.0, left_seconds: f64::MAX }, |found| Progress {
        fraction: found.fraction(),
        mib_per_second: found.mib_per_second(),
        left_seconds: found.left_seconds().map_or(f64::MAX, |seconds| seconds as f64),
    })
}
