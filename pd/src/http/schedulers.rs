//! `/schedulers`.

use super::encoding::{Query, rfc3339};
use super::{Failure, Reply, json_body, ok, range_jobs, scatter_ranges};
use crate::leader::LeaderState;
use crate::leader::scheduling::change_settings;
use base::UnixTime;
use net::HttpRequest;
use pd_core::schedule::config::{ScheduleConfig, Schedulers, as_number};
use pd_core::schedule::{
    BALANCE_CORE, BALANCE_LEADER, BALANCE_RANGE, BALANCE_REGION, EVICT_LEADER, EVICT_SLOW_STORE, GRANT_LEADER,
    HOT_REGION, Kind,
};
use pd_core::state::ClusterError;
use serde_json::{Value, json};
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
            let to_json = |name: &String| {
                let period = scheduler.config().pauses.get(name).filter(|_| scheduler.is_paused(name, now))?;
                Some(json!({ "name": name, "paused_at": rfc3339(period.start), "resume_at": rfc3339(period.end) }))
            };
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

/// Collapses the per-store evict-leader schedulers into one name, as PD lists them.
fn listed_names(names: &[String]) -> Value {
    let mut names: Vec<&str> =
        names.iter().map(|name| store_of(name, EVICT_LEADER).map_or(name.as_str(), |_| EVICT_LEADER)).collect();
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
    } else if scheduler.config().halt_scheduling {
        "halted"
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

/// `POST /schedulers` with `{"name": …, "store_id": n}`, or with a key range.
pub(super) async fn add(leader_state: &LeaderState, request: &HttpRequest) -> Reply {
    let body: Value = json_body(request)?;
    let name = body["name"].as_str().ok_or_else(|| Failure::bad_request("missing scheduler name"))?;
    if name == BALANCE_RANGE {
        return range_jobs::add(leader_state, request).await;
    }
    if scatter_ranges::NAMES.contains(&name) {
        return scatter_ranges::add(leader_state, request).await;
    }
    leader_state.admit_write().await?;
    if name == EVICT_LEADER || name == GRANT_LEADER {
        return add_store(leader_state, name, &body["store_id"]).await;
    } else if !Schedulers::default().switch(name, true) {
        return Err(Failure::bad_request("unknown scheduler"));
    } else if body["store_id"].is_null() || body["store_id"] == 0 {
        // PD's Go client sends 0 for no store.
        change_settings(leader_state, |config| _ = config.schedulers.switch(name, true)).await?;
    } else {
        return Err(Failure::bad_request(format!("{name} applies to all stores; remove store_id")));
    }
    ok_unless_halted(leader_state, "The scheduler is created.")
}

/// Adds a store to evict-leader or to grant-leader. It may have both, so that a rolling restart can evict any store.
pub(super) async fn add_store(leader_state: &LeaderState, name: &str, store: &Value) -> Reply {
    leader_state.admit_write().await?;
    let store = existing_store(leader_state, store)?;
    change_settings(leader_state, |config| match name {
        EVICT_LEADER => config.schedulers.evict_leader.extend([store]),
        _ => config.schedulers.grant_leader.extend([store]),
    })
    .await?;
    if name == GRANT_LEADER && leader_state.settings().schedulers.evict_leader.contains(&store) {
        return ok_unless_halted(leader_state, "The scheduler is created. It waits until the store's eviction ends.");
    }
    ok_unless_halted(leader_state, "The scheduler is created.")
}

/// Confirms a change that only scheduling carries out, and says so if that is halted.
pub(super) fn ok_unless_halted(leader_state: &LeaderState, message: &str) -> Reply {
    let note =
        if leader_state.settings().halt_scheduling { " Nothing moves while halt-scheduling is set." } else { "" };
    ok(json!(format!("{message}{note}")))
}

pub(super) fn existing_store(leader_state: &LeaderState, id: &Value) -> Result<u64, Failure> {
    let id = as_number(id).ok_or_else(|| Failure::bad_request("missing store id"))?;
    leader_state.peek().store(id).map(|_| id).ok_or_else(|| Failure::new(404, ClusterError::StoreNotFound(id)))
}

/// `DELETE /schedulers/{name}`. It also ends the scheduler's pause.
pub(super) async fn remove(leader_state: &LeaderState, name: &str) -> Reply {
    leader_state.admit_write().await?;
    let running = leader_state.scheduler().schedulers();
    if name == BALANCE_RANGE && running.iter().any(|other| other == name) {
        return range_jobs::cancel_all(leader_state).await;
    }
    let mut config = leader_state.settings().clone();
    remove_from(&mut config, name);
    if config == *leader_state.settings() {
        return Err(Failure::new(404, "scheduler not found"));
    }
    let ends_grants = name.starts_with(GRANT_LEADER) && config.schedulers.grant_leader.is_empty();
    config.pauses.retain(|paused, _| !(matches_name(paused, name) || (ends_grants && paused == GRANT_LEADER)));
    change_settings(leader_state, |current| *current = config).await?;
    let note = if name == EVICT_SLOW_STORE { " A slow node still gives up its leaders." } else { "" };
    ok(json!(format!("The scheduler is removed.{note}")))
}

fn remove_from(config: &mut ScheduleConfig, name: &str) {
    let running = &mut config.schedulers;
    for (scheduler, stores) in [(EVICT_LEADER, &mut running.evict_leader), (GRANT_LEADER, &mut running.grant_leader)] {
        stores.retain(|store| name != scheduler && store_of(name, scheduler) != Some(*store));
    }
    running.switch(name, false);
    config.scatter_ranges.retain(|range, _| scatter_ranges::range_name(name) != Some(range.as_str()));
}

/// `POST /schedulers/{name}` with `{"delay": seconds}`; 0 resumes. The name `all` selects every scheduler.
pub(super) async fn pause(leader_state: &LeaderState, name: &str, request: &HttpRequest) -> Reply {
    // A pause also holds for the range jobs that are added during it.
    let names = leader_state.scheduler().schedulers().into_iter().chain([BALANCE_RANGE.to_owned()]);
    let chosen: Vec<String> = names.filter(|other| name == "all" || matches_name(other, name)).collect();
    if chosen.is_empty() {
        return Err(Failure::new(404, "scheduler not found"));
    }
    set_pauses(leader_state, chosen, request).await?;
    ok(json!("Pause or resume the scheduler successfully."))
}

/// Stores the pause that a request asks for. Returns false if it resumes instead.
pub(super) async fn set_pauses(
    leader_state: &LeaderState,
    names: Vec<String>,
    request: &HttpRequest,
) -> Result<bool, Failure> {
    let body: Value = json_body(request)?;
    let delay = as_number(&body["delay"]).ok_or_else(|| Failure::bad_request("missing pause time"))?;
    let now = leader_state.clock.now();
    let until = UnixTime(now.0 + delay.min(PAUSE_MAX.as_secs()) * 1_000_000_000);
    change_settings(leader_state, |config| {
        config.pauses.extend(names.into_iter().map(|name| (name, now..until)));
        config.pauses.retain(|_, period| period.end > now);
    })
    .await?;
    Ok(delay > 0)
}

/// Returns whether a request's `name` selects the running `scheduler`.
fn matches_name(scheduler: &str, name: &str) -> bool {
    let range = scatter_ranges::range_name(scheduler);
    scheduler == name
        || (name == EVICT_LEADER && store_of(scheduler, EVICT_LEADER).is_some())
        || (range.is_some() && range == scatter_ranges::range_name(name))
}

/// Parses the store id from `{scheduler}-{id}`.
fn store_of(name: &str, scheduler: &str) -> Option<u64> {
    name.strip_prefix(scheduler)?.strip_prefix('-')?.parse().ok()
}
