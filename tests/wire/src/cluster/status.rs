//! Access to a cluster through PD's REST API and the nodes' status ports.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::Cluster;
use crate::http::{self, Response, get, metric, post, request};

/// Time limit for replication, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns PD settings that allow placing replicas on a nearly full disk.
pub fn low_space_settings() -> Value {
    json!({ "low-space-ratio": 0.999 })
}

fn is_replicated(region: &Value, count: usize) -> bool {
    let peers = region["peers"].as_array().map_or(&[][..], Vec::as_slice);
    let voters = peers.iter().filter(|peer| peer["role_name"] == "Voter").count();
    voters == count && peers.len() == count && region["pending_peers"].as_array().is_none_or(Vec::is_empty)
}

/// Returns whether every region in a `/regions` response has exactly `count` voters and no pending peer.
pub fn all_replicated(regions: &Value, count: usize) -> bool {
    let regions = regions["regions"].as_array().map_or(&[][..], Vec::as_slice);
    !regions.is_empty() && regions.iter().all(|region| is_replicated(region, count))
}

/// Returns whether `report` has a line for `region`.
fn has_line_for(report: &str, region: &str) -> bool {
    report.lines().any(|line| line.split_once(':').is_some_and(|(name, _)| name == region))
}

impl Cluster {
    fn http(&self, address: &str, request: &http::Request) -> Response {
        http::send(address, self.options.certificates.as_ref(), request)
    }

    /// Sends a GET to PD and returns the JSON response.
    ///
    /// # Panics
    /// If the status is not 200.
    pub fn get(&self, path: &str) -> Value {
        serde_json::from_str(&self.http(&self.pd, &get(path)).expect_ok(path)).expect("JSON")
    }

    /// Sends a POST to PD.
    ///
    /// # Panics
    /// If the status is not 200.
    pub fn post(&self, path: &str, body: &Value) {
        self.http(&self.pd, &post(path, body)).expect_ok(path);
    }

    /// Sends a request with any method to PD. A `Null` body is omitted.
    ///
    /// # Errors
    /// Returns the response body if the status is not 200.
    pub fn send(&self, method: &str, path: &str, body: &Value) -> Result<(), String> {
        let response = self.http(&self.pd, &request(method, path, body));
        if response.is_ok() { Ok(()) } else { Err(response.body) }
    }

    /// Adds an operator, given in PD's REST format. Returns false if PD rejects it.
    pub fn add_operator(&self, operator: &Value) -> bool {
        self.send("POST", "/pd/api/v1/operators", operator).is_ok()
    }

    /// Returns the regions known to PD.
    pub fn regions(&self) -> Vec<Value> {
        self.get("/pd/api/v1/regions")["regions"].as_array().cloned().unwrap_or_default()
    }

    /// Allows replicas on a nearly full disk, as test machines have, and waits until every region has `count` voters.
    ///
    /// # Panics
    /// If it takes more than a minute.
    pub fn replicate(&self, count: usize) {
        self.post("/pd/api/v1/config", &low_space_settings());
        self.wait_for_replicas(count);
    }

    /// Waits until every region has `count` voters and no pending peer.
    ///
    /// # Panics
    /// If it takes more than a minute.
    pub fn wait_for_replicas(&self, count: usize) {
        let limit = Instant::now() + TIMEOUT;
        loop {
            let regions = self.regions();
            let partial: Vec<&Value> = regions.iter().filter(|region| !is_replicated(region, count)).collect();
            if !regions.is_empty() && partial.is_empty() {
                return;
            }
            assert!(Instant::now() < limit, "regions without {count} replicas: {partial:#?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Compares the replicas of all regions with `ctl consistency --all`.
    ///
    /// # Panics
    /// If replicas differ or do not respond.
    pub fn check_consistency(&self) {
        let report = self.ctl(&["consistency", "--all"]);
        let is_same = |line: &str| line.contains(": the same at entry ");
        // A region that merges during the check is covered by its merge target.
        let is_merged =
            |line: &str| line.split_once(": has merged into ").is_some_and(|(_, target)| has_line_for(&report, target));
        assert!(report.lines().all(|line| is_same(line) || is_merged(line)), "{report}");
        println!("{} regions compared: all replicas are equal", report.lines().count());
    }

    /// Sends a GET to a node's status port. Returns `None` if the status is not 200.
    pub fn status(&self, number: usize, path: &str) -> Option<Value> {
        let response = self.http(&self.nodes[number].status, &get(path));
        response.is_ok().then(|| serde_json::from_str(&response.body).expect("JSON"))
    }

    /// Returns a node's metric, summed over all labels.
    ///
    /// # Panics
    /// If the node does not respond or lacks the metric.
    pub fn metric(&self, number: usize, name: &str) -> u64 {
        metric(&self.http(&self.nodes[number].status, &get("/metrics")).expect_ok("/metrics"), name)
    }

    /// Returns PD's page of metrics.
    pub fn pd_metrics(&self) -> String {
        self.http(&self.pd, &get("/metrics")).expect_ok("/metrics")
    }
}
