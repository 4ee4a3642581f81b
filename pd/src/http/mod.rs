//! The routes of PD's REST API that the leader serves, in the formats that `pd-ctl` expects. The routes that any member
//! serves are in `crate::member::http`.

mod admin;
mod affinity_groups;
mod authorization;
mod checkers;
mod encoding;
mod hot;
pub(crate) mod inputs;
mod keyspaces;
mod maintenance;
mod operators;
pub(crate) mod process;
mod range_jobs;
mod region_labels;
mod region_stats;
mod regions;
mod resource_manager;
mod rules;
mod scatter_ranges;
mod scheduler_config;
mod schedulers;
mod settings;
mod store_progress;
mod stores;
mod unsafe_recovery;

use crate::console;
use crate::leader::LeaderState;
use crate::leader::regions::resolved_ts::resolved_ts_by_store;
use encoding::{Query, segment_text, unescape};
use net::{HttpRequest, HttpResponse};
use pd_core::schedule::BALANCE_RANGE;
use pd_core::state::{GcScope, State};
use proto::metapb::StoreState;
use regions::parse_id;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Handles a request on the leader.
pub(crate) async fn handle(leader_state: Rc<LeaderState>, request: &HttpRequest) -> HttpResponse {
    route(&leader_state, request).await.unwrap_or_else(Failure::into_response)
}

/// An error response.
#[derive(Debug)]
struct Failure {
    status: u16,
    text: String,
}

impl Failure {
    fn new(status: u16, text: impl ToString) -> Failure {
        Failure { status, text: text.to_string() }
    }

    fn not_found() -> Failure {
        Failure::new(404, "404 page not found")
    }

    fn bad_request(text: impl ToString) -> Failure {
        Failure::new(400, text)
    }

    fn not_hex() -> Failure {
        Failure::bad_request("the key is not hexadecimal")
    }

    /// PD sends errors as JSON strings.
    fn into_response(self) -> HttpResponse {
        HttpResponse::json(self.status, Value::from(self.text).to_string())
    }
}

impl From<proto::rpc::Status> for Failure {
    fn from(status: proto::rpc::Status) -> Failure {
        Failure::new(503, status.message)
    }
}

type Reply = Result<HttpResponse, Failure>;

fn ok(value: Value) -> Reply {
    Ok(HttpResponse::json(200, value.to_string()))
}

/// Like [`ok`], but encodes and frees the value on the blocking pool.
async fn ok_large(value: Value) -> Reply {
    Ok(HttpResponse::json(200, executor::blocking(executor::Class::Background, move || value.to_string()).await))
}

fn json_body<'a, T: serde::Deserialize<'a>>(request: &'a HttpRequest) -> Result<T, Failure> {
    serde_json::from_slice(&request.body).map_err(Failure::bad_request)
}

async fn route(leader_state: &Rc<LeaderState>, request: &HttpRequest) -> Reply {
    let path = request.path.trim_end_matches('/');
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    let query = Query::parse(&request.query);
    match (request.method.as_str(), parts.as_slice()) {
        (_, ["pd", "api", "v1", "config", "region-label", rest @ ..]) => {
            region_labels::route(leader_state, request, rest).await
        }
        ("GET", ["pd", "api", "v1", rest @ ..]) => get(leader_state, rest, &query).await,
        (_, ["pd", "api", "v1", rest @ ..]) => change(leader_state, request, rest, &query).await,
        (_, ["pd", "api", "v2", "keyspaces", rest @ ..]) => keyspaces::route(leader_state, request, rest, &query).await,
        (_, ["pd", "api", "v2", "maintenance", rest @ ..]) => maintenance::route(leader_state, request, rest).await,
        (_, ["pd", "api", "v2", "affinity-groups", rest @ ..]) => {
            affinity_groups::route(leader_state, request, rest, &query).await
        }
        (_, ["resource-manager", "api", "v1", "config", rest @ ..]) => {
            resource_manager::route(leader_state, request, rest, &query).await
        }
        ("GET", ["basalt", "user"]) => authorization::own_roles(request),
        (_, ["basalt", "authorization"]) => authorization::route(leader_state, request).await,
        ("GET", ["console", "data", "state"]) => ok_large(console::state(leader_state).await).await,
        ("GET", ["console", "data", "heat-map"]) => ok(console::heat_map(leader_state)),
        ("GET", ["console", "data", "usage"]) => ok(console::usage(leader_state).await),
        _ => Err(Failure::not_found()),
    }
}

async fn get(leader_state: &Rc<LeaderState>, path: &[&str], query: &Query) -> Reply {
    match path {
        ["cluster"] => cluster(leader_state).await,
        ["cluster", "status"] => cluster_status(leader_state).await,
        ["min-resolved-ts", rest @ ..] => min_resolved_ts(leader_state, rest, query),
        ["gc", "safepoint"] => gc_safe_point(leader_state).await,
        ["stores", "limit"] => stores::limits(leader_state, query).await,
        ["stores"] => stores::list(leader_state, query).await,
        ["stores", "progress"] => store_progress::get(leader_state, query).await,
        ["stores", "check"] => stores::check(leader_state, query).await,
        ["store", id] => stores::by_id(leader_state, id).await,
        ["labels"] => stores::labels(leader_state).await,
        ["labels", "stores"] => stores::by_label(leader_state, query).await,
        ["regions", "replicated"] => rules::replicated(leader_state, query).await,
        ["regions", rest @ ..] => regions::list(leader_state, rest, query).await,
        ["region", "id", id] => regions::by_id(leader_state, id),
        ["region", "id", id, rest @ ..] => region_labels::of_region(leader_state, id, rest).await,
        ["region", "key", key] => regions::by_key(leader_state, key, query),
        ["stats", "region"] => region_stats::get(leader_state, query).await,
        ["hotspot", rest @ ..] => hot::get(leader_state, rest, query).await,
        ["operators"] => operators::list(leader_state, query),
        ["operators", "records"] => operators::records(leader_state, query),
        ["operators", region] => operators::by_region(leader_state, region),
        ["checker", name] => checkers::status(leader_state, name),
        ["schedulers"] => schedulers::list(leader_state, query),
        ["schedulers", "diagnostic", name] => schedulers::diagnose(leader_state, name),
        ["scheduler-config", BALANCE_RANGE] | ["scheduler-config", BALANCE_RANGE, "list"] => {
            range_jobs::list(leader_state).await
        }
        ["scheduler-config", rest @ ..] => scheduler_config::get(leader_state, rest),
        ["config", "rules", "region", id, "detail"] => rules::fit(leader_state, id),
        ["config", rest @ ..] if rules::is_route(rest) => rules::get(leader_state, rest).await,
        ["config", rest @ ..] => settings::get(leader_state, rest),
        ["replication_mode", "status"] => {
            let sync = json!({ "label_key": "", "state": "", "acid_consistent": false });
            ok(json!({ "mode": "majority", "dr-auto-sync": sync }))
        }
        ["admin", rest @ ..] => admin::get(leader_state, rest).await,
        _ => Err(Failure::not_found()),
    }
}

async fn change(leader_state: &Rc<LeaderState>, request: &HttpRequest, path: &[&str], query: &Query) -> Reply {
    match (request.method.as_str(), path) {
        ("POST", ["store", id, "label"]) => stores::set_labels(leader_state, id, request, query).await,
        ("DELETE", ["store", id, "label"]) => stores::delete_label(leader_state, id, request).await,
        ("POST", ["store", id, "state"]) => stores::set_state(leader_state, id, query).await,
        ("POST", ["store", id, "weight"]) => stores::set_weight(leader_state, id, request).await,
        ("POST", ["store", _, "limit"] | ["stores", "limit"]) if query.text("ttlSecond").is_some() => {
            Err(Failure::bad_request("unsupported ttl config: store limits cannot have a TTL"))
        }
        ("POST", ["store", id, "limit"]) => stores::set_limit(leader_state, Some(id), request).await,
        ("POST", ["stores", "limit"]) => stores::set_limit(leader_state, None, request).await,
        ("DELETE", ["stores", "remove-tombstone"]) => stores::remove_tombstones(leader_state).await,
        ("DELETE", ["store", id]) => stores::remove(leader_state, id, query).await,
        ("POST", ["regions", "split"]) => regions::split(leader_state, request).await,
        ("POST", ["regions", "scatter"]) => regions::scatter(leader_state, request).await,
        ("POST", ["regions", "accelerate-schedule"] | ["regions", "accelerate-schedule", "batch"]) => {
            rules::accelerate(leader_state, request, query).await
        }
        (_, ["admin", rest @ ..]) => admin::change(leader_state, request, rest).await,
        ("DELETE", ["gc", "safepoint", service]) => delete_service_safe_point(leader_state, service).await,
        ("POST", ["operators"]) => operators::add(leader_state, request).await,
        ("DELETE", ["operators"]) => operators::remove_all(leader_state),
        ("DELETE", ["operators", region]) => operators::remove(leader_state, region),
        ("POST", ["checker", name]) => checkers::pause(leader_state, name, request).await,
        ("POST", ["schedulers"]) => schedulers::add(leader_state, request).await,
        ("POST", ["schedulers", name]) => schedulers::pause(leader_state, &segment_text(name), request).await,
        ("DELETE", ["schedulers", name]) => schedulers::remove(leader_state, &segment_text(name)).await,
        ("PUT", ["scheduler-config", BALANCE_RANGE, "job"]) => range_jobs::add(leader_state, request).await,
        ("DELETE", ["scheduler-config", BALANCE_RANGE, "job"]) => range_jobs::cancel(leader_state, query).await,
        (_, ["scheduler-config", rest @ ..]) => scheduler_config::change(leader_state, request, rest).await,
        ("POST", ["config"] | ["config", "schedule"] | ["config", "replicate"]) => {
            settings::set(leader_state, path, &json_body(request)?, query).await
        }
        ("POST", ["config", "replication-mode"]) => settings::set_replication_mode(leader_state, request, query).await,
        (_, ["config", rest @ ..]) if rules::is_route(rest) => rules::change(leader_state, request, rest, query).await,
        // Not 404 or 412, which TiDB takes for success.
        (_, ["config", ..]) => Err(Failure::bad_request("this part of the configuration cannot be changed on this PD")),
        _ => Err(Failure::not_found()),
    }
}

async fn cluster(leader_state: &LeaderState) -> Reply {
    let cluster = leader_state.read(|state| state.cluster()).await?;
    let max_peer_count = cluster.map_or(leader_state.config.max_replicas, |cluster| cluster.max_peer_count);
    ok(json!({ "id": leader_state.identity.cluster_id.0, "max_peer_count": max_peer_count }))
}

async fn cluster_status(leader_state: &LeaderState) -> Reply {
    let time = leader_state.read(|state| state.bootstrap_time()).await?;
    ok(json!({
        "raft_bootstrap_time": time.map_or_else(|| "0001-01-01T00:00:00Z".to_owned(), encoding::rfc3339),
        "is_initialized": time.is_some(),
        "replication_status": "",
    }))
}

/// Returns the minimum resolved timestamp of the cluster or of one store. `scope=cluster` or `scope=1,4` adds each
/// store's value. An unknown or excluded store is reported as `u64::MAX`, which makes clients query it directly.
fn min_resolved_ts(leader_state: &LeaderState, path: &[&str], query: &Query) -> Reply {
    let by_store = resolved_ts_by_store(leader_state);
    let store_ts = |store: u64| (store, by_store.get(&store).copied().unwrap_or(u64::MAX));
    let all = || crate::leader::regions::resolved_ts::min_resolved_ts(leader_state).unwrap_or(u64::MAX);
    let (ts, stores) = match (path, query.text("scope").unwrap_or_default()) {
        ([], "") => (all(), None),
        ([], "cluster") => {
            let live = leader_state.peek().stores().into_iter().filter(|store| store.state() != StoreState::Tombstone);
            (all(), Some(live.map(|store| store_ts(store.id)).collect()))
        }
        ([], ids) => {
            let selected = ids.split(',').map(|id| Ok(store_ts(parse_id(id)?)));
            let selected = selected.collect::<Result<BTreeMap<u64, u64>, Failure>>()?;
            (selected.values().copied().min().unwrap_or(u64::MAX), Some(selected))
        }
        ([store], _) => (store_ts(parse_id(store)?).1, None),
        _ => return Err(Failure::not_found()),
    };
    ok(json!({
        "min_resolved_ts": ts,
        "persist_interval": "1s",
        "is_real_time": true,
        "stores_min_resolved_ts": stores,
    }))
}

async fn gc_safe_point(leader_state: &LeaderState) -> Reply {
    let now = leader_state.clock.now();
    let read = |state: &State| (state.gc_state(GcScope::CLUSTER, now), state.global_gc_barriers(now));
    let (state, global) = leader_state.read(read).await?;
    let barriers = state.barriers.iter().chain(&global);
    let smallest = barriers.clone().map(|barrier| barrier.ts).fold(state.txn_safe_point, u64::min);
    let barriers: Vec<Value> = barriers
        .map(|barrier| json!({ "service_id": barrier.id, "expired_at": barrier.expires_at, "safe_point": barrier.ts }))
        .collect();
    ok(json!({
        "service_gc_safe_points": barriers,
        "min_service_gc_safe_point": smallest,
        "gc_safe_point": state.gc_safe_point,
    }))
}

/// `DELETE /gc/safepoint/{service}`: removes a service safe point. That of `gc_worker` cannot be removed.
async fn delete_service_safe_point(leader_state: &LeaderState, service: &str) -> Reply {
    let (service, now) = (unescape(service, false), leader_state.clock.now());
    let service = String::from_utf8_lossy(&service);
    let deleted =
        leader_state.write(|state| state.update_service_safe_point(GcScope::CLUSTER, &service, 0, 0, now)).await?;
    deleted.map_err(Failure::bad_request)?;
    ok(json!("Delete service GC safepoint successfully."))
}
