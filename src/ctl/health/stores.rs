//! The health of the stores, from PD's view of them and from a call to each.

use std::collections::BTreeSet;

use anyhow::Result;
use proto::kvrpcpb::GetHealthFeedbackRequest;
use proto::{rpc, tikvpb};
use serde_json::{Value, json};

use super::{Finding, PROBE_TIMEOUT, Report};
use crate::ctl::cluster::Cluster;
use crate::ctl::output::{Format, display};
use crate::ctl::pd_api::get;

/// The slow score of a store whose disk is much slower than the others.
const SLOW_SCORE: u64 = 90;
/// The slow score of a store whose Raft log is stalled.
const STALLED_SCORE: u64 = 100;

/// One store that is not a tombstone.
struct Store {
    /// PD's description.
    item: Value,
    /// The reason why a call to the store failed.
    unreachable: Option<String>,
}

/// The stores of the cluster.
pub(super) struct Stores {
    stores: Vec<Store>,
    has_tombstones: bool,
    /// PD places no replica on a store whose disk is fuller than this.
    low_space_ratio: f64,
}

/// Lists the stores and calls each of them.
pub(super) async fn probe(cluster: &Cluster) -> Result<Stores> {
    let mut items = cluster.all_stores().await?;
    let registered = items.len();
    items.retain(|item| item["store"]["state_name"] != "Tombstone");
    let schedule = cluster.http(&get("/config/schedule", Format::Fields)).await?;
    let stores = futures_util::future::join_all(items.into_iter().map(|item| call(cluster, item))).await;
    let low_space_ratio = schedule["low-space-ratio"].as_f64().unwrap_or(1.0);
    Ok(Stores { has_tombstones: stores.len() < registered, stores, low_space_ratio })
}

async fn call(cluster: &Cluster, item: Value) -> Store {
    let channel = net::Channel::new(display(&item["store"]["address"]), cluster.channels.clone());
    let cx = rpc::CallContext::with_deadline(executor::now() + PROBE_TIMEOUT);
    let outcome = tikvpb::TikvClient::new(channel).get_health_feedback(cx, &GetHealthFeedbackRequest::default()).await;
    // A store without this method has responded too.
    let failure = outcome.err().filter(|status| status.code != rpc::Code::Unimplemented);
    Store { item, unreachable: failure.map(|status| status.to_string()) }
}

impl Store {
    fn id(&self) -> u64 {
        self.item["store"]["id"].as_u64().unwrap_or(0)
    }

    fn finding(&self, kind: &'static str, text: &str) -> Finding {
        let progress = self.item["status"]["evacuation"]["summary"].as_str();
        let progress = progress.map(|summary| format!("; {summary}")).unwrap_or_default();
        let message = format!("store {} ({}) {text}{progress}", self.id(), display(&self.item["store"]["address"]));
        Finding { kind, ids: vec![self.id()], message }
    }

    fn outage(&self) -> Option<String> {
        let state = display(&self.item["store"]["state_name"]);
        match (&self.unreachable, state.as_str()) {
            (Some(reason), "Up") => Some(format!("is unreachable: {reason}")),
            (Some(reason), _) => Some(format!("is {state} and unreachable: {reason}")),
            (None, "Disconnected" | "Down") => Some(format!("is {state}: it responds, but PD gets no heartbeats")),
            (None, _) => None,
        }
    }

    fn space(&self) -> String {
        let status = &self.item["status"];
        format!("{} of {} available", display(&status["available"]), display(&status["capacity"]))
    }

    fn problem(&self) -> Option<Finding> {
        let status = &self.item["status"];
        if let Some(outage) = self.outage() {
            Some(self.finding("store-down", &outage))
        } else if status["slow_score"].as_u64() >= Some(STALLED_SCORE) {
            Some(self.finding("store-stalled", "has a stalled disk"))
        // A store is busy while it is stalled, stopping, catching up or full.
        } else if status["is_busy"] == true && status["is_stopping"] != true && status["is_apply_busy"] != true {
            Some(self.finding("store-full", &format!("is full and refuses writes: {}", self.space())))
        } else {
            None
        }
    }

    fn warning(&self, low_space_ratio: f64) -> Option<Finding> {
        let bytes = |name: &str| parse_size::parse_size(display(&self.item["status"][name])).unwrap_or(0) as f64;
        if self.item["store"]["state_name"] == "Offline" {
            Some(self.finding("store-offline", "is being removed"))
        } else if self.item["status"]["is_apply_busy"] == true {
            Some(self.finding("store-catching-up", "is catching up after its start; stop no other node yet"))
        } else if self.item["status"]["slow_score"].as_u64() >= Some(SLOW_SCORE) {
            Some(self.finding("store-slow", "has a slow disk and gives up its leaders"))
        } else if bytes("available") < bytes("capacity") * (1.0 - low_space_ratio) {
            let text = format!("is low on space and gets no new replicas: {}", self.space());
            Some(self.finding("store-low-space", &text))
        } else {
            None
        }
    }
}

impl Stores {
    /// Returns the IDs of the stores that respond and send heartbeats.
    pub(super) fn alive(&self) -> BTreeSet<u64> {
        self.stores.iter().filter(|store| store.outage().is_none()).map(Store::id).collect()
    }

    /// Returns whether the cluster has one store and shows no sign of having had more.
    pub(super) fn is_single_node(&self) -> bool {
        self.stores.len() == 1 && !self.has_tombstones
    }

    pub(super) fn add_to(&self, report: &mut Report) {
        let (total, up) = (self.stores.len(), self.alive().len());
        report.section("stores", json!({ "total": total, "up": up }), &format!("{up} of {total} up"));
        if total == 0 {
            let message = "PD knows no stores; if it has lost its data, start no empty node, and run `basalt ctl \
                           recover-pd`; if the cluster is new, start a node"
                .to_owned();
            report.problems.push(Finding { kind: "no-stores", ids: Vec::new(), message });
        }
        for store in &self.stores {
            match store.problem() {
                Some(problem) => report.problems.push(problem),
                None => report.warnings.extend(store.warning(self.low_space_ratio)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_condition_of_a_store_has_its_kind() {
        let cases = [
            ("Up", json!({ "capacity": "1.5TiB", "available": "400GiB", "slow_score": 79 }), false, None),
            ("Up", json!({}), true, Some("store-down")),
            ("Offline", json!({}), true, Some("store-down")),
            ("Up", json!({ "slow_score": 90 }), false, Some("store-slow")),
            ("Disconnected", json!({ "is_busy": true }), false, Some("store-down")),
            ("Up", json!({ "is_busy": true, "slow_score": 100 }), false, Some("store-stalled")),
            ("Up", json!({ "is_busy": true, "slow_score": 1 }), false, Some("store-full")),
            ("Up", json!({ "is_busy": true, "is_apply_busy": true }), false, Some("store-catching-up")),
            ("Up", json!({ "is_busy": true, "is_stopping": true }), false, None),
            ("Up", json!({ "capacity": "1.5TiB", "available": "300GiB" }), false, Some("store-low-space")),
            ("Offline", json!({}), false, Some("store-offline")),
        ];
        for (state, status, is_unreachable, kind) in cases {
            let item = json!({ "store": { "id": 4, "address": "h:1", "state_name": state }, "status": status });
            let store = Store { item, unreachable: is_unreachable.then(String::new) };
            let finding = store.problem().or_else(|| store.warning(0.8));
            assert_eq!(finding.map(|finding| finding.kind), kind, "{}", store.item);
        }
    }
}
