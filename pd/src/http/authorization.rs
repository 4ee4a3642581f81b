//! `/basalt/authorization`: shows and changes the authorization policy. `/basalt/user`: the roles of the caller.

use super::{Failure, Reply, json_body, ok, ok_large};
use crate::leader::LeaderState;
use auth::{Change, Roles};
use net::HttpRequest;
use pd_core::state::State;
use serde_json::json;

/// Lists the caller's built-in roles, so that a tool can avoid denied calls. Without authorization it has them all.
pub(super) fn own_roles(request: &HttpRequest) -> Reply {
    let rights = request.caller.as_ref().filter(|caller| caller.is_checked()).map(|caller| caller.rights().clone());
    let has = |name: &&str| rights.as_ref().is_none_or(|rights| rights.has_role_named(name));
    ok(json!({ "roles": Vec::from_iter(Roles::assignable().filter(has)) }))
}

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
            let (policy, withdrawn) = leader_state.read(|state| (state.policy(), state.withdrawn_policy())).await?;
            let policy = policy.map_err(|error| Failure::new(500, error))?;
            let auth::Settings { mode, nodes, admins } = authorizer.settings();
            let mut shown = json!({ "mode": mode, "nodes": nodes, "admins": admins, "policy": policy });
            if let Some(withdrawn) = withdrawn {
                shown["withdrawn"] = json!(withdrawn);
            }
            ok_large(shown).await
        }
        "POST" => {
            let change: Change = json_body(request)?;
            let is_import = matches!(change, Change::Import { .. });
            let write = |state: &mut State| {
                let before = is_import.then(|| state.policy().unwrap_or_default());
                let version = state.change_policy(change.clone())?;
                Ok::<_, String>((
                    version,
                    before.map(|before| state.policy().unwrap_or_default().changes_since(&before)),
                ))
            };
            let (version, details) = leader_state.write(write).await?.map_err(Failure::bad_request)?;
            caller.log_policy_change(&change, version);
            for detail in details.iter().flatten() {
                caller.log_policy_change(detail, version);
                executor::yield_now().await;
            }
            ok(json!({ "version": version }))
        }
        _ => Err(Failure::not_found()),
    }
}
