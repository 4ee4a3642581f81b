//! `/basalt/authorization`: shows and changes the authorization policy.

use super::{Failure, Reply, json_body, ok, ok_large};
use crate::leader::LeaderState;
use auth::{Change, Roles};
use net::HttpRequest;
use serde_json::json;

pub(super) async fn route(leader_state: &LeaderState, request: &HttpRequest) -> Reply {
    let (Some(authorizer), Some(caller)) = (&leader_state.config.server.authorizer, &request.caller) else {
        return Err(Failure::bad_request(
            "authorization is off in PD; set security.authorization.mode to \"log\" first",
        ));
    };
    // The policy outlasts the mode that only logs, so that mode does not open it to everyone.
    let is_admin = caller.rights().check_role(Roles::ADMIN);
    is_admin.map_err(|denial| Failure::new(403, caller.refuse(&"the authorization policy", denial).message))?;
    match request.method.as_str() {
        "GET" => {
            let policy = leader_state.read(|state| state.policy()).await?.map_err(|error| Failure::new(500, error))?;
            let auth::Settings { mode, nodes, admins } = authorizer.settings();
            ok_large(json!({ "mode": mode, "nodes": nodes, "admins": admins, "policy": policy })).await
        }
        "POST" => {
            let change: Change = json_body(request)?;
            let version =
                leader_state.write(|state| state.change_policy(change.clone())).await?.map_err(Failure::bad_request)?;
            caller.log_policy_change(&change, version);
            ok(json!({ "version": version }))
        }
        _ => Err(Failure::not_found()),
    }
}
