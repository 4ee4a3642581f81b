//! The routes of PD's REST API that the leader serves, in the formats that `pd-ctl` expects. The routes that any member
//! serves are in `crate::member::http`.

mod admin;
mod checkers;
mod encoding;
mod hot;
mod keyspaces;
mod operators;
mod region_labels;
mod regions;
mod rules;
mod schedulers;
mod settings;
mod stores;

use crate::service::Core;
use crate::state::{GcScope, State};
use encoding::{Query, unescape};
use net::{HttpRequest, HttpResponse};
use proto::metapb::StoreState;
use regions::parse_id;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Handles a request on the leader.
pub(crate) async fn handle(core: Rc<Core>, request: &HttpRequest) -> HttpResponse {
    route(&core, request).await.unwrap_or_else(Failure::into_response)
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

fn json_body<'a, T: serde::Deserialize<'a>>(request: &'a HttpRequest) -> Result<T, Failure> {
    serde_json::from_slice(&request.body).map_err(Failure::bad_request)
}

async fn route(core: &Rc<Core>, request: &HttpRequest) -> Reply {
    let path = request.path.trim_end_matches('/');
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    let query = Query::parse(&request.query);
    match (request.method.as_str(), parts.as_slice()) {
        (_, ["pd", "api", "v1", "config", "region-label", rest @ ..]) => {
            region_labels::route(core, request, rest).await
        }
        ("GET", ["pd", "api", "v1", rest @ ..]) => get(core, rest, &query).await,
        (_, ["pd", "api", "v1", rest @ ..]) => change(core, request, rest, &query).await,
        (_, ["pd", "api", "v2", "keyspaces", rest @ ..]) => keyspaces::route(core, request, rest, &query).await,
        _ => Err(Failure::not_found()),
    }
}

async fn get(core: &Rc<Core>, path: &[&str], query: &Query) -> Reply {
    match path {
        ["cluster"] => cluster(core).await,
        ["cluster", "status"] => cluster_status(core).await,
        ["min-resolved-ts", rest @ ..] => min_resolved_ts(core, rest, query),
        ["gc", "safepoint"] => gc_safe_point(core).await,
        ["stores", "limit"] => stores::limits(core).await,
        ["stores"] => stores::list(core, query).await,
        ["stores", "check"] => stores::check(core, query).await,
        ["store", id] => stores::by_id(core, id).await,
        ["labels"] => stores::labels(core).await,
        ["labels", "stores"] => stores::by_label(core, query).await,
        ["regions", rest @ ..] => regions::list(core, rest, query).await,
        ["region", "id", id] => regions::by_id(core, id),
        ["region", "id", id, rest @ ..] => region_labels::of_region(core, id, rest).await,
        ["region", "key", key] => regions::by_key(core, key, query),
        ["stats", "region"] => regions::stats(core, query),
        ["hotspot", rest @ ..] => hot::get(core, rest, query),
        ["operators"] => operators::list(core, query),
        ["operators", "records"] => operators::records(core),
        ["operators", region] => operators::by_region(core, region),
        ["checker", name] => checkers::status(core, name),
        ["schedulers"] => schedulers::list(core, query),
        ["schedulers", "diagnostic", name] => schedulers::diagnose(core, name),
        ["scheduler-config", rest @ ..] => schedulers::config(core, rest),
        ["config", rest @ ..] => settings::get(core, rest),
        ["replication_mode", "status"] => {
            let sync = json!({ "label_key": "", "state": "", "acid_consistent": false });
            ok(json!({ "mode": "majority", "dr-auto-sync": sync }))
        }
        ["admin", rest @ ..] => admin::get(core, rest).await,
        _ => Err(Failure::not_found()),
    }
}

async fn change(core: &Rc<Core>, request: &HttpRequest, path: &[&str], query: &Query) -> Reply {
    match (request.method.as_str(), path) {
        ("POST", ["store", id, "label"]) => stores::set_labels(core, id, request, query).await,
        ("DELETE", ["store", id, "label"]) => stores::delete_label(core, id, request).await,
        ("POST", ["store", id, "state"]) => stores::set_state(core, id, query).await,
        ("POST", ["store", id, "weight"]) => stores::set_weight(core, id, request).await,
        ("POST", ["store", _, "limit"] | ["stores", "limit"]) if query.text("ttlSecond").is_some() => {
            Err(Failure::bad_request("unsupported ttl config: store limits cannot have a TTL"))
        }
        ("POST", ["store", id, "limit"]) => stores::set_limit(core, Some(id), request).await,
        ("POST", ["stores", "limit"]) => stores::set_limit(core, None, request).await,
        ("DELETE", ["stores", "remove-tombstone"]) => stores::remove_tombstones(core).await,
        ("DELETE", ["store", id]) => stores::remove(core, id, query).await,
        ("POST", ["regions", "split"]) => regions::split(core, request).await,
        ("POST", ["regions", "scatter"]) => regions::scatter(core, request).await,
        ("POST", ["regions", "accelerate-schedule"] | ["regions", "accelerate-schedule", "batch"]) => {
            ok(json!("Accelerate regions scheduling in a given range, the patrol takes them in turn"))
        }
        (_, ["admin", rest @ ..]) => admin::change(core, request, rest).await,
        ("DELETE", ["gc", "safepoint", service]) => delete_service_safe_point(core, service).await,
        ("POST", ["operators"]) => operators::add(core, request).await,
        ("DELETE", ["operators"]) => operators::remove_all(core),
        ("DELETE", ["operators", region]) => operators::remove(core, region),
        ("POST", ["checker", name]) => checkers::pause(core, name, request),
        ("POST", ["schedulers"]) => schedulers::add(core, request).await,
        ("POST", ["schedulers", name]) => schedulers::pause(core, name, request),
        ("DELETE", ["schedulers", name]) => schedulers::remove(core, name).await,
        (_, ["scheduler-config", rest @ ..]) => schedulers::set_config(core, request, rest).await,
        ("POST", ["config"] | ["config", "schedule"] | ["config", "replicate"]) => {
            settings::set(core, path, request, query).await
        }
        (_, ["config", rest @ ..]) if rules::is_route(rest) => rules::change(request, rest, query),
        // Not 404 or 412, which TiDB takes for success.
        (_, ["config", ..]) => Err(Failure::bad_request("this part of the configuration cannot be changed on this PD")),
        _ => Err(Failure::not_found()),
    }
}

async fn cluster(core: &Core) -> Reply {
    let cluster = core.read(|state| state.cluster()).await?;
    let max_peer_count = cluster.map_or(core.config.max_replicas, |cluster| cluster.max_peer_count);
    ok(json!({ "id": core.identity.cluster_id.0, "max_peer_count": max_peer_count }))
}

async fn cluster_status(core: &Core) -> Reply {
    let time = core.read(|state| state.bootstrap_time()).await?;
    ok(json!({
        "raft_bootstrap_time": time.map_or_else(|| "0001-01-01T00:00:00Z".to_owned(), encoding::rfc3339),
        "is_initialized": time.is_some(),
        "replication_status": "",
    }))
}

/// Returns the minimum resolved timestamp of the cluster or of one store. `scope=cluster` or `scope=1,4` adds each
/// store's value. An unknown or excluded store is reported as `u64::MAX`, which makes clients query it directly.
fn min_resolved_ts(core: &Core, path: &[&str], query: &Query) -> Reply {
    let by_store = core.resolved_ts_by_store();
    let store_ts = |store: u64| (store, by_store.get(&store).copied().unwrap_or(u64::MAX));
    let all = || core.min_resolved_ts().unwrap_or(u64::MAX);
    let (ts, stores) = match (path, query.text("scope").unwrap_or_default()) {
        ([], "") => (all(), None),
        ([], "cluster") => {
            let live = core.peek().stores().into_iter().filter(|store| store.state() != StoreState::Tombstone);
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

async fn gc_safe_point(core: &Core) -> Reply {
    let now = core.now();
    let read = |state: &State| (state.gc_state(GcScope::CLUSTER, now), state.global_gc_barriers(now));
    let (state, global) = core.read(read).await?;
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
async fn delete_service_safe_point(core: &Core, service: &str) -> Reply {
    let (service, now) = (unescape(service, false), core.now());
    let service = String::from_utf8_lossy(&service);
    let deleted = core.write(|state| state.update_service_safe_point(GcScope::CLUSTER, &service, 0, 0, now)).await?;
    deleted.map_err(Failure::bad_request)?;
    ok(json!("Delete service GC safepoint successfully."))
}
