//! `/admin`: operations for restoring a cluster from a backup.

use super::{Failure, Reply, json_body, ok, regions, unsafe_recovery};
use crate::leader::LeaderState;
use crate::leader::recovery::recover;
use crate::leader::tso::raise_timestamps;
use net::{HttpRequest, HttpResponse};
use pd_core::schedule::config::as_number;
use pd_core::state::Marker;
use serde_json::{Value, json};
use std::rc::Rc;

/// Largest accepted base id. A larger one would leave too few ids to allocate.
const ID_MAX: u64 = 1 << 53;

pub(super) async fn get(leader_state: &LeaderState, path: &[&str]) -> Reply {
    match path {
        ["cluster", "markers", name] => {
            let marker = Marker::named(name).ok_or_else(Failure::not_found)?;
            ok(json!({ "marked": leader_state.read(|state| state.is_marked(marker)).await? }))
        }
        ["unsafe", "remove-failed-stores", "show"] => unsafe_recovery::show(leader_state).await,
        _ => Err(Failure::not_found()),
    }
}

pub(super) async fn change(leader_state: &Rc<LeaderState>, request: &HttpRequest, path: &[&str]) -> Reply {
    match (request.method.as_str(), path) {
        ("DELETE", ["cache", "region", id]) => regions::drop_from_cache(leader_state, id),
        (method @ ("POST" | "DELETE"), ["cluster", "markers", name]) => {
            let marker = Marker::named(name).ok_or_else(Failure::not_found)?;
            leader_state.write(|state| state.set_marker(marker, method == "POST")).await?;
            Ok(HttpResponse::text(200, ""))
        }
        ("POST", ["base-alloc-id"]) => skip_ids(leader_state, request).await,
        ("POST", ["unsafe", "remove-failed-stores"]) => unsafe_recovery::start(leader_state, request).await,
        ("POST", ["recover"]) => {
            recover(leader_state, &json_body(request)?, true).await?.map_err(|reason| Failure::new(403, reason))?;
            ok(json!("The cluster is recovered."))
        }
        ("POST", ["reset-ts"]) => reset_ts(leader_state, request).await,
        _ => Err(Failure::not_found()),
    }
}

/// `{"id": "n"}`: skips the ids up to `n`, which the restored data may use.
async fn skip_ids(leader_state: &LeaderState, request: &HttpRequest) -> Reply {
    let body: Value = json_body(request)?;
    let id =
        as_number(&body["id"]).filter(|id| *id <= ID_MAX).ok_or_else(|| Failure::bad_request("invalid id value"))?;
    if !leader_state.read(|state| state.is_marked(Marker::SnapshotRecovering)).await? {
        return Err(Failure::new(403, "can only recover alloc id when recovering mark marked"));
    }
    crate::leader::recovery::skip_ids(leader_state, id).await?;
    Ok(HttpResponse::text(200, ""))
}

/// `{"tso": "n"}`: raises the TSO past `n`. `"force-use-larger": true` accepts a timestamp far in the future.
async fn reset_ts(leader_state: &Rc<LeaderState>, request: &HttpRequest) -> Reply {
    let body: Value = json_body(request)?;
    let to = body["tso"].as_str().and_then(|tso| tso.parse().ok());
    let to = to.ok_or_else(|| Failure::bad_request("invalid tso value"))?;
    let raised = raise_timestamps(leader_state, to, body["force-use-larger"] == true).await?;
    raised.map_err(|reason| Failure::new(403, reason))?;
    ok(json!("Reset ts successfully."))
}
