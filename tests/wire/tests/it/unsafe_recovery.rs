//! Two of three nodes are lost, and `ctl unsafe remove-failed-stores` recovers the cluster from the third.

use basalt_wire::cluster::Cluster;
use basalt_wire::process::wait_for;
use serde_json::{Value, json};

use crate::common::raw::{client, key, value};
use crate::common::{FAST_HEARTBEATS, block_on};

const PATH: &str = "/pd/api/v1/admin/unsafe/remove-failed-stores";
const KEYS: u32 = 60;
/// The keys of the region that has no peer on the surviving node.
const LOST_KEYS: std::ops::Range<u32> = 20..40;

fn region_of(cluster: &Cluster, number: u32) -> Value {
    cluster.get(&format!("/pd/api/v1/region/key/{}", String::from_utf8_lossy(&key(number))))
}

fn remove_failed_stores(cluster: &Cluster, arguments: &[&str]) -> Result<String, String> {
    let output = cluster.ctl_output(&[&["unsafe", "remove-failed-stores"], arguments].concat());
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

#[track_caller]
fn assert_refused(result: Result<impl std::fmt::Debug, String>, reason: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "expected {reason:?}: {result:?}");
}

fn pause_repairs(cluster: &Cluster, seconds: u64) {
    cluster.post("/pd/api/v1/checker/rule", &json!({ "delay": seconds }));
}

/// Gives [`LOST_KEYS`] a region of their own, removes its peer from the first node, and writes all keys.
fn prepare(cluster: &Cluster) {
    for number in [LOST_KEYS.start, LOST_KEYS.end] {
        let bound: String = key(number).iter().map(|byte| format!("{byte:02X}")).collect();
        wait_for("a split", || {
            let region = region_of(cluster, number);
            let split =
                json!({ "name": "split-region", "region_id": region["id"], "policy": "usekey", "keys": [bound] });
            if region["start_key"] != bound {
                cluster.add_operator(&split);
            }
            region["start_key"] == bound
        });
        // The last request may have followed the split. The stock PD keeps that operator, and refuses all others.
        drop(cluster.send(
            "DELETE",
            &format!("/pd/api/v1/operators/{}", region_of(cluster, number)["id"]),
            &Value::Null,
        ));
    }
    cluster.wait_for_replicas(3);
    pause_repairs(cluster, 3600);
    wait_for("the removal of a peer", || {
        let region = region_of(cluster, LOST_KEYS.start);
        let is_done = region["peers"].as_array().is_some_and(|peers| peers.len() == 2);
        cluster.add_operator(
            &json!({ "name": "remove-peer", "region_id": region["id"], "store_id": cluster.nodes[0].store_id }),
        );
        is_done
    });
    // A removed voter stays until the others have logged its removal, and the recovery would use its data.
    let path = format!("/region?region={}", region_of(cluster, LOST_KEYS.start)["id"]);
    wait_for("the destruction of the peer", || cluster.status(0, &path).is_none());
    block_on(async {
        let raw = client(&cluster.pd).await;
        for number in 0..KEYS {
            raw.put(key(number), value(number, 1)).await.expect("a put");
        }
    });
    // Every replica has then applied the writes.
    cluster.check_consistency();
}

fn check_keys(cluster: &Cluster, expected: impl Fn(u32) -> Option<Vec<u8>>) {
    let has_leader = |number| region_of(cluster, number)["leader"]["store_id"].as_u64().is_some_and(|store| store > 0);
    wait_for("the regions' leaders", || [0, LOST_KEYS.start, LOST_KEYS.end].into_iter().all(has_leader));
    block_on(async {
        let raw = client(&cluster.pd).await;
        for number in 0..KEYS {
            assert_eq!(raw.get(key(number)).await.expect("a get"), expected(number), "key {number}");
        }
    });
}

/// Kills one node of a replicated `cluster` of three and stops another, recovers, and replaces both.
pub(crate) fn lose_two_of_three_nodes(cluster: &mut Cluster) {
    prepare(cluster);
    let ids = [1, 2].map(|number| cluster.nodes[number].store_id);
    let stores = format!("{},{}", ids[0], ids[1]);
    assert_refused(cluster.send("POST", PATH, &json!({ "stores": ids })), "is up and connected");
    assert_refused(cluster.send("POST", PATH, &json!({ "stores": [987_654] })), "doesn't exist");
    assert_refused(cluster.send("POST", PATH, &json!({ "stores": [] })), "no store specified");
    assert_refused(cluster.send("POST", PATH, &json!({ "stores": ["1"] })), "Store ids are invalid");
    assert_refused(cluster.send("POST", PATH, &json!({ "stores": "1" })), "invalid");
    assert_refused(remove_failed_stores(cluster, &[&stores, "--dry-run"]), "is up and connected");

    cluster.kill(1);
    cluster.signal("STOP", 2);
    let state =
        |cluster: &Cluster, id: u64| cluster.get(&format!("/pd/api/v1/store/{id}"))["store"]["state_name"].clone();
    wait_for("the stores to be disconnected", || ids.iter().all(|id| state(cluster, *id) == "Disconnected"));
    let listed = remove_failed_stores(cluster, &["--auto-detect", "--dry-run"]).expect("a dry run");
    let writes = cluster.regions().len() - 1;
    assert!(listed.contains(&format!("{writes} may lose writes and 1 lose all data")), "{listed}");
    assert_refused(remove_failed_stores(cluster, &[&stores]), "--yes");
    assert!(ids.iter().all(|id| state(cluster, *id) == "Disconnected"));

    let progress = remove_failed_stores(cluster, &[&stores, "--yes", "--timeout", "60"]).expect("a recovery");
    println!("{progress}");
    assert!(progress.contains("force leader on regions") && progress.contains("create region"), "{progress}");
    assert!(remove_failed_stores(cluster, &["show"]).expect("the progress").contains("Unsafe recovery Finished"));
    assert!(ids.iter().all(|id| state(cluster, *id) == "Tombstone"));
    let survived = |number| (!LOST_KEYS.contains(&number)).then(|| value(number, 1));
    check_keys(cluster, survived);

    cluster.signal("CONT", 2);
    wait_for("the removed node to stop", || cluster.has_exited(2));
    assert!(!cluster.try_launch(1));
    for number in [1, 2] {
        assert!(cluster.node_log(number).contains("this store was removed from the cluster"), "node {number}");
    }

    cluster.kill(0);
    cluster.launch(0);
    check_keys(cluster, survived);
    for name in ["new-1", "new-2"] {
        cluster.add(cluster.dir().join(name), "127.0.0.1:0");
    }
    cluster.post("/pd/api/v1/stores/limit", &json!({ "rate": 5000 }));
    pause_repairs(cluster, 0);
    block_on(async { client(&cluster.pd).await.put(key(LOST_KEYS.start), "new".to_owned()).await.expect("a put") });
    cluster.wait_for_replicas(3);
    cluster.check_consistency();
}

#[test]
fn one_of_three_nodes_recovers_what_it_holds() {
    let mut cluster = Cluster::replicated(3, 2, &format!("[raftstore]\n{FAST_HEARTBEATS}"));
    lose_two_of_three_nodes(&mut cluster);
    cluster.send("DELETE", "/pd/api/v1/stores/remove-tombstone", &Value::Null).expect("no peers are left there");
    assert!(!cluster.try_launch(1), "a removed store must stay refused without its tombstone");
}
