//! `/config/region-label` and the labels of a region.

use super::encoding::segment_text;
use super::regions::find;
use super::{Failure, Reply, json_body, ok};
use crate::leader::LeaderState;
use crate::leader::scheduling::region_labels::{patch_labels, read_labels};
use net::HttpRequest;
use pd_core::schedule::{LabelRule, RegionLabels};
use proto::rpc::Code;
use serde_json::json;

/// The body of `PATCH /config/region-label/rules`. Go encodes an empty list as `null`.
#[derive(serde::Deserialize)]
struct Patch {
    sets: Option<Vec<LabelRule>>,
    deletes: Option<Vec<String>>,
}

/// Handles the routes under `/config/region-label`.
pub(super) async fn route(leader_state: &LeaderState, request: &HttpRequest, path: &[&str]) -> Reply {
    match (request.method.as_str(), path) {
        ("GET", ["rules"]) => {
            ok(read_labels(leader_state, |labels| labels.rules().values().map(|rule| json!(rule)).collect()).await?)
        }
        ("GET", ["rules", "ids"]) => {
            let ids = json_body::<Option<std::collections::BTreeSet<String>>>(request)?.unwrap_or_default();
            let select = |labels: &RegionLabels| {
                ids.iter().filter_map(|id| labels.rules().get(id)).map(|rule| json!(rule)).collect()
            };
            ok(read_labels(leader_state, select).await?)
        }
        ("GET", ["rule", id]) => ok(json!(rule(leader_state, id).await?)),
        ("POST", ["rule"]) => {
            patch(leader_state, &[], vec![json_body(request)?]).await?;
            ok(json!("Update region label rule successfully."))
        }
        ("PATCH", ["rules"]) => {
            let Patch { sets, deletes } = json_body(request)?;
            patch(leader_state, &deletes.unwrap_or_default(), sets.unwrap_or_default()).await?;
            ok(json!("Update region label rules successfully."))
        }
        ("DELETE", ["rule", id]) => {
            patch(leader_state, &[rule(leader_state, id).await?.id], Vec::new()).await?;
            ok(json!("Delete rule successfully."))
        }
        _ => Err(Failure::not_found()),
    }
}

/// `/region/id/{id}/labels` and `/region/id/{id}/label/{key}`.
pub(super) async fn of_region(leader_state: &LeaderState, id: &str, path: &[&str]) -> Reply {
    let region = find(leader_state, id)?;
    let reply = |labels: &RegionLabels| {
        let labels = labels.of(&region);
        match path {
            ["labels"] => ok(labels.iter().map(|(key, value)| json!({ "key": key, "value": value })).collect()),
            ["label", key] => ok(json!(labels.get(segment_text(key).as_str()).unwrap_or(&""))),
            _ => Err(Failure::not_found()),
        }
    };
    read_labels(leader_state, reply).await?
}

async fn rule(leader_state: &LeaderState, segment: &str) -> Result<LabelRule, Failure> {
    let id = segment_text(segment);
    let rule = read_labels(leader_state, |labels| labels.rules().get(&id).cloned()).await?;
    rule.ok_or_else(|| Failure::new(404, format!("region label rule not found for id {id}")))
}

async fn patch(leader_state: &LeaderState, deletes: &[String], sets: Vec<LabelRule>) -> Result<(), Failure> {
    let now = leader_state.clock.now();
    let sets = sets.into_iter().map(|rule| rule.accept(now)).collect::<Result<_, _>>().map_err(Failure::bad_request)?;
    patch_labels(leader_state, deletes, sets).await.map_err(|status| match status.code {
        Code::InvalidArgument => Failure::bad_request(status.message),
        _ => status.into(),
    })
}
