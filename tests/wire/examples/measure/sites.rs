//! A cluster with default settings on three sites, each of which has a node and a PD member.

use std::time::{Duration, Instant};

use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::pd_cluster::PdCluster;
use serde_json::json;

use crate::links::{self, Links, SITES};

const TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct Sites {
    pub(crate) cluster: Cluster,
    pd: PdCluster,
    pub(crate) links: Links,
    _dir: tempfile::TempDir,
}

/// Polls until `holds`, and returns how long that took.
pub(crate) fn time_until(what: &str, mut holds: impl FnMut() -> bool) -> Duration {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
    started.elapsed()
}

impl Sites {
    /// Starts the cluster, without delays yet. PD's leader, to which the harness talks, is at site 1.
    pub(crate) fn start(cores: usize) -> Sites {
        let (links, dir) = (Links::create(), tempfile::tempdir().expect("a directory"));
        let member = |site| (links::prefix(site), format!("{}:2379", links::address(site)));
        let mut pd = PdCluster::with_prefixes(dir.path(), (0..SITES).map(member));
        pd.start_initial_members();
        pd.leader();
        let external_pd = Some(pd.addresses[1].clone());
        let mut cluster = Cluster::start(ClusterOptions { nodes: 0, cores, external_pd, ..ClusterOptions::default() });
        for site in 0..SITES {
            let (data_dir, address) = (cluster.dir().join(format!("node-{site}")), links::address(site) + ":20160");
            cluster.add_with_prefix(links::prefix(site), data_dir, &address);
            let path = format!("/pd/api/v1/store/{}/label", cluster.nodes[site].store_id);
            cluster.post(&path, &json!({ "zone": site.to_string() }));
        }
        cluster.replicate(SITES);
        let sites = Sites { cluster, pd, links, _dir: dir };
        sites.move_pd_leader(1);
        sites
    }

    /// Pins the leaders of all regions to a site by a rule.
    pub(crate) fn pin_leaders(&self, site: usize) {
        let rule = |id: &str, role: &str, count: usize, op: &str| {
            let zone = json!({ "key": "zone", "op": op, "values": [site.to_string()] });
            json!({ "group_id": "sites", "id": id, "role": role, "count": count, "label_constraints": [zone] })
        };
        let rules = [rule("leader", "leader", 1, "in"), rule("others", "voter", SITES - 1, "notIn")];
        let bundle = json!({ "group_id": "sites", "group_index": 1, "group_override": true, "rules": rules });
        self.cluster.post("/pd/api/v1/config/placement-rule/sites", &bundle);
        time_until("the rules", || self.are_leaders_at(site));
    }

    fn move_pd_leader(&self, site: usize) {
        let path = format!("/pd/api/v1/leader/transfer/m{site}");
        let transfer = || self.cluster.send("POST", &path, &serde_json::Value::Null).is_ok();
        time_until("PD's leader to move", || transfer() && self.pd.leader() == site);
    }

    /// Returns whether PD reports that all rules hold, and the node at `site` that it leads all its regions.
    pub(crate) fn are_leaders_at(&self, site: usize) -> bool {
        let path = "/pd/api/v1/regions/replicated?startKey=&endKey=";
        self.shards(site).iter().flatten().all(|region| region["leader"] == true)
            && self.cluster.send("GET", path, &serde_json::Value::Null).is_ok()
            && self.cluster.get(path) == "REPLICATED"
    }

    /// Returns the regions of each shard of a site's node.
    pub(crate) fn shards(&self, site: usize) -> Vec<Vec<serde_json::Value>> {
        let status = self.cluster.status(site, "/status").expect("a status");
        let shards = status["shards"].as_array().expect("shards").iter();
        shards.map(|shard| shard["regions"].as_array().cloned().unwrap_or_default()).collect()
    }
}
