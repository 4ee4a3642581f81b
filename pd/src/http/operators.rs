//! `/operators`: lists, creates and cancels operators.

use super::encoding::{Query, unhex};
use super::regions::parse_id;
use super::{Failure, Reply, json_body, ok};
use crate::leader::LeaderState;
use crate::leader::scheduling::operators::{AddOperatorError, add_core_operator, add_operator};
use crate::leader::scheduling::scatter::{scatter_one, scatter_regions};
use bytes::Bytes;
use net::HttpRequest;
use pd_core::schedule::scatter::ScatterOptions;
use pd_core::schedule::{CoreMove, Kind, Request, RequestError};
use proto::pdpb::CheckPolicy;
use serde::Deserialize;
use serde_json::json;
use std::time::Duration;

/// The body of `POST /operators`, as `pd-ctl` sends it.
#[derive(Deserialize)]
struct Body {
    name: String,
    #[serde(default)]
    region_id: u64,
    source_region_id: Option<u64>,
    target_region_id: Option<u64>,
    store_id: Option<u64>,
    from_store_id: Option<u64>,
    to_store_id: Option<u64>,
    to_store_ids: Option<Vec<u64>>,
    peer_roles: Option<Vec<String>>,
    to_core: Option<u32>,
    #[serde(default)]
    policy: String,
    #[serde(default)]
    keys: Vec<String>,
    #[serde(default)]
    start_key: String,
    #[serde(default)]
    end_key: String,
    region_ids: Option<Vec<u64>>,
    #[serde(default)]
    group: String,
    #[serde(default)]
    retry_limit: u64,
}

/// `POST /operators`. Responds once the operator has started, without waiting for it to finish.
pub(super) async fn add(leader_state: &LeaderState, request: &HttpRequest) -> Reply {
    let body: Body = json_body(request)?;
    match body.name.as_str() {
        "scatter-region" => {
            crate::leader::scheduling::refresh_stores(leader_state);
            let outcome = scatter_one(leader_state, body.region_id, ScatterOptions::of(&body.group)).await;
            outcome.map_err(|refused| failure(AddOperatorError::Refused(refused)))?;
        }
        "scatter-regions" => {
            let key = |text: &str| unhex(text.as_bytes()).ok_or_else(Failure::not_hex);
            let (start, end) = (key(&body.start_key)?, key(&body.end_key)?);
            return scatter(leader_state, &start, &end, body.region_ids, &body.group, body.retry_limit).await;
        }
        "transfer-core" => {
            let store = body.store_id.ok_or_else(|| Failure::bad_request("invalid store id"))?;
            let to_core = body.to_core.ok_or_else(|| Failure::bad_request("missing core to transfer the peer to"))?;
            let plan = CoreMove { region: body.region_id, store, to_core, is_admin: true };
            add_core_operator(leader_state, plan).map_err(failure)?;
        }
        _ => {
            let (region, request) = parse_request(&body)?;
            add_operator(leader_state, region, &request).await.map_err(failure)?;
        }
    }
    ok(json!("The operator is created."))
}

/// Returns the region id and the request that a body describes.
fn parse_request(body: &Body) -> Result<(u64, Request), Failure> {
    let require = |field: Option<u64>, text: &str| field.ok_or_else(|| Failure::bad_request(text));
    let store = || require(body.store_id, "invalid store id");
    let request = match body.name.as_str() {
        "transfer-leader" => {
            Request::TransferLeader(require(body.to_store_id, "missing store id to transfer leader to")?)
        }
        "transfer-region" => {
            if body.peer_roles.iter().flatten().any(|role| role != "voter") {
                return Err(Failure::bad_request("peer_roles may only be voter; use placement rules for other roles"));
            }
            let stores = body.to_store_ids.clone().filter(|stores| !stores.is_empty());
            Request::TransferRegion(
                stores.ok_or_else(|| Failure::bad_request("invalid store ids to transfer region to"))?,
            )
        }
        "transfer-peer" => Request::TransferPeer {
            from: require(body.from_store_id, "invalid store id to transfer peer from")?,
            to: require(body.to_store_id, "invalid store id to transfer peer to")?,
        },
        "add-peer" => Request::AddPeer(store()?),
        "add-learner" => Request::AddLearner(store()?),
        "remove-peer" => Request::RemovePeer(store()?),
        "merge-region" => {
            let source = require(body.source_region_id, "invalid source region id to merge")?;
            let target = require(body.target_region_id, "invalid target region id to merge to")?;
            return Ok((source, Request::Merge(target)));
        }
        "split-region" => split(body)?,
        _ => return Err(Failure::bad_request("unknown operator")),
    };
    Ok((body.region_id, request))
}

fn split(body: &Body) -> Result<Request, Failure> {
    let policy = CheckPolicy::from_str_name(&body.policy.to_ascii_uppercase())
        .ok_or_else(|| Failure::bad_request(format!("check policy {:?} is not supported", body.policy)))?;
    let keys: Option<Vec<Bytes>> = body.keys.iter().map(|key| unhex(key.as_bytes())).collect();
    let keys = keys.ok_or_else(|| Failure::bad_request("the keys are not hexadecimal"))?;
    if policy == CheckPolicy::Usekey && keys.is_empty() {
        return Err(Failure::bad_request("split-region with the policy usekey needs keys"));
    }
    if policy != CheckPolicy::Usekey && !keys.is_empty() {
        return Err(Failure::bad_request("split-region with keys needs the policy usekey"));
    }
    base::keys::check_bounds(&keys).map_err(Failure::bad_request)?;
    Ok(Request::Split(policy, keys))
}

/// Scatters the given regions, or the regions of `[start, end)`.
pub(super) async fn scatter(
    leader_state: &LeaderState,
    start: &[u8],
    end: &[u8],
    ids: Option<Vec<u64>>,
    group: &str,
    retry_limit: u64,
) -> Reply {
    let has_range = !start.is_empty() || !end.is_empty();
    if ids.as_ref().is_some_and(|ids| ids.is_empty() != has_range) {
        return Err(Failure::bad_request("give either a key range or at least one region id"));
    }
    let mut regions = ids.unwrap_or_default();
    if regions.is_empty() {
        let tree = leader_state.regions.tree().clone();
        crate::slices::visit_all(tree.scan(start, end), |region| regions.push(region.meta.id)).await;
    }
    let scattered = scatter_regions(leader_state, &regions, ScatterOptions::of(group), retry_limit).await?;
    ok(json!({ "processed-percentage": scattered.percentage }))
}

fn failure(error: AddOperatorError) -> Failure {
    let status = match &error {
        AddOperatorError::Request(RequestError::NoRegion(_) | RequestError::NoStore(_)) => 404,
        AddOperatorError::Request(RequestError::Invalid(_)) => 400,
        AddOperatorError::Refused(_) | AddOperatorError::NoStream { .. } | AddOperatorError::Recovering => 500,
    };
    Failure::new(status, error)
}

/// `GET /operators`: the running operators. `kind=` filters them.
pub(super) fn list(leader_state: &LeaderState, query: &Query) -> Reply {
    let kinds: Vec<&str> = query.all("kind").filter_map(|kind| std::str::from_utf8(kind).ok()).collect();
    let is_selected = |own: Kind, is_admin: bool| {
        let has_kind = |kind: &&str| match *kind {
            "admin" => is_admin,
            "region" => !matches!(own, Kind::Leader | Kind::Core),
            kind => kind == own.name(),
        };
        kinds.is_empty() || kinds.iter().any(has_kind)
    };
    let now = executor::now();
    let scheduler = leader_state.scheduler();
    let on_stores = scheduler.controller().operators();
    let on_stores = on_stores.filter(|operator| is_selected(operator.plan.kind, operator.plan.is_admin));
    let on_cores = scheduler.core_operators().running().values();
    let on_cores = on_cores.filter(|operator| is_selected(Kind::Core, operator.plan.is_admin));
    ok(on_stores
        .map(|operator| operator.describe(now))
        .chain(on_cores.map(|operator| operator.describe(now)))
        .collect())
}

/// `GET /operators/records`: the finished operators, newest first. `from` omits those before a Unix time in seconds.
pub(super) fn records(leader_state: &LeaderState, query: &Query) -> Reply {
    let scheduler = leader_state.scheduler();
    let (now, unix_now) = (executor::now(), Duration::from_nanos(executor::unix_time().0));
    let from = Duration::from_secs(query.unsigned("from").unwrap_or(0));
    let records = scheduler.controller().records().rev();
    let records = records.filter(|record| unix_now.saturating_sub(now.since(record.finished)) >= from);
    ok(records.map(|record| json!(record.text)).collect())
}

/// `GET /operators/{region}`: the region's running operator, or its last finished one.
pub(super) fn by_region(leader_state: &LeaderState, region: &str) -> Reply {
    let region = parse_id(region)?;
    let scheduler = leader_state.scheduler();
    let controller = scheduler.controller();
    let now = executor::now();
    let on_cores = || scheduler.core_operators().running().get(&region).map(|operator| operator.describe(now));
    if let Some(text) = controller.operator(region).map(|operator| operator.describe(now)).or_else(on_cores) {
        return ok(json!(format!("status: RUNNING, operator: {text}")));
    }
    let record = controller.records().rev().find(|record| record.region == region);
    let record = record.ok_or_else(|| Failure::new(404, "operator not found"))?;
    ok(json!(format!("status: {}, operator: {}", record.status.as_str_name(), record.text)))
}

pub(super) fn remove(leader_state: &LeaderState, region: &str) -> Reply {
    let (region, now) = (parse_id(region)?, executor::now());
    let mut scheduler = leader_state.scheduler_mut();
    if !scheduler.controller_mut().cancel(region, now) && !scheduler.cancel_core_move(now, region) {
        return Err(Failure::new(404, "operator not found"));
    }
    ok(json!("The pending operator is canceled."))
}

pub(super) fn remove_all(leader_state: &LeaderState) -> Reply {
    let now = executor::now();
    let mut scheduler = leader_state.scheduler_mut();
    let regions = scheduler.controller().operators().map(|operator| operator.plan.region);
    let regions: Vec<u64> = regions.chain(scheduler.core_operators().running().keys().copied()).collect();
    for region in regions {
        scheduler.controller_mut().cancel(region, now);
        scheduler.cancel_core_move(now, region);
    }
    ok(json!("All pending operators are canceled."))
}
