//! `/resource-manager/api/v1/config`: resource groups, and the configuration of the clients that enforce them.

mod controller;
mod group;

use super::encoding::{Query, segment_text};
use super::{Failure, Reply, json_body, ok};
use crate::leader::LeaderState;
use group::{Group, to_json};
use net::{HttpRequest, HttpResponse};
use pd_core::state::{GroupId, ResourceGroupError, State};
use prost::Message as _;
use proto::resource_manager::ResourceGroup;
use serde_json::json;

impl From<ResourceGroupError> for Failure {
    fn from(error: ResourceGroupError) -> Failure {
        let is_missing = matches!(error, ResourceGroupError::NotFound(_) | ResourceGroupError::NoKeyspace(_));
        Failure::new(if is_missing { 404 } else { 400 }, error)
    }
}

pub(super) async fn route(leader_state: &LeaderState, request: &HttpRequest, path: &[&str], query: &Query) -> Reply {
    let id_of =
        |name: &str| keyspace(leader_state, query).map(|keyspace| GroupId { keyspace, name: segment_text(name) });
    let describe = |state: &State, group: ResourceGroup| {
        to_json(leader_state.resource_usage.describe(state, group, query.is_set("with_stats")))
    };
    match (request.method.as_str(), path) {
        ("GET", []) => {
            let controller = leader_state.read(controller::get).await?;
            ok(json!({ "name": leader_state.identity.name, "controller": controller }))
        }
        ("GET", ["controller"]) => ok(leader_state.read(controller::get).await?),
        ("POST", ["controller"]) => {
            let items = json_body(request)?;
            leader_state.write(|state| controller::set(state, items)).await??;
            success()
        }
        ("GET", ["groups"]) => {
            let keyspace = keyspace(leader_state, query)?;
            let list = |state: &State| {
                let groups = state.resource_groups(keyspace);
                groups.map(|groups| groups.into_iter().map(|group| describe(state, group)).collect())
            };
            ok(leader_state.read(list).await??)
        }
        ("GET", ["group", name]) => {
            let id = id_of(name)?;
            ok(leader_state.read(|state| state.resource_group(&id).map(|group| describe(state, group))).await??)
        }
        (method @ ("POST" | "PUT"), ["group"]) => {
            let group = ResourceGroup::from(json_body::<Group>(request)?);
            leader_state.check_size(group.encoded_len()).map_err(|status| Failure::bad_request(status.message))?;
            leader_state.write(|state| leader_state.resource_usage.put(state, group, method == "PUT")).await??;
            success()
        }
        ("DELETE", ["group", name]) => {
            let id = id_of(name)?;
            leader_state.write(|state| leader_state.resource_usage.delete(state, &id)).await??;
            success()
        }
        _ => Err(Failure::not_found()),
    }
}

fn success() -> Reply {
    Ok(HttpResponse::text(200, "Success!"))
}

/// Returns the keyspace that `keyspace_name` selects. Without it, the groups are those of clients without a keyspace.
fn keyspace(leader_state: &LeaderState, query: &Query) -> Result<Option<u32>, Failure> {
    let Some(name) = query.text("keyspace_name").filter(|name| !name.is_empty()) else { return Ok(None) };
    let found = leader_state.peek().keyspace_by_name(name);
    found.map(|keyspace| Some(keyspace.id)).ok_or_else(|| Failure::new(404, format!("there is no keyspace {name:?}")))
}
