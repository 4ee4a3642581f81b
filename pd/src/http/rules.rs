//! Placement rules, their groups and bundles under `/config`, and the state of their placement.

use super::encoding::{Query, segment_text, unhex};
use super::regions::{find, peer_to_json};
use super::{Failure, Reply, json_body, ok};
use crate::leader::LeaderState;
use crate::leader::scheduling::placement_rules::{ChangeRulesError, change_rules, read_rules};
use crate::leader::scheduling::refresh_stores;
use crate::slices::Slice;
use bytes::Bytes;
use net::HttpRequest;
use pd_core::region_tree::Region;
use pd_core::schedule::PlacementState;
use pd_core::schedule::fit::{Member, RuleFit};
use pd_core::schedule::rules::{Bundle, Rule, RuleError, RuleSet};
use proto::rpc::Code;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::rc::Rc;

/// Regions examined between two yields to other tasks.
const YIELD_EVERY: usize = 32;

/// An item of `POST /config/rules/batch`.
#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
enum Operation {
    Add(Rule),
    Del {
        group_id: String,
        id: String,
        #[serde(default)]
        delete_by_id_prefix: bool,
    },
}

/// Returns whether a path under `/config` is about placement rules.
pub(super) fn is_route(path: &[&str]) -> bool {
    matches!(path.first(), Some(&("rule" | "rules" | "rule_group" | "rule_groups" | "placement-rule")))
}

/// Handles the rule routes under `GET /config`.
pub(super) async fn get(leader_state: &LeaderState, path: &[&str]) -> Reply {
    read_rules(leader_state, |set| read(leader_state, set, path)).await?
}

fn read(leader_state: &LeaderState, set: &RuleSet, path: &[&str]) -> Reply {
    match path {
        ["rules"] => ok(set.rules().into_iter().map(rule_to_json).collect()),
        ["rules", "group", group] => ok(json!(set.bundle(&segment_text(group)).rules)),
        ["rules", "key", key] => {
            let key = unhex(key.as_bytes()).ok_or_else(Failure::not_hex)?;
            ok(set.rules().into_iter().filter(|rule| rule.covers(&key)).map(rule_to_json).collect())
        }
        ["rules", "region", id] => {
            let region = find(leader_state, id)?;
            ok(leader_state.scheduler().rules().of(&region).iter().map(rule_to_json).collect())
        }
        ["rule", group, id] => {
            let rule = set.rule(&segment_text(group), &segment_text(id));
            ok(rule_to_json(rule.ok_or_else(|| Failure::new(404, "[PD:placement:ErrRuleNotFound]rule not found"))?))
        }
        ["rule_group", id] => {
            ok(json!(set.group(&segment_text(id)).ok_or_else(|| Failure::new(404, "rule group not found"))?))
        }
        ["rule_groups"] => ok(json!(set.groups())),
        ["placement-rule"] => ok(set.groups().iter().map(|group| json!(set.bundle(&group.id))).collect()),
        ["placement-rule", group] => ok(json!(set.bundle(&segment_text(group)))),
        _ => Err(Failure::not_found()),
    }
}

/// Handles the routes that change rules. Every refusal has status 400, because TiDB takes 404 and 412 for success.
pub(super) async fn change(leader_state: &LeaderState, request: &HttpRequest, path: &[&str], query: &Query) -> Reply {
    let mut message = "";
    let changed = change_rules(leader_state, |set| edit(set, request, path, query).map(|text| message = text)).await;
    changed.map_err(|error| match error {
        ChangeRulesError::Failed(status) if status.code != Code::InvalidArgument => status.into(),
        error => Failure::bad_request(error),
    })?;
    ok(json!(message))
}

/// Applies a request to `set`. Returns the message for its success.
fn edit(set: &mut RuleSet, request: &HttpRequest, path: &[&str], query: &Query) -> Result<&'static str, RuleError> {
    match (request.method.as_str(), path) {
        ("POST", ["rule"]) => set.set_rule(parse(request)?).map(|()| "Update rule successfully."),
        ("POST", ["rules"]) => {
            parse_list(request)?.into_iter().try_for_each(|rule| set.set_rule(rule))?;
            Ok("Update rules successfully.")
        }
        ("POST", ["rules", "batch"]) => {
            parse_list(request)?.into_iter().try_for_each(|operation| apply(set, operation))?;
            Ok("Batch operations successfully.")
        }
        ("DELETE", ["rule", group, id]) => {
            set.delete_rule(&segment_text(group), &segment_text(id));
            Ok("Delete rule successfully.")
        }
        ("POST", ["rule_group"]) => set.set_group(parse(request)?).map(|()| "Update rule group successfully."),
        ("DELETE", ["rule_group", id]) => {
            set.reset_group(&segment_text(id));
            Ok("Delete rule group successfully.")
        }
        ("POST", ["placement-rule"]) => {
            // PD keeps the other groups even with `partial=false`, so programs may rely on that.
            if query.bytes("partial").is_none() {
                *set = RuleSet::default();
            }
            parse_list(request)?.into_iter().try_for_each(|bundle| set.set_bundle(bundle))?;
            Ok("Update rules and groups successfully.")
        }
        ("POST", ["placement-rule", group]) => {
            set_bundle(set, segment_text(group), parse(request)?).map(|()| "Update group and rules successfully.")
        }
        ("DELETE", ["placement-rule", group]) => {
            delete_bundles(set, &segment_text(group), query.is_set("regexp"))?;
            Ok("Delete group and rules successfully.")
        }
        (method, _) => Err(RuleError::Content(format!("{method} is not supported on {}", request.path))),
    }
}

fn parse<T: DeserializeOwned>(request: &HttpRequest) -> Result<T, RuleError> {
    json_body(request).map_err(|failure| RuleError::Content(failure.text))
}

/// Go encodes an empty list as `null`.
fn parse_list<T: DeserializeOwned>(request: &HttpRequest) -> Result<Vec<T>, RuleError> {
    parse::<Option<Vec<T>>>(request).map(Option::unwrap_or_default)
}

fn apply(set: &mut RuleSet, operation: Operation) -> Result<(), RuleError> {
    match operation {
        Operation::Add(rule) => set.set_rule(rule)?,
        Operation::Del { group_id, id, delete_by_id_prefix: true } => set.delete_rules(&group_id, &id),
        Operation::Del { group_id, id, delete_by_id_prefix: false } => set.delete_rule(&group_id, &id),
    }
    Ok(())
}

fn set_bundle(set: &mut RuleSet, group_id: String, bundle: Bundle) -> Result<(), RuleError> {
    if !bundle.group_id.is_empty() && bundle.group_id != group_id {
        return Err(RuleError::Content(format!("group id {} does not match request URI {group_id}", bundle.group_id)));
    }
    set.set_bundle(Bundle { group_id, ..bundle })
}

fn delete_bundles(set: &mut RuleSet, id: &str, is_pattern: bool) -> Result<(), RuleError> {
    if is_pattern {
        let pattern = regex::Regex::new(id).map_err(|error| RuleError::Content(error.to_string()))?;
        set.groups().iter().filter(|group| pattern.is_match(&group.id)).for_each(|group| set.delete_bundle(&group.id));
    } else {
        set.delete_bundle(id);
    }
    Ok(())
}

fn rule_to_json(rule: &Rc<Rule>) -> Value {
    json!(**rule)
}

/// `GET /config/rules/region/{id}/detail`: the assignment of a region's peers to its rules.
pub(super) fn fit(leader_state: &LeaderState, id: &str) -> Reply {
    let region = find(leader_state, id)?;
    refresh_stores(leader_state);
    let (scheduler, region_tree) = (leader_state.scheduler(), leader_state.regions.tree());
    let fit = scheduler.fit(executor::now(), &region_tree, &region);
    let peer = |member: &Member<'_>| peer_to_json(&member.peer);
    let rule_fit = |fit: &RuleFit<'_>| {
        let other_role = fit.members.iter().filter(|member| !member.has_role(fit.rule.role));
        json!({
            "rule": fit.rule,
            "peers": fit.members.iter().map(peer).collect::<Value>(),
            "peers-different-role": other_role.map(peer).collect::<Value>(),
            "isolation-score": u64::try_from(fit.score.isolation).unwrap_or(u64::MAX),
            "witness-score": 0,
        })
    };
    let orphans: Value = fit.orphans.iter().map(peer).collect();
    ok(json!({ "rule-fits": fit.rules.iter().map(rule_fit).collect::<Value>(), "orphan-peers": orphans }))
}

/// `GET /regions/replicated`: the worst placement state among the regions of a range.
pub(super) async fn replicated(leader_state: &LeaderState, query: &Query) -> Reply {
    let key = |name| unhex(query.bytes(name).unwrap_or_default()).ok_or_else(Failure::not_hex);
    let (mut next, end) = (Some(key("startKey")?), key("endKey")?);
    refresh_stores(leader_state);
    let mut worst = PlacementState::Replicated;
    while let Some(start) = next.filter(|_| worst != PlacementState::Pending) {
        let state;
        (state, next) = worst_of_batch(leader_state, &start, &end);
        worst = worst.max(state);
        executor::yield_now().await;
    }
    ok(json!(worst.name()))
}

/// Returns the worst state among the first regions of a range, and where the others start.
fn worst_of_batch(leader_state: &LeaderState, start: &[u8], end: &[u8]) -> (PlacementState, Option<Bytes>) {
    let (scheduler, region_tree, now) = (leader_state.scheduler(), leader_state.regions.tree(), executor::now());
    let mut regions = region_tree.scan(start, end);
    let state = |region: &Rc<Region>| scheduler.placement_state(now, &region_tree, region);
    let worst = regions.by_ref().take(YIELD_EVERY).map(state).max().unwrap_or(PlacementState::Replicated);
    (worst, regions.next().map(|region| region.meta.start_key.clone()))
}

/// `POST /regions/accelerate-schedule[/batch]` with one or a list of `{"start_key": hex, "end_key": hex}`.
/// A `limit` above 0 selects the first regions of each range.
pub(super) async fn accelerate(leader_state: &LeaderState, request: &HttpRequest, query: &Query) -> Reply {
    let body: Value = json_body(request)?;
    let range = |range: &Value| {
        let key = |name: &str| unhex(range[name].as_str()?.as_bytes());
        key("start_key").zip(key("end_key")).ok_or_else(Failure::not_hex)
    };
    let ranges = body.as_array().map_or(std::slice::from_ref(&body), Vec::as_slice);
    let mut ranges: Vec<(Bytes, Bytes)> = ranges.iter().map(range).collect::<Result<_, _>>()?;
    if let Some(limit) = query.unsigned("limit").filter(|limit| *limit > 0) {
        let (tree, mut slice) = (leader_state.regions.tree().clone(), Slice::start());
        for (start, end) in &mut ranges {
            let mut last = None;
            for region in tree.scan(start, end).take(limit as usize) {
                last = Some(region.meta.end_key.clone());
                slice.step().await;
            }
            if let Some(last) = last {
                *end = last;
            }
        }
    }
    leader_state.scheduler_mut().accelerate(ranges);
    ok(json!("Accelerate regions scheduling in a given range"))
}
