//! Consistency checks on three nodes under writes: all replicas hash the state at the same log index and must agree.
//! Their apply hashes must agree too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::common::block_on;
use crate::common::raw::client;
use basalt_wire::cluster::Cluster;
use basalt_wire::process::wait_for;
use serde_json::Value;
use tikv_client::RawClient;

/// Regions of 20 to 40 keys (158 bytes per pair on average).
const CONFIG: &str = "[coprocessor]\nregion-max-size = \"6KiB\"\nregion-split-size = \"3KiB\"\n\
                      [raftstore]\nregion-split-check-diff = \"256B\"\n\
                      pd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";

/// Returns each node's status of its replica of `region`.
fn replicas(cluster: &Cluster, region: u64) -> Vec<Value> {
    let path = format!("/region?region={region}");
    (0..cluster.nodes.len()).filter_map(|number| cluster.status(number, &path)).collect()
}

/// Writes until `done` and returns the number of writes.
async fn write(client: RawClient, done: Arc<AtomicBool>) -> u64 {
    let mut written = 0;
    while !done.load(Ordering::Relaxed) {
        written += 1;
        let key = format!("key-{:04}", written % 300).into_bytes();
        client.put(key, written.to_string().into_bytes()).await.expect("a put");
    }
    written
}

#[test]
fn replicas_are_consistent_under_writes() {
    let cluster = Cluster::replicated(3, 2, CONFIG);
    block_on(async {
        let client = client(&cluster.pd).await;
        for i in 0..300 {
            client.put(format!("key-{i:04}").into_bytes(), vec![b'v'; i]).await.expect("a put");
        }
        wait_for("the splits", || cluster.regions().len() > 3);
        cluster.wait_for_replicas(3);
        let regions: Vec<u64> = cluster.regions().iter().filter_map(|region| region["id"].as_u64()).collect();
        assert!(regions.len() > 3, "{} regions", regions.len());
        let done = Arc::new(AtomicBool::new(false));
        let writer = tokio::spawn(write(client, done.clone()));
        // Regions split meanwhile.
        let report = tokio::task::block_in_place(|| cluster.ctl(&["consistency", "--all", "--json"]));
        let results: Vec<Value> = serde_json::from_str(&report).expect("JSON");
        done.store(true, Ordering::Relaxed);
        let written = writer.await.expect("the writer");
        println!("{} regions compared during {written} writes", results.len());
        assert!(results.len() >= regions.len() && results.iter().all(|one| one["result"] == "same"), "{report}");
        let sum = |field: &str| results.iter().filter_map(|one| one[field].as_u64()).sum::<u64>();
        assert!(sum("keys") >= 300 && sum("bytes") > 8 * sum("keys"), "{report}");
    });
    check_with_ctl(&cluster);
    check_apply_hashes(&cluster);
}

fn check_with_ctl(cluster: &Cluster) {
    let ctl = |args: &[&str]| {
        let output = cluster.ctl_output(&[&["consistency"][..], args].concat());
        let text = |bytes| String::from_utf8(bytes).expect("text");
        (output.status.success(), text(output.stdout), text(output.stderr))
    };
    let (success, out, err) = ctl(&["--all"]);
    let same = out.lines().filter(|line| line.contains(": the same at entry ")).count();
    assert!(success && same > 3 && same == out.lines().count(), "{out}{err}");
    let first = cluster.regions()[0]["id"].as_u64().expect("a number").to_string();
    let (success, out, err) = ctl(&["--region", &first]);
    assert!(success && out.starts_with(&format!("region {first}: the same at entry ")), "{out}{err}");
    let (success, _, err) = ctl(&[]);
    assert!(!success && err.contains("--all"), "{err}");
}

/// Idle replicas reach the same applied index with the same apply hash.
fn check_apply_hashes(cluster: &Cluster) {
    let limit = Instant::now() + Duration::from_secs(30);
    for region in cluster.regions().iter().filter_map(|region| region["id"].as_u64()) {
        loop {
            let mut hashes: BTreeMap<u64, Vec<String>> = BTreeMap::new();
            for replica in replicas(cluster, region) {
                assert_eq!(replica["diverged"], false);
                let index = replica["applied_index"].as_u64().expect("a number");
                hashes.entry(index).or_default().push(replica["chain"].as_str().expect("text").into());
            }
            for same in hashes.values() {
                assert!(same.iter().all(|hash| *hash == same[0] && hash != "unknown"), "region {region}: {hashes:?}");
            }
            if hashes.values().any(|same| same.len() == 3) {
                break;
            }
            assert!(Instant::now() < limit, "region {region}: {hashes:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    for number in 0..3 {
        assert_eq!(cluster.metric(number, "basalt_shard_divergence_total"), 0);
    }
}
