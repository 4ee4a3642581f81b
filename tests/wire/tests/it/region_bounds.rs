//! Region boundaries: keyspace bounds under API V2, and manual splits.

use basalt_wire::certificates::with_shared_tls;
use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::process::wait_for;
use base::codec::memcomparable;
use proto::kvrpcpb::SplitRegionResponse;
use serde_json::json;
use tikv_client::{Config, RawClient};

use crate::common::clients::Clients;
use crate::common::{block_on, split_request, txn};

fn start(config: &str) -> Cluster {
    Cluster::start(ClusterOptions { nodes: 1, config: config.into(), ..ClusterOptions::default() })
}

fn region_at(cluster: &Cluster, bound: &[u8]) -> Option<u64> {
    cluster
        .regions()
        .iter()
        .find(|region| region["start_key"] == hex::encode_upper(bound))
        .and_then(|region| region["id"].as_u64())
}

#[test]
fn api_v2_is_split_at_the_bounds_of_every_keyspace() {
    let cluster = start("[storage]\napi-version = 2\n");
    let is_split = |id| base::keyspace::bounds(id).iter().all(|bound| region_at(&cluster, bound).is_some());
    wait_for("the bounds of the default keyspace", || is_split(0));
    for id in 1..=20 {
        cluster.post("/pd/api/v2/keyspaces", &json!({ "name": format!("k{id}") }));
        assert!(is_split(id), "keyspace {id} must be split before its creation returns");
    }
    let [source, target, ..] = base::keyspace::bounds(0).map(|bound| region_at(&cluster, &bound));
    let merge = json!({ "name": "merge-region", "source_region_id": source, "target_region_id": target });
    let error = cluster.send("POST", "/pd/api/v1/operators", &merge).expect_err("the merge is refused");
    assert!(error.contains("keyspace bound"), "{error}");

    let region = region_at(&cluster, &memcomparable(b"x\0\0\0"));
    let keys = [
        hex::encode_upper(b"x\0\0\0plain"),
        hex::encode_upper([&memcomparable(b"x\0\0\0versioned")[..], &[0xF0; 8]].concat()),
    ];
    let split = json!({ "name": "split-region", "region_id": region, "policy": "usekey", "keys": keys });
    cluster.post("/pd/api/v1/operators", &split);
    for key in [&b"x\0\0\0plain"[..], b"x\0\0\0versioned"] {
        wait_for("an encoded bound", || region_at(&cluster, &memcomparable(key)).is_some());
    }
}

#[test]
fn api_v1_has_no_keyspace_bounds_and_ctl_split_encodes_its_key() {
    let cluster = start("");
    cluster.post("/pd/api/v2/keyspaces", &json!({ "name": "unused" }));
    cluster.ctl(&["split", "m"]);
    wait_for("an encoded bound", || region_at(&cluster, &memcomparable(b"m")).is_some());
    wait_for("exactly two regions", || cluster.regions().len() == 2);
}

#[test]
fn raw_scan_below_its_limit_succeeds_on_a_new_api_v2_cluster() {
    let cluster = start("[storage]\napi-version = 2\n");
    block_on(async {
        let config = with_shared_tls(Config::default().with_default_keyspace());
        let client = RawClient::new_with_config(vec![cluster.pd.clone()], config).await.expect("a client");
        client.put("key".to_owned(), "value").await.expect("a put");
        assert_eq!(client.scan(.., 10).await.expect("a scan").len(), 1);
        assert_eq!(client.scan("a".to_owned().."z".to_owned(), 10).await.expect("a scan").len(), 1);
    });
}

fn wait_for_bounds(cluster: &Cluster, bounds: &[&[u8]]) {
    wait_for("exactly these bounds", || {
        bounds.iter().all(|bound| region_at(cluster, bound).is_some()) && cluster.regions().len() == bounds.len() + 1
    });
}

#[test]
fn splits_of_transactional_data_leave_only_encoded_bounds() {
    let cluster = start("");
    block_on(async {
        let client = txn::client(&cluster.pd).await;
        let mut transaction = client.begin_optimistic().await.expect("a transaction");
        for key in ["a", "n", "z"] {
            // Long enough to be stored in the default CF, which raw scans read.
            transaction.put(key.to_owned(), vec![7; 1000]).await.expect("a put");
        }
        transaction.commit().await.expect("a commit");
    });
    let [c, m, t] = [b"c", b"m", b"t"].map(|key| memcomparable(key));
    cluster.ctl(&["split", "m"]);
    wait_for_bounds(&cluster, &[&m]);
    cluster.ctl(&["split", "--raw", "c"]);
    wait_for_bounds(&cluster, &[&c, &m]);
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let route = clients.route(b"t").await;
        let request = split_request(&route.context(route.leader), &[b"t"]);
        let response: SplitRegionResponse = clients.store(route.leader).tikv("SplitRegion", &request).await;
        assert_eq!(response.region_error, None);
    });
    wait_for_bounds(&cluster, &[&c, &m, &t]);
}

#[test]
fn ctl_splits_raw_data_at_the_plain_key() {
    let cluster = start("");
    cluster.ctl(&["put", "a-long-key-1", "value"]);
    cluster.ctl(&["split", "a-long-key-2"]);
    wait_for_bounds(&cluster, &[b"a-long-key-2"]);
    cluster.ctl(&["split", "a-long-key-3"]);
    wait_for_bounds(&cluster, &[b"a-long-key-2", b"a-long-key-3"]);

    let empty = start("");
    empty.ctl(&["split", "--raw", "a-long-key-2"]);
    wait_for_bounds(&empty, &[b"a-long-key-2"]);
}
