//! Read-only placement rules and region labels: one rule, from `max-replicas` and the location labels, and no labels.

use super::regions::{parse_id, peer_to_json};
use super::{Failure, Reply, ok};
use crate::directory::Region;
use crate::schedule::view::voters;
use crate::service::Core;
use proto::metapb::Peer;
use serde_json::{Value, json};
use std::rc::Rc;

/// Handles the rule routes under `GET /config`.
pub(super) fn get(core: &Core, path: &[&str]) -> Reply {
    match path {
        ["rules"] | ["rules", "group", "pd"] | ["rules", "key", _] => ok(json!([default_rule(core)])),
        ["rules", "group", _] => ok(json!([])),
        ["rules", "region", id] => region(core, id).and_then(|_| ok(json!([default_rule(core)]))),
        ["rules", "region", id, "detail"] => region(core, id).and_then(|region| ok(fit(core, &region))),
        ["rule", "pd", "default"] => ok(default_rule(core)),
        ["rule_group", "pd"] => ok(json!({ "id": "pd", "index": 0, "override": false })),
        ["rule_groups"] => ok(json!([{ "id": "pd", "index": 0, "override": false }])),
        ["placement-rule"] => ok(json!([bundle("pd", json!([default_rule(core)]))])),
        ["placement-rule", "pd"] => ok(bundle("pd", json!([default_rule(core)]))),
        ["placement-rule", group] => ok(bundle(group, json!([]))),
        ["region-label", "rules"] | ["region-label", "rules", "ids"] => ok(json!([])),
        _ => Err(Failure::not_found()),
    }
}

/// `/region/id/{id}/labels` and `/region/id/{id}/label/{key}`.
pub(super) fn labels(core: &Core, id: &str, path: &[&str]) -> Reply {
    region(core, id)?;
    match path {
        ["labels"] => ok(json!([])),
        ["label", _] => ok(json!("")),
        _ => Err(Failure::not_found()),
    }
}

fn region(core: &Core, id: &str) -> Result<Rc<Region>, Failure> {
    let id = parse_id(id)?;
    let region = core.directory.borrow().by_id(id).cloned();
    region.ok_or_else(|| Failure::new(404, format!("region {id} not found")))
}

/// Splits a region's peers into those that fit the rule and orphans.
fn fit(core: &Core, region: &Region) -> Value {
    let count = usize::try_from(core.settings().max_replicas).unwrap_or(usize::MAX);
    let fit: Vec<Peer> = voters(region).into_iter().take(count).collect();
    let orphans = region.meta.peers.iter().filter(|peer| !fit.contains(peer));
    let orphans: Vec<Value> = orphans.map(peer_to_json).collect();
    let fit = json!({
        "rule": default_rule(core),
        "peers": fit.iter().map(peer_to_json).collect::<Vec<_>>(),
        "peers-different-role": [],
        "isolation-score": 0,
        "witness-score": 0,
    });
    json!({ "rule-fits": [fit], "orphan-peers": orphans })
}

fn default_rule(core: &Core) -> Value {
    let config = core.settings();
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
