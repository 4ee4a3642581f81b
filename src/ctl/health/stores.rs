//! The health of the stores, from PD's view of them and from a call to each.

use std::collections::BTreeSet;

use anyhow::Result;
use pd::health::{StoreFacts, check_stores};
use pd_client::Conditions;
use proto::kvrpcpb::GetHealthFeedbackRequest;
use proto::{metapb, pdpb, rpc, tikvpb};
use serde_json::{Value, json};

use super::{PROBE_TIMEOUT, Postings, Report, fetch_postings};
use crate::ctl::cluster::Cluster;
use crate::ctl::output::{Format, display};
use crate::ctl::pd_api::get;

/// The stores of the cluster.
pub(super) struct Stores {
    stores: Vec<StoreFacts>,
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

async fn call(cluster: &Cluster, item: Value) -> StoreFacts {
    let channel = net::Channel::new(display(&item["store"]["address"]), cluster.channels.clone());
    let cx = rpc::CallContext::with_deadline(executor::now() + PROBE_TIMEOUT);
    let outcome = tikvpb::TikvClient::new(channel).get_health_feedback(cx, &GetHealthFeedbackRequest::default()).await;
    let unreachable = match outcome {
        // A new node may have taken over the address.
        Ok(response) => {
            let other = response.health_feedback.filter(|feedback| item["store"]["id"] != feedback.store_id);
            other.map(|feedback| format!("store {} responds at its address", feedback.store_id))
        }
        // A store without this method has responded too.
        Err(status) => (status.code != rpc::Code::Unimplemented).then(|| status.to_string()),
    };
    facts(&item, unreachable)
}

/// Combines PD's description of a store with the reason why a call to it failed.
fn facts(item: &Value, unreachable: Option<String>) -> StoreFacts {
    let (state, status) = (display(&item["store"]["state_name"]), &item["status"]);
    let is_silent = status["is_silent"] == true || matches!(state.as_str(), "Disconnected" | "Down");
    let outage = match unreachable {
        Some(reason) if state == "Up" => Some(format!("is unreachable: {reason}")),
        Some(reason) => Some(format!("is {state} and unreachable: {reason}")),
        None => is_silent.then(|| format!("is {state}: it responds, but PD gets no heartbeats")),
    };
    let bytes = |name: &str| parse_size::parse_size(display(&status[name])).unwrap_or(0);
    let stats = pdpb::StoreStats {
        capacity: bytes("capacity"),
        available: bytes("available"),
        slow_score: status["slow_score"].as_u64().unwrap_or(0),
        is_busy: status["is_busy"] == true,
        is_apply_busy: status["is_apply_busy"] == true,
        is_stopping: status["is_stopping"] == true,
        ..Default::default()
    };
    StoreFacts {
        id: item["store"]["id"].as_u64().unwrap_or(0),
        address: display(&item["store"]["address"]),
        outage,
        is_offline: state == "Offline",
        evacuation: status["evacuation"]["summary"].as_str().map(str::to_owned),
        stats: stats.into(),
        conditions: Conditions::default(),
    }
}

impl Stores {
    /// Adds the faults that the stores have posted.
    pub(super) async fn fetch_conditions(&mut self, cluster: &Cluster) -> Result<()> {
        if !self.stores.is_empty() {
            let Postings { pairs, now_ms, .. } = fetch_postings(cluster, &[Conditions::PREFIX]).await?;
            let mut posted = Conditions::collect(&pairs, now_ms);
            self.stores.iter_mut().for_each(|store| store.conditions = posted.remove(&store.id).unwrap_or_default());
        }
        Ok(())
    }

    /// Returns the stores that respond and send heartbeats.
    fn alive(&self) -> impl Iterator<Item = &StoreFacts> {
        self.stores.iter().filter(|store| store.outage.is_none())
    }

    /// Returns the IDs of the live stores whose replica of `region` is not closed.
    pub(super) fn serving(&self, region: &metapb::Region) -> BTreeSet<u64> {
        let serves = |store: &&StoreFacts| {
            region.peers.iter().any(|peer| peer.store_id == store.id)
                && store.conditions.closed_regions.binary_search(&region.id).is_err()
        };
        self.alive().filter(serves).map(|store| store.id).collect()
    }

    /// Returns whether the cluster has one store and shows no sign of having had more.
    pub(super) fn is_single_node(&self) -> bool {
        self.stores.len() == 1 && !self.has_tombstones
    }

    pub(super) fn add_to(&self, report: &mut Report) {
        let (total, up) = (self.stores.len(), self.alive().count());
        report.section("stores", json!({ "total": total, "up": up }), &format!("{up} of {total} up"));
        report.add(check_stores(&self.stores, self.low_space_ratio));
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
            ("Up", json!({ "is_busy": true, "is_stopping": true }), false, Some("store-stopping")),
            ("Offline", json!({ "is_silent": true }), false, Some("store-down")),
            ("Up", json!({ "capacity": "1.5TiB", "available": "300GiB" }), false, Some("store-low-space")),
            ("Offline", json!({}), false, Some("store-offline")),
        ];
        for (state, status, is_unreachable, kind) in cases {
            let item = json!({ "store": { "id": 4, "address": "h:1", "state_name": state }, "status": status });
            let findings = check_stores(&[facts(&item, is_unreachable.then(String::new))], 0.8);
            assert_eq!(findings.first().map(|finding| finding.kind.as_str()), kind, "{item}");
        }
    }
}
