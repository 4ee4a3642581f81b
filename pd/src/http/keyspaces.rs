//! `/pd/api/v2/keyspaces`: the only API that creates keyspaces.

use super::encoding::Query;
use super::regions::parse_id;
use super::{Failure, Reply, json_body, ok};
use crate::leader::LeaderState;
use crate::leader::scheduling::keyspace_bounds::split_keyspaces;
use net::HttpRequest;
use pd_core::state::KeyspaceError;
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Default number of keyspaces per page, as in PD.
const PAGE_SIZE: u32 = 100;
const PAGE_SIZE_MAX: u32 = 10_000;

#[derive(Deserialize)]
struct Create {
    name: String,
    #[serde(default)]
    config: BTreeMap<String, String>,
    /// Basalt's own field.
    id: Option<u32>,
}

#[derive(Deserialize)]
struct SetState {
    state: String,
}

#[derive(Deserialize)]
struct SetConfig {
    config: BTreeMap<String, Option<String>>,
    preconditions: Option<BTreeMap<String, Option<String>>>,
}

pub(super) async fn route(leader_state: &LeaderState, request: &HttpRequest, path: &[&str], query: &Query) -> Reply {
    let now = executor::unix_time();
    match (request.method.as_str(), path) {
        ("POST", []) => {
            let Create { name, config, id } = json_body(request)?;
            if !leader_state.peek().is_bootstrapped() {
                return Err(Failure::new(500, "cluster is not bootstrapped"));
            }
            let created = leader_state.write(|state| state.create_keyspace_as(id, &name, config, now)).await?;
            let created = created.map_err(failure)?;
            split_keyspaces(leader_state, &[created.id]).await;
            ok(to_json(&created))
        }
        ("GET", []) => list(leader_state, query).await,
        ("GET", ["id", id]) => {
            let id = u32::try_from(parse_id(id)?).map_err(Failure::bad_request)?;
            keyspace_response(leader_state.read(|state| state.keyspace(id)).await?)
        }
        ("GET", [name]) => keyspace_response(leader_state.read(|state| state.keyspace_by_name(name)).await?),
        ("PUT", [name, "state"]) => {
            let SetState { state: to } = json_body(request)?;
            let to = KeyspaceState::from_str_name(&to.to_ascii_uppercase())
                .ok_or_else(|| Failure::bad_request(format!("unknown target state: {to}")))?;
            let id = leader_state.peek().keyspace_by_name(name).map(|meta| meta.id);
            let id = id.ok_or_else(|| failure(KeyspaceError::NotFound))?;
            let changed = leader_state.write(|state| state.set_keyspace_state(id, to, now)).await?;
            ok(to_json(&changed.map_err(failure)?))
        }
        ("PATCH", [name, "config"]) => {
            let SetConfig { config, preconditions } = json_body(request)?;
            let preconditions = preconditions.unwrap_or_default();
            let changed = leader_state.write(|state| state.set_keyspace_config(name, config, &preconditions)).await?;
            ok(to_json(&changed.map_err(failure)?))
        }
        // Basalt's own route.
        ("DELETE", [name]) => {
            let id = u32::try_from(parse_id(query.text("id").unwrap_or_default())?).map_err(Failure::bad_request)?;
            if !leader_state.mirror().is_some_and(|record| record.is_standby()) {
                return Err(Failure::bad_request("only the standby of a mirror can remove a keyspace"));
            }
            leader_state.write(|state| state.remove_keyspace(name, id)).await?.map_err(failure)?;
            ok(json!({}))
        }
        _ => Err(Failure::not_found()),
    }
}

async fn list(leader_state: &LeaderState, query: &Query) -> Reply {
    let number = |name, default: u32| match query.text(name).filter(|text| !text.is_empty()) {
        None => Ok(default),
        Some(text) => text.parse::<u32>().map_err(Failure::bad_request),
    };
    let (start, limit) = (number("page_token", 0)?, number("limit", PAGE_SIZE)?);
    // As in PD, 0 asks for all.
    let limit = if limit == 0 { PAGE_SIZE_MAX } else { limit.min(PAGE_SIZE_MAX) };
    // One extra keyspace shows whether there is a next page.
    let mut keyspaces = leader_state.read(|state| state.keyspaces(start, limit + 1)).await?;
    let next = keyspaces.get(limit as usize).map(|meta| meta.id.to_string());
    keyspaces.truncate(limit as usize);
    let keyspaces: Vec<Value> = keyspaces.iter().map(to_json).collect();
    ok(json!({ "keyspaces": keyspaces, "next_page_token": next.unwrap_or_default() }))
}

fn keyspace_response(keyspace: Option<KeyspaceMeta>) -> Reply {
    ok(to_json(&keyspace.ok_or_else(|| failure(KeyspaceError::NotFound))?))
}

fn failure(error: KeyspaceError) -> Failure {
    let status = match error {
        KeyspaceError::NotFound => 404,
        KeyspaceError::Exists | KeyspaceError::Precondition(_) | KeyspaceError::Granted { .. } => 409,
        KeyspaceError::Name(_) | KeyspaceError::Config | KeyspaceError::Transition { .. } => 400,
        KeyspaceError::Default | KeyspaceError::Full => 500,
    };
    Failure::new(status, error)
}

fn to_json(meta: &KeyspaceMeta) -> Value {
    json!({
        "id": meta.id,
        "name": meta.name,
        "state": meta.state().as_str_name(),
        "created_at": meta.created_at,
        "state_changed_at": meta.state_changed_at,
        "config": meta.config,
    })
}
