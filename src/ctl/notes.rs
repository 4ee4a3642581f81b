//! Explains those of PD's responses that are easy to misread. The notes go to standard error.

use serde_json::Value;

use super::cluster::Cluster;
use super::console::note;
use super::output::{Format, display, items, may_lead_more};
use super::pd_api::PdRequest;

/// Prints the notes on `response`, if it needs any.
pub(super) async fn explain(request: &PdRequest, response: &Value, cluster: &Cluster) {
    if request.format == Format::Stores && items(&response["stores"]).any(may_lead_more) {
        note("`?` marks what PD has yet to learn from heartbeats, as after its restart; repeat the command");
    }
    // The list itself stays one name per line, for scripts.
    if (request.method, request.path.as_str()) == ("GET", "/schedulers") {
        match Box::pin(super::health::scheduling::inspect(cluster)).await {
            Ok(facts) => facts.check().iter().for_each(|finding| note(&finding.message)),
            Err(error) => note(&format!("failed to check for pauses and evictions: {error}")),
        }
    }
    if super::rules::cannot_be_met(request, response) {
        note("a rule cannot be met: no connected store with free space suits it, or its leader's store is unavailable");
        // The command has its result even if this request fails.
        for item in cluster.all_stores().await.unwrap_or_default() {
            let obstacle = display(&item["status"]["evacuation"]["blocked_by"]);
            if !obstacle.is_empty() {
                note(&format!("store {} cannot be emptied: {obstacle}", item["store"]["id"]));
            }
        }
    }
}
