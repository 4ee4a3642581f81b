//! `/scheduler-config`.

use super::encoding::segment_text;
use super::regions::parse_id;
use super::schedulers::{add_store, existing_store, remove};
use super::{Failure, Reply, json_body, ok, scatter_ranges};
use crate::leader::LeaderState;
use crate::leader::scheduling::change_settings;
use net::HttpRequest;
use pd_core::schedule::config::{ConfigError, as_batch};
use pd_core::schedule::{
    BALANCE_CORE, BALANCE_LEADER, BALANCE_RANGE, BALANCE_REGION, EVICT_LEADER, EVICT_SLOW_STORE, GRANT_LEADER,
    HOT_REGION, SCATTER_RANGE,
};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

const NO_ITEM: &str = "Config item is not found.";

/// `GET /scheduler-config[/{name}/list]`.
pub(super) fn get(leader_state: &LeaderState, path: &[&str]) -> Reply {
    let full_range = || json!([{ "start-key": "", "end-key": "" }]);
    let ranges_of = |stores: &BTreeSet<u64>| Value::from_iter(stores.iter().map(|id| (id.to_string(), full_range())));
    let slow_stores = Vec::from_iter(leader_state.scheduler().evicted_slow_store(executor::now()));
    let config = leader_state.settings();
    let (evicted, granted) = (ranges_of(&config.schedulers.evict_leader), ranges_of(&config.schedulers.grant_leader));
    let mut all = Map::new();
    all.insert(BALANCE_LEADER.into(), json!({ "ranges": full_range(), "batch": config.balance_leader_batch }));
    all.insert(BALANCE_REGION.into(), json!({ "ranges": full_range() }));
    all.insert(HOT_REGION.into(), config.hot_thresholds.to_json());
    all.insert(BALANCE_CORE.into(), json!({}));
    all.insert(EVICT_LEADER.into(), json!({ "store-id-ranges": evicted, "batch": config.evict_leader_batch }));
    all.insert(GRANT_LEADER.into(), json!({ "store-id-ranges": granted }));
    all.insert(EVICT_SLOW_STORE.into(), json!({ "evict-stores": slow_stores }));
    for (name, range) in &config.scatter_ranges {
        let mut listed = json!(range);
        listed["range-name"] = json!(name);
        all.insert(format!("{SCATTER_RANGE}-{name}"), listed);
    }
    match path {
        [] => ok(Value::Object(all)),
        [name] | [name, "list"] => {
            ok(all.remove(&segment_text(name)).ok_or_else(|| Failure::new(404, "scheduler not found"))?)
        }
        _ => Err(Failure::not_found()),
    }
}

/// `POST /scheduler-config/{name}/config` with items. For evict-leader and grant-leader, `pd-ctl` also uses this route
/// to add a store, and `DELETE …/delete/{store}` to remove one.
pub(super) async fn change(leader_state: &LeaderState, request: &HttpRequest, path: &[&str]) -> Reply {
    match (request.method.as_str(), path) {
        ("POST", [name @ (BALANCE_LEADER | EVICT_LEADER | GRANT_LEADER), "config"]) => {
            let body: Value = json_body(request)?;
            if body["name"].as_str().is_some_and(|other| other != *name) {
                return Err(Failure::bad_request(format!("the name in the body must be {name}")));
            }
            match body.get("batch") {
                Some(batch) => set_batch(leader_state, name, batch, body.get("store_id")).await,
                None if *name == BALANCE_LEADER => Err(Failure::bad_request(NO_ITEM)),
                None => add_store(leader_state, name, &body["store_id"]).await,
            }
        }
        ("POST", [HOT_REGION, "config"]) => set_hot_thresholds(leader_state, json_body(request)?).await,
        ("POST", [BALANCE_CORE | BALANCE_RANGE | EVICT_SLOW_STORE, "config"]) => Err(Failure::bad_request(NO_ITEM)),
        ("POST", [name, "config"]) if scatter_ranges::range_name(name).is_some() => {
            Err(Failure::bad_request("a range cannot be changed; remove the scheduler and add it again"))
        }
        ("DELETE", [name @ (EVICT_LEADER | GRANT_LEADER), "delete", store]) => {
            remove(leader_state, &format!("{name}-{}", parse_id(store)?)).await
        }
        _ => Err(Failure::not_found()),
    }
}

/// Also starts the eviction from `store`.
async fn set_batch(leader_state: &LeaderState, name: &str, batch: &Value, store: Option<&Value>) -> Reply {
    let bad = || Failure::bad_request("invalid batch size which should be an integer between 1 and 10");
    let batch = as_batch(batch).ok_or_else(bad)?;
    leader_state.admit_write().await?;
    let store = store.map(|id| existing_store(leader_state, id)).transpose()?;
    change_settings(leader_state, |config| match name {
        EVICT_LEADER => {
            config.evict_leader_batch = batch;
            config.schedulers.evict_leader.extend(store);
        }
        _ => config.balance_leader_batch = batch,
    })
    .await?;
    ok(json!("Config is updated."))
}

async fn set_hot_thresholds(leader_state: &LeaderState, items: Map<String, Value>) -> Reply {
    leader_state.admit_write().await?;
    let mut thresholds = leader_state.settings().hot_thresholds;
    if items.is_empty() {
        return Err(Failure::bad_request(NO_ITEM));
    }
    for (name, value) in &items {
        thresholds.set(name, value).map_err(|error| match error {
            ConfigError::Unknown(_) => {
                Failure::bad_request(format!("{NO_ITEM} There is no {name} among {}", thresholds.to_json()))
            }
            _ => Failure::bad_request(error),
        })?;
    }
    change_settings(leader_state, |config| config.hot_thresholds = thresholds).await?;
    ok(json!("Config is updated."))
}
