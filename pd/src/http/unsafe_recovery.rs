//! `/admin/unsafe/remove-failed-stores`.

use super::{Failure, Reply, json_body, ok, operators};
use crate::leader::LeaderState;
use crate::leader::unsafe_recovery::{FailedStores, show_recovery, start_recovery};
use net::HttpRequest;
use serde_json::{Value, json};
use std::time::Duration;

const DEFAULT_TIMEOUT_SECONDS: u64 = 600;

pub(super) async fn show(leader_state: &LeaderState) -> Reply {
    ok(json!(show_recovery(leader_state).await?))
}

/// `{"stores": [id, ...]}` or `{"auto-detect": true}`, with an optional `"timeout"` in seconds.
pub(super) async fn start(leader_state: &LeaderState, request: &HttpRequest) -> Reply {
    let body: Value = json_body(request)?;
    let timeout = match &body["timeout"] {
        Value::Null => Some(DEFAULT_TIMEOUT_SECONDS),
        seconds => seconds.as_u64().filter(|seconds| *seconds > 0),
    };
    let timeout = timeout.ok_or_else(|| Failure::bad_request("the timeout must be a positive number of seconds"))?;
    let started = start_recovery(leader_state, failed_stores(&body)?, Duration::from_secs(timeout)).await?;
    started.map_err(|error| Failure::new(500, error))?;
    operators::remove_all(leader_state)?;
    ok(json!("Request has been accepted."))
}

fn failed_stores(body: &Value) -> Result<FailedStores, Failure> {
    let stores = body["stores"].as_array();
    if body["auto-detect"] == true {
        let both = || Failure::bad_request("give either store ids or auto-detect, not both");
        return if stores.is_none_or(Vec::is_empty) { Ok(FailedStores::AutoDetect) } else { Err(both()) };
    }
    let ids = stores.and_then(|stores| stores.iter().map(Value::as_u64).collect());
    ids.map(FailedStores::Named).ok_or_else(|| Failure::bad_request("Store ids are invalid"))
}
