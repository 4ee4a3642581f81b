//! `/schedulers` and `/scheduler-config`.

use super::encoding::{Query, rfc3339};
use super::regions::parse_id;
use super::{Failure, Reply, json_body, ok, range_jobs};
use crate::leader::LeaderState;
use crate::leader::scheduling::change_settings;
use base::{Instant, UnixTime};
use net::HttpRequest;
use pd_core::schedule::config::{Schedulers, as_batch, as_number};
use pd_core::schedule::{BALANCE_CORE, BALANCE_LEADER, BALANCE_RANGE, BALANCE_REGION, EVICT_LEADER, HOT_REGION, Kind};
use pd_core::state::ClusterError;
use serde_json::{Map, Value, json};
use std::ops::Range;
use std::time::Duration;

/// The longest pause. To stop a scheduler for longer, remove it.
const PAUSE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// `GET /schedulers`: the scheduler names. `status=paused` or `status=disabled` filters them. With
/// `timestamp`, each paused scheduler has the start and the end of its pause.
pub(super) fn list(leader_state: &LeaderState, query: &Query) -> Reply {
    let (scheduler, now) = (leader_state.scheduler(), executor::now());
    let names = scheduler.schedulers();
    match query.text("status") {
        None | Some("") => ok(listed_names(&names)),
        Some("paused") if query.is_set("timestamp") => {
            let to_json = |name: &String| Some(pause_to_json(name, scheduler.pause_period(name, now)?));
            ok(names.iter().filter_map(to_json).collect())
        }
        Some("paused") => {
            let paused: Vec<_> = names.into_iter().filter(|name| scheduler.is_paused(name, now)).collect();
            ok(listed_names(&paused))
        }
        Some("disabled") => {
            let disabled = scheduler.config().schedulers.switches().into_iter().filter(|(_, is_enabled)| !is_enabled);
            ok(disabled.map(|(name, _)| name).collect())
        }
        Some(other) => Err(Failure::bad_request(format!("unknown status {other:?}"))),
    }
}

fn pause_to_json(name: &str, period: &Range<Instant>) -> Value {
    let (now, unix_now) = (executor::now(), executor::unix_time());
    let time = |at: Instant| rfc3339(UnixTime(unix_now.0.saturating_add(at.0).saturating_sub(now.0)));
    json!({ "name": name, "paused_at": time(period.start), "resume_at": time(period.end) })
}

/// Collapses the per-store evict-leader schedulers into one name, as PD lists them.
fn listed_names(names: &[String]) -> Value {
    let mut names: Vec<&str> =
        names.iter().map(|name| evicted_store(name).map_or(name.as_str(), |_| EVICT_LEADER)).collect();
    names.dedup();
    json!(names)
}

/// `GET /schedulers/diagnostic/{name}`: the current status of a balance scheduler.
pub(super) fn diagnose(leader_state: &LeaderState, name: &str) -> Reply {
    let scheduler = leader_state.scheduler();
    let mut plans = scheduler.controller().operators().map(|operator| &operator.plan);
    let is_scheduling = match name {
        BALANCE_LEADER => plans.any(|plan| plan.desc == "balance-leader"),
        BALANCE_REGION => plans.any(|plan| plan.desc == "balance-region"),
        HOT_REGION => plans.any(|plan| plan.kind == Kind::Hot),
        BALANCE_CORE => scheduler.core_operators().running().values().any(|operator| !operator.plan.is_admin),
        _ => return Err(Failure::bad_request(format!("{name} hasn't supported diagnostic"))),
    };
    let status = if !scheduler.schedulers().iter().any(|running| running == name) {
        "disabled"
    } else if scheduler.is_paused(name, executor::now()) {
        "paused"
    } else if is_scheduling {
        "scheduling"
    } else {
        "normal"
    };
    let now = executor::unix_time().seconds();
    ok(json!({ "name": name, "status": status, "summary": "", "timestamp": now }))
}

/// `POST /schedulers` with `{"name": …, "store_id": n}`, or with a range job.
pub(super) async fn add(leader_state: &LeaderState, request: &HttpRequest) -> Reply {
    let body: Value = json_body(request)?;
    let name = body["name"].as_str().ok_or_else(|| Failure::bad_request("missing scheduler name"))?;
    if name == BALANCE_RANGE {
        return range_jobs::add(leader_state, request).await;
    }
    leader_state.admit_write().await?;
    if name == EVICT_LEADER {
        let store = existing_store(leader_state, &body["store_id"])?;
        change_settings(leader_state, |config| config.schedulers.evict_leader.extend([store])).await?;
    } else if Schedulers::default().switches().iter().all(|(known, _)| *known != name) {
        return Err(Failure::bad_request("unknown scheduler"));
    } else if body["store_id"].is_null() || body["store_id"] == 0 {
        // PD's Go client sends 0 for no store.
        change_settings(leader_state, |config| _ = config.schedulers.switch(name, true)).await?;
    } else {
        return Err(Failure::bad_request(format!("{name} applies to all stores; remove store_id")));
    }
    ok(json!("The scheduler is created."))
}

fn existing_store(leader_state: &LeaderState, id: &Value) -> Result<u64, Failure> {
    let id = as_number(id).ok_or_else(|| Failure::bad_request("missing store id"))?;
    leader_state.peek().store(id).map(|_| id).ok_or_else(|| Failure::new(404, ClusterError::StoreNotFound(id)))
}

pub(super) async fn remove(leader_state: &LeaderState, name: &str) -> Reply {
    leader_state.admit_write().await?;
    let runs = leader_state.scheduler().schedulers().iter().any(|running| running == name);
    let evicts = name == EVICT_LEADER && !leader_state.scheduler().config().schedulers.evict_leader.is_empty();
    if !runs && !evicts {
        return Err(Failure::new(404, "scheduler not found"));
    }
    if name == BALANCE_RANGE {
        return range_jobs::cancel_all(leader_state).await;
    }
    let store = evicted_store(name);
    let change = |running: &mut Schedulers| match (name, store) {
        (EVICT_LEADER, _) => running.evict_leader.clear(),
        (_, Some(store)) => drop(running.evict_leader.remove(&store)),
        _ => drop(running.switch(name, false)),
    };
    change_settings(leader_state, |config| change(&mut config.schedulers)).await?;
    ok(json!("The scheduler is removed."))
}

/// `POST /schedulers/{name}` with `{"delay": seconds}`; 0 resumes. The name `all` selects every scheduler.
pub(super) fn pause(leader_state: &LeaderState, name: &str, request: &HttpRequest) -> Reply {
    let period = pause_period(request)?;
    let mut scheduler = leader_state.scheduler_mut();
    // A pause also holds for the range jobs that are added during it.
    let names = scheduler.schedulers().into_iter().chain([BALANCE_RANGE.to_owned()]);
    let chosen: Vec<String> = names.filter(|other| matches_name(other, name)).collect();
    if chosen.is_empty() {
        return Err(Failure::new(404, "scheduler not found"));
    }
    chosen.iter().for_each(|name| scheduler.pause(name, period.clone()));
    ok(json!("Pause or resume the scheduler successfully."))
}

/// Returns the period of the pause that a request asks for.
pub(super) fn pause_period(request: &HttpRequest) -> Result<Range<Instant>, Failure> {
    let body: Value = json_body(request)?;
    let delay = as_number(&body["delay"]).ok_or_else(|| Failure::bad_request("missing pause time"))?;
    let now = executor::now();
    Ok(now..now + Duration::from_secs(delay).min(PAUSE_MAX))
}

fn matches_name(scheduler: &str, name: &str) -> bool {
    name == "all" || scheduler == name || (name == EVICT_LEADER && evicted_store(scheduler).is_some())
}

/// Parses the store id from `evict-leader-scheduler-{id}`.
fn evicted_store(name: &str) -> Option<u64> {
    name.strip_prefix(EVICT_LEADER)?.strip_prefix('-')?.parse().ok()
}

/// `GET /scheduler-config[/{name}/list]`.
pub(super) fn config(leader_state: &LeaderState, path: &[&str]) -> Reply {
    let full_range = || json!([{ "start-key": "", "end-key": "" }]);
    let config = leader_state.settings();
    let evicted = config.schedulers.evict_leader.iter();
    let stores: Map<String, Value> = evicted.map(|store| (store.to_string(), full_range())).collect();
    let mut all = Map::new();
    all.insert(BALANCE_LEADER.into(), json!({ "ranges": full_range(), "batch": config.balance_leader_batch }));
    all.insert(BALANCE_REGION.into(), json!({ "ranges": full_range() }));
    all.extend([HOT_REGION, BALANCE_CORE].map(|name| (name.to_owned(), json!({}))));
    all.insert(EVICT_LEADER.into(), json!({ "store-id-ranges": stores, "batch": config.evict_leader_batch }));
    match path {
        [] => ok(Value::Object(all)),
        [name] | [name, "list"] => ok(all.remove(*name).ok_or_else(|| Failure::new(404, "scheduler not found"))?),
        _ => Err(Failure::not_found()),
    }
}

/// `POST /scheduler-config/{name}/config` with `{"batch": n}`. For `evict-leader-scheduler`, `pd-ctl` also uses this
/// route to add a store, and `DELETE …/delete/{store}` to remove one.
pub(super) async fn set_config(leader_state: &LeaderState, request: &HttpRequest, path: &[&str]) -> Reply {
    match (request.method.as_str(), path) {
        ("POST", [name @ (BALANCE_LEADER | EVICT_LEADER), "config"]) => {
            let body: Value = json_body(request)?;
            if body["name"].as_str().is_some_and(|other| other != *name) {
                return Err(Failure::bad_request(format!("the name in the body must be {name}")));
            }
            match body.get("batch") {
                Some(batch) => set_batch(leader_state, name, batch, body.get("store_id")).await,
                None if *name == EVICT_LEADER => add(leader_state, request).await,
                None => Err(Failure::bad_request("Config item is not found.")),
            }
        }
        ("POST", [HOT_REGION | BALANCE_CORE | BALANCE_RANGE, "config"]) => {
            Err(Failure::bad_request("Config item is not found."))
        }
        ("DELETE", [EVICT_LEADER, "delete", store]) => {
            remove(leader_state, &format!("{EVICT_LEADER}-{}", parse_id(store)?)).await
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
