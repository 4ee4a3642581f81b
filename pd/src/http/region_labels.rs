//! `/config/region-label` and the labels of a region.

use super::encoding::unescape;
use super::regions::find;
use super::{Failure, Reply, json_body, ok};
use crate::schedule::{LabelRule, RegionLabels};
use crate::service::Core;
use net::HttpRequest;
use proto::rpc::Code;
use serde_json::json;

/// The body of `PATCH /config/region-label/rules`. Go encodes an empty list as `null`.
#[derive(serde::Deserialize)]
struct Patch {
    sets: Option<Vec<LabelRule>>,
    deletes: Option<Vec<String>>,
}

/// Handles the routes under `/config/region-label`.
pub(super) async fn route(core: &Core, request: &HttpRequest, path: &[&str]) -> Reply {
    match (request.method.as_str(), path) {
        ("GET", ["rules"]) => {
            ok(core.read_labels(|labels| labels.rules().values().map(|rule| json!(rule)).collect()).await?)
        }
        ("GET", ["rules", "ids"]) => {
            let ids = json_body::<Option<std::collections::BTreeSet<String>>>(request)?.unwrap_or_default();
            let select = |labels: &RegionLabels| {
                ids.iter().filter_map(|id| labels.rules().get(id)).map(|rule| json!(rule)).collect()
            };
            ok(core.read_labels(select).await?)
        }
        ("GET", ["rule", id]) => ok(json!(rule(core, id).await?)),
        ("POST", ["rule"]) => {
            patch(core, &[], vec![json_body(request)?]).await?;
            ok(json!("Update region label rule successfully."))
        }
        ("PATCH", ["rules"]) => {
            let Patch { sets, deletes } = json_body(request)?;
            patch(core, &deletes.unwrap_or_default(), sets.unwrap_or_default()).await?;
            ok(json!("Update region label rules successfully."))
        }
        ("DELETE", ["rule", id]) => {
            patch(core, &[rule(core, id).await?.id], Vec::new()).await?;
            ok(json!("Delete rule successfully."))
        }
        _ => Err(Failure::not_found()),
    }
}

/// `/region/id/{id}/labels` and `/region/id/{id}/label/{key}`.
pub(super) async fn of_region(core: &Core, id: &str, path: &[&str]) -> Reply {
    let region = find(core, id)?;
    let reply = |labels: &RegionLabels| {
        let labels = labels.of(&region);
        match path {
            ["labels"] => ok(labels.iter().map(|(key, value)| json!({ "key": key, "value": value })).collect()),
            ["label", key] => ok(json!(labels.get(text(key).as_str()).unwrap_or(&""))),
            _ => Err(Failure::not_found()),
        }
    };
    core.read_labels(reply).await?
}

async fn rule(core: &Core, segment: &str) -> Result<LabelRule, Failure> {
    let id = text(segment);
    let rule = core.read_labels(|labels| labels.rules().get(&id).cloned()).await?;
    rule.ok_or_else(|| Failure::new(404, format!("region label rule not found for id {id}")))
}

async fn patch(core: &Core, deletes: &[String], sets: Vec<LabelRule>) -> Result<(), Failure> {
    let now = core.now();
    let sets = sets.into_iter().map(|rule| rule.accept(now)).collect::<Result<_, _>>().map_err(Failure::bad_request)?;
    core.patch_labels(deletes, sets).await.map_err(|status| match status.code {
        Code::InvalidArgument => Failure::bad_request(status.message),
        _ => status.into(),
    })
}

/// Decodes a segment of a path.
fn text(segment: &str) -> String {
    String::from_utf8_lossy(&unescape(segment, false)).into_owned()
}
