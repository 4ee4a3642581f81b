//! `/stores`, `/store` and `/labels`.

use super::encoding::{Query, rfc3339};
use super::regions::parse_id;
use super::{Failure, Reply, json_body, ok};
use crate::byte_size::byte_size;
use crate::leader::LeaderState;
use crate::leader::scheduling::change_settings;
use crate::leader::stores::StoreStatsEntry;
use crate::leader::stores::liveness::{StoreStatus, store_status};
use crate::leader::stores::removal::forget_stores;
use base::UnixTime;
use net::HttpRequest;
use pd_core::region_tree::StoreTotals;
use pd_core::schedule::config::{LeaderPolicy, ScheduleConfig, Weight, as_float};
use pd_core::schedule::duration;
use pd_core::schedule::store_limit::Rates;
use pd_core::state::ClusterError;
use proto::metapb::{self, StoreState};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// `/stores`: the stores in the requested states; by default all but tombstones.
pub(super) async fn list(leader_state: &LeaderState, query: &Query) -> Reply {
    select(leader_state, query, &[]).await
}

/// `/stores/check`: like `/stores`, but filters by `state_name`: Up, Disconnected, Down, Offline or Tombstone.
pub(super) async fn check(leader_state: &LeaderState, query: &Query) -> Reply {
    select(leader_state, query, &StoreStatus::ALL).await
}

/// Lists the stores that match a `state` parameter, which names one of `known_statuses` or else a [`StoreState`].
async fn select(leader_state: &LeaderState, query: &Query, known_statuses: &[StoreStatus]) -> Reply {
    let (mut statuses, mut states) = (Vec::new(), Vec::new());
    for name in query.all("state").filter(|name| !name.is_empty()) {
        match known_statuses.iter().find(|status| name.eq_ignore_ascii_case(status.name().as_bytes())) {
            Some(status) => statuses.push(status),
            None => states.push(parse_state(name)?),
        }
    }
    if statuses.is_empty() && states.is_empty() {
        states = vec![StoreState::Up, StoreState::Offline];
    }
    let is_selected = |store: &metapb::Store| {
        states.contains(&store.state()) || statuses.contains(&&store_status(leader_state, store))
    };
    let stores = leader_state.read(|state| state.stores()).await?;
    ok(list_json(leader_state, stores.into_iter().filter(is_selected)))
}

fn parse_state(name: &[u8]) -> Result<StoreState, Failure> {
    match String::from_utf8_lossy(name).to_lowercase().as_str() {
        "0" | "up" => Ok(StoreState::Up),
        "1" | "offline" => Ok(StoreState::Offline),
        "2" | "tombstone" => Ok(StoreState::Tombstone),
        other => Err(Failure::bad_request(format!(
            "unknown state {other:?}; use Up, Offline or Tombstone, or in /stores/check also Disconnected or Down"
        ))),
    }
}

/// Returns the value of a store's label. A store without an `engine` has the engine `tikv`.
pub(super) fn label<'a>(store: &'a metapb::Store, key: &str) -> Option<&'a str> {
    let found = store.labels.iter().find(|label| label.key.eq_ignore_ascii_case(key));
    found.map(|label| label.value.as_str()).or((key == "engine").then_some("tikv"))
}

fn list_json(leader_state: &LeaderState, stores: impl Iterator<Item = metapb::Store>) -> Value {
    let stores: Vec<Value> = stores.map(|store| to_json(leader_state, store)).collect();
    json!({ "count": stores.len(), "stores": stores })
}

/// `/labels`: the distinct labels of all stores.
pub(super) async fn labels(leader_state: &LeaderState) -> Reply {
    let labels = leader_state.read(|state| state.stores()).await?.into_iter().flat_map(|store| store.labels);
    let labels: BTreeSet<(String, String)> = labels.map(|label| (label.key, label.value)).collect();
    ok(labels.into_iter().map(|(key, value)| json!({ "key": key, "value": value })).collect())
}

/// `/labels/stores?name=&value=`: the stores with a label whose key and value contain these strings.
pub(super) async fn by_label(leader_state: &LeaderState, query: &Query) -> Reply {
    let param = |name: &str| query.text(name).unwrap_or_default().to_lowercase();
    let (name, value) = (param("name"), param("value"));
    let is_match = |label: &metapb::StoreLabel| {
        label.key.to_lowercase().contains(&name) && label.value.to_lowercase().contains(&value)
    };
    let stores = leader_state.read(|state| state.stores()).await?;
    ok(list_json(leader_state, stores.into_iter().filter(|store| store.labels.iter().any(is_match))))
}

pub(super) async fn by_id(leader_state: &LeaderState, id: &str) -> Reply {
    let id = parse_id(id)?;
    match leader_state.read(|state| state.store(id)).await? {
        Some(store) => ok(to_json(leader_state, store)),
        None => Err(Failure::new(404, ClusterError::StoreNotFound(id))),
    }
}

/// `POST /store/{id}/label` with `{"key": "value"}`; `force=true` replaces the labels.
pub(super) async fn set_labels(leader_state: &LeaderState, id: &str, request: &HttpRequest, query: &Query) -> Reply {
    let id = parse_id(id)?;
    let labels: BTreeMap<String, String> = json_body(request)?;
    let labels: Vec<_> = labels.into_iter().map(|(key, value)| metapb::StoreLabel { key, value }).collect();
    let force = query.is_set("force");
    leader_state.write(|state| state.set_labels(id, &labels, force)).await?.map_err(failure)?;
    ok(json!("The store's label is updated."))
}

/// `DELETE /store/{id}/label` with the label's key, a JSON string.
pub(super) async fn delete_label(leader_state: &LeaderState, id: &str, request: &HttpRequest) -> Reply {
    let id = parse_id(id)?;
    let key: String = json_body(request)?;
    // An empty value deletes the label.
    let label = metapb::StoreLabel { key: key.clone(), value: String::new() };
    leader_state.write(|state| state.set_labels(id, &[label], false)).await?.map_err(failure)?;
    ok(json!(format!("The label {key} is deleted for store {id}.")))
}

/// `POST /store/{id}/state?state=Up|Offline`.
pub(super) async fn set_state(leader_state: &LeaderState, id: &str, query: &Query) -> Reply {
    let id = parse_id(id)?;
    let outcome = match query.text("state") {
        Some("Up") => leader_state.write(|state| state.up_store(id)).await?,
        Some("Offline") => leader_state.write(|state| state.remove_store(id, false)).await?,
        other => return Err(Failure::bad_request(format!("invalid state {:?}", other.unwrap_or_default()))),
    };
    outcome.map_err(failure)?;
    ok(json!("The store's state is updated."))
}

/// `DELETE /store/{id}`. Fails if too few stores would remain, unless `force` marks it as physically destroyed.
pub(super) async fn remove(leader_state: &LeaderState, id: &str, query: &Query) -> Reply {
    let id = parse_id(id)?;
    let force = query.is_set("force");
    leader_state.admit_write().await?;
    let stores = leader_state.peek().stores();
    let up: Vec<u64> = stores.iter().filter(|store| store.state() == StoreState::Up).map(|store| store.id).collect();
    let (left, need) = (up.len().saturating_sub(1) as u64, leader_state.settings().max_replicas);
    if !force && up.contains(&id) && left < need {
        let text = format!("can not remove store {id} since the number of up stores would be {left} while need {need}");
        return Err(Failure::bad_request(text));
    }
    leader_state.write(|state| state.remove_store(id, force)).await?.map_err(failure)?;
    super::schedulers::ok_unless_halted(leader_state, "The store is set as Offline.")
}

/// `DELETE /stores/remove-tombstone`. Keeps the tombstones on which a region still has a peer.
pub(super) async fn remove_tombstones(leader_state: &LeaderState) -> Reply {
    let is_referenced = |id| leader_state.regions.tree().has_peer_on(id);
    let (referenced, removed) = leader_state.write(|state| state.remove_tombstones(is_referenced)).await?;
    forget_stores(leader_state, &removed).await?;
    if referenced.is_empty() {
        return ok(json!("Remove tombstone successfully."));
    }
    let referenced: Vec<String> = referenced.iter().map(u64::to_string).collect();
    Err(Failure::new(500, format!("failed stores: {}", referenced.join(", "))))
}

/// `GET /stores/limit`. `type` selects one of the two limits.
pub(super) async fn limits(leader_state: &LeaderState, query: &Query) -> Reply {
    let mut stores = leader_state.read(|state| state.stores()).await?;
    stores.retain(|store| query.is_set("include_tombstone") || store.state() != StoreState::Tombstone);
    let limits = |store: u64| {
        let both = leader_state.settings().rates(store).to_json();
        match query.text("type") {
            None | Some("") => both,
            Some(kind) => json!({ kind: both[kind] }),
        }
    };
    ok(stores.iter().map(|store| (store.id.to_string(), limits(store.id))).collect())
}

/// Returns the store limits of all stores except tombstones.
pub(super) fn limits_of(config: &ScheduleConfig, stores: &[metapb::Store]) -> Value {
    let live = stores.iter().filter(|store| store.state() != StoreState::Tombstone);
    live.map(|store| (store.id.to_string(), config.rates(store.id).to_json())).collect()
}

/// `POST /store/{id}/limit` and `/stores/limit` with `{"rate": n, "type": "add-peer" | "remove-peer"}`. Without a type,
/// sets both limits. `"labels": {key: value}` selects stores.
pub(super) async fn set_limit(leader_state: &LeaderState, id: Option<&str>, request: &HttpRequest) -> Reply {
    leader_state.admit_write().await?;
    let body: Value = json_body(request)?;
    let ids = match id {
        Some(id) => Some(vec![existing_store(leader_state, id)?]),
        None => body.get("labels").map(|labels| labelled_stores(leader_state, labels)).transpose()?,
    };
    let rate = as_float(&body["rate"]).filter(|rate| *rate > 0.0);
    let rate = rate.ok_or_else(|| Failure::bad_request("rate should be a number that > 0."))?;
    let (add, remove) = match body["type"].as_str() {
        None => (true, true),
        Some("add-peer") => (true, false),
        Some("remove-peer") => (false, true),
        Some(other) => return Err(Failure::bad_request(format!("unknown type {other:?}"))),
    };
    let set = |rates: &mut Rates| {
        if add {
            rates.add_peer = rate;
        }
        if remove {
            rates.remove_peer = rate;
        }
    };
    change_settings(leader_state, |config| match ids {
        Some(ids) => {
            for id in ids {
                set(config.store_limit.entry(id).or_insert(config.default_store_limit));
            }
        }
        None => {
            set(&mut config.default_store_limit);
            config.store_limit.values_mut().for_each(set);
        }
    })
    .await?;
    ok(json!("The store's limit is updated."))
}

/// Returns the stores that have any of the labels, as PD does. Fails if there is none.
fn labelled_stores(leader_state: &LeaderState, labels: &Value) -> Result<Vec<u64>, Failure> {
    let is_match = |store: &&metapb::Store| {
        let mut labels = labels.as_object().into_iter().flatten();
        store.state() != StoreState::Tombstone
            && labels.any(|(key, value)| label(store, key).is_some_and(|own| value == own))
    };
    let ids: Vec<u64> = leader_state.peek().stores().iter().filter(is_match).map(|store| store.id).collect();
    if ids.is_empty() {
        return Err(Failure::bad_request(format!(
            "no store has one of the labels {labels}; `basalt ctl store` lists them"
        )));
    }
    Ok(ids)
}

/// `POST /store/{id}/weight` with `{"leader": n, "region": n}`.
pub(super) async fn set_weight(leader_state: &LeaderState, id: &str, request: &HttpRequest) -> Reply {
    leader_state.admit_write().await?;
    let id = existing_store(leader_state, id)?;
    let body: Value = json_body(request)?;
    let field =
        |name: &str| as_float(&body[name]).ok_or_else(|| Failure::bad_request(format!("bad format {name} weight")));
    let weight = Weight { leader: field("leader")?, region: field("region")? };
    change_settings(leader_state, |config| config.store_weight.extend([(id, weight)])).await?;
    ok(json!("The store's weight is updated."))
}

fn existing_store(leader_state: &LeaderState, id: &str) -> Result<u64, Failure> {
    let id = parse_id(id)?;
    leader_state.peek().store(id).map(|store| store.id).ok_or_else(|| failure(ClusterError::StoreNotFound(id)))
}

fn failure(error: ClusterError) -> Failure {
    let status = match error {
        ClusterError::StoreNotFound(_) => 404,
        ClusterError::Tombstone => 410,
        _ => 400,
    };
    Failure::new(status, error)
}

fn to_json(leader_state: &LeaderState, store: metapb::Store) -> Value {
    let report = leader_state.stores.report(store.id);
    let (region_tree, empty) = (leader_state.regions.tree(), StoreTotals::default());
    let totals = region_tree.store_totals(store.id).unwrap_or(&empty);
    let store = leader_state.stores.with_heartbeat(store);
    let labels: Vec<Value> =
        store.labels.iter().map(|label| json!({ "key": label.key, "value": label.value })).collect();
    let mut status = status(&report, store.last_heartbeat, totals, leader_state.settings().weight(store.id));
    if leader_state.settings().leader_schedule_policy == LeaderPolicy::Size {
        status["leader_score"] = json!(totals.leader_size_mib);
    }
    // The state's name hides that a store which is being removed sends no heartbeats.
    if leader_state.stores.silence(store.id) >= pd_core::schedule::DISCONNECTED_AFTER {
        status["is_silent"] = json!(true);
    }
    if let Some(progress) = leader_state.scheduler().evacuation(executor::now(), &region_tree, store.id) {
        status["evacuation"] = json!(progress);
        status["evacuation"]["summary"] = json!(progress.to_string());
    }
    json!({
        "store": {
            "id": store.id,
            "address": store.address,
            "labels": labels,
            "version": store.version,
            "peer_address": store.peer_address,
            "status_address": store.status_address,
            "git_hash": store.git_hash,
            "start_timestamp": store.start_timestamp,
            "deploy_path": store.deploy_path,
            "last_heartbeat": store.last_heartbeat,
            "node_state": store.node_state,
            "state": store.state,
            "state_name": store_status(leader_state, &store).name(),
            "node_state_name": store.node_state().as_str_name(),
        },
        "status": status,
    })
}

fn status(report: &StoreStatsEntry, last_heartbeat: i64, totals: &StoreTotals, weight: Weight) -> Value {
    let stats = &report.stats;
    let mut status = json!({
        "capacity": byte_size(stats.capacity),
        "available": byte_size(stats.available),
        "used_size": byte_size(stats.used_size),
        "leader_count": totals.leaders(),
        "leader_weight": weight.leader,
        "leader_score": totals.leaders(),
        "leader_size": totals.leader_size_mib,
        "region_count": totals.regions(),
        "region_weight": weight.region,
        "region_score": totals.region_size_mib,
        "region_size": totals.region_size_mib,
        "slow_score": stats.slow_score,
        "sending_snap_count": stats.sending_snap_count,
        "receiving_snap_count": stats.receiving_snap_count,
        "is_busy": stats.is_busy,
        "is_apply_busy": stats.is_apply_busy,
        "is_stopping": stats.is_stopping,
    });
    if totals.leaderless > 0 {
        // A new PD leader learns the regions' leaders from their heartbeats. Until then, `leader_count` is too low.
        status["unknown_leader_count"] = json!(totals.leaderless);
    }
    if stats.start_time > 0 {
        let start = UnixTime(u64::from(stats.start_time) * 1_000_000_000);
        status["start_ts"] = json!(rfc3339(start));
        status["uptime"] = json!(duration::print(Duration::from_nanos(report.heartbeat_ns.saturating_sub(start.0))));
    }
    if last_heartbeat > 0 {
        status["last_heartbeat_ts"] = json!(rfc3339(UnixTime(last_heartbeat.unsigned_abs())));
    }
    status
}
