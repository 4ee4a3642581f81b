//! Placement rules. There is one, made of `max-replicas` and the location labels, and no other can be added.

use super::encoding::Query;
use super::regions::{find, peer_to_json};
use super::{Failure, Reply, json_body, ok};
use crate::region_tree::Region;
use crate::schedule::view::voters;
use crate::service::LeaderState;
use net::HttpRequest;
use proto::metapb::Peer;
use serde_json::{Value, json};

/// The reason for refusing a rule. TiDB shows it to the user.
const UNSUPPORTED: &str = "placement rules are not supported, so placement policies and TiFlash replicas cannot be \
                           applied; set max-replicas, location-labels and isolation-level for the whole cluster instead";

/// Handles the rule routes under `GET /config`.
pub(super) fn get(leader_state: &LeaderState, path: &[&str]) -> Reply {
    match path {
        ["rules"] | ["rules", "group", "pd"] | ["rules", "key", _] => ok(json!([default_rule(leader_state)])),
        ["rules", "group", _] => ok(json!([])),
        ["rules", "region", id] => find(leader_state, id).and_then(|_| ok(json!([default_rule(leader_state)]))),
        ["rules", "region", id, "detail"] => find(leader_state, id).and_then(|region| ok(fit(leader_state, &region))),
        ["rule", "pd", "default"] => ok(default_rule(leader_state)),
        ["rule_group", "pd"] => ok(json!({ "id": "pd", "index": 0, "override": false })),
        ["rule_groups"] => ok(json!([{ "id": "pd", "index": 0, "override": false }])),
        ["placement-rule"] => ok(json!([bundle("pd", json!([default_rule(leader_state)]))])),
        ["placement-rule", "pd"] => ok(bundle("pd", json!([default_rule(leader_state)]))),
        ["placement-rule", group] => ok(bundle(group, json!([]))),
        _ => Err(Failure::not_found()),
    }
}

/// Returns whether a path under `/config` is about placement rules.
pub(super) fn is_route(path: &[&str]) -> bool {
    matches!(path.first(), Some(&("rule" | "rules" | "rule_group" | "placement-rule")))
}

/// Accepts a change if it leaves `pd/default` as the only rule. TiDB sends such changes at its start and for every
/// dropped table. A group without rules has no effect, and is not stored.
pub(super) fn change(request: &HttpRequest, path: &[&str], query: &Query) -> Reply {
    let all = |holds: fn(&Value) -> bool| {
        Ok::<_, Failure>(json_body::<Option<Vec<Value>>>(request)?.iter().flatten().all(holds))
    };
    let keeps_the_rules = match (request.method.as_str(), path) {
        ("POST", ["placement-rule"]) => all(is_empty_bundle)? && query.bytes("partial").is_some(),
        ("POST", ["placement-rule", group]) => is_empty_bundle(&json_body(request)?) && *group != "pd",
        ("POST", ["rules", "batch"]) => all(is_harmless_deletion)?,
        ("POST", ["rules"]) => all(|_| false)?,
        ("POST", ["rule_group"]) => json_body::<Value>(request)?["id"].as_str().is_some_and(|id| id != "pd"),
        ("DELETE", ["rule", group, id]) => (*group, *id) != ("pd", "default"),
        ("DELETE", ["rule_group", _]) => true,
        ("DELETE", ["placement-rule", group]) => *group != "pd" && query.bytes("regexp").is_none(),
        _ => false,
    };
    if keeps_the_rules { ok(json!("Update rules successfully.")) } else { Err(Failure::bad_request(UNSUPPORTED)) }
}

fn is_empty_bundle(bundle: &Value) -> bool {
    bundle.is_object() && bundle["group_id"] != "pd" && (bundle["rules"].is_null() || bundle["rules"] == json!([]))
}

fn is_harmless_deletion(operation: &Value) -> bool {
    let id = operation["id"].as_str().unwrap_or_default();
    let is_default = if operation["delete_by_id_prefix"] == true { "default".starts_with(id) } else { id == "default" };
    operation["action"] == "del" && !(operation["group_id"] == "pd" && is_default)
}

/// Splits a region's peers into those that fit the rule and orphans.
fn fit(leader_state: &LeaderState, region: &Region) -> Value {
    let count = usize::try_from(leader_state.settings().max_replicas).unwrap_or(usize::MAX);
    let fit: Vec<Peer> = voters(region).into_iter().take(count).collect();
    let orphans = region.meta.peers.iter().filter(|peer| !fit.contains(peer));
    let orphans: Vec<Value> = orphans.map(peer_to_json).collect();
    let fit = json!({
        "rule": default_rule(leader_state),
        "peers": fit.iter().map(peer_to_json).collect::<Vec<_>>(),
        "peers-different-role": [],
        "isolation-score": 0,
        "witness-score": 0,
    });
    json!({ "rule-fits": [fit], "orphan-peers": orphans })
}

fn default_rule(leader_state: &LeaderState) -> Value {
    let config = leader_state.settings();
    json!({
        "group_id": "pd",
        "id": "default",
        "start_key": "",
        "end_key": "",
        "role": "voter",
        "is_witness": false,
        "count": config.max_replicas,
        "location_labels": config.location_labels,
        "isolation_level": config.isolation_level,
    })
}

fn bundle(group: &str, rules: Value) -> Value {
    json!({ "group_id": group, "group_index": 0, "group_override": false, "rules": rules })
}
