//! Scales a cluster from one node to three, four and back to three. Reports the distribution of replicas and leaders,
//! the time to balance, and the traffic.

use std::time::{Duration, Instant};

use basalt_wire::cluster::{Cluster, ClusterOptions, low_space_settings};
use basalt_wire::probe::client;
use serde_json::{Value, json};

const CONFIG: &str = "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
/// Keys per region and bytes per value, for 256 KiB per region.
const KEYS: u32 = 64;
const VALUE_BYTES: usize = 4096;
/// Time limit for one phase.
const LIMIT: Duration = Duration::from_secs(900);
/// PD's store limit in operators per minute: effectively unlimited.
const STORE_LIMIT: f64 = 2000.0;

fn key(region: u32, i: u32) -> String {
    format!("region-{region:05}-key-{i:03}")
}

/// Returns the replica and leader counts of each node.
fn counts(cluster: &Cluster) -> Vec<(usize, usize)> {
    let regions = cluster.regions();
    let counts_of = |store: u64| {
        let has_peer = |region: &&Value| {
            region["peers"].as_array().into_iter().flatten().any(|peer| peer["store_id"].as_u64() == Some(store))
        };
        let is_leader = |region: &&Value| region["leader"]["store_id"].as_u64() == Some(store);
        (regions.iter().filter(has_peer).count(), regions.iter().filter(is_leader).count())
    };
    cluster.nodes.iter().map(|node| counts_of(node.store_id)).collect()
}

fn received(cluster: &Cluster) -> u64 {
    (0..cluster.nodes.len()).map(|number| cluster.metric(number, "basalt_net_received_bytes_total")).sum()
}

/// Returns whether all `counts` are within 10% of their mean. A small count may differ from it by one.
fn are_even(counts: &[usize]) -> bool {
    let mean = counts.iter().sum::<usize>() as f64 / counts.len() as f64;
    counts.iter().all(|count| (*count as f64 - mean).abs() <= (mean / 10.0).max(1.0))
}

/// Waits until `condition` is true, and prints the time and traffic.
fn phase(cluster: &Cluster, name: &str, condition: impl Fn(&[(usize, usize)]) -> bool) {
    let (started, before) = (Instant::now(), received(cluster));
    loop {
        let counts = counts(cluster);
        if condition(&counts) {
            let mebibytes = (received(cluster) - before) >> 20;
            let took = started.elapsed();
            println!("{name}: {took:.1?}, {mebibytes} MiB received by nodes; (replicas, leaders): {counts:?}");
            return;
        }
        assert!(started.elapsed() < LIMIT, "{name}: {counts:?}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn add(cluster: &mut Cluster) {
    let dir = cluster.dir().join(format!("node-{}", cluster.nodes.len()));
    cluster.add(dir, "127.0.0.1:0");
    for kind in ["add-peer", "remove-peer"] {
        cluster.post("/pd/api/v1/stores/limit", &json!({ "rate": STORE_LIMIT, "type": kind }));
    }
}

fn is_balanced(counts: &[(usize, usize)], replicas: usize) -> bool {
    let (peers, leaders): (Vec<usize>, Vec<usize>) = counts.iter().copied().unzip();
    peers.iter().sum::<usize>() == replicas && are_even(&peers) && are_even(&leaders)
}

pub(crate) fn run(regions: u32) {
    let mut cluster = Cluster::start(ClusterOptions { nodes: 1, config: CONFIG.into(), ..ClusterOptions::default() });
    cluster.post("/pd/api/v1/config", &low_space_settings());
    super::block_on(async {
        let raw = client(&cluster.pd).await;
        for region in 0..regions {
            for i in 0..KEYS {
                raw.put(key(region, i), vec![b'v'; VALUE_BYTES]).await.expect("a put");
            }
        }
    });
    (1..regions).for_each(|region| drop(cluster.ctl(&["split", &key(region, 0)])));
    let data = u64::from(regions * KEYS) * VALUE_BYTES as u64;
    println!("{regions} regions with {} MiB of values on one node", data >> 20);
    let replicas = 3 * regions as usize;
    add(&mut cluster);
    add(&mut cluster);
    phase(&cluster, "two nodes join", |counts| is_balanced(counts, replicas));
    cluster.wait_for_replicas(3);
    add(&mut cluster);
    phase(&cluster, "a fourth node joins", |counts| is_balanced(counts, replicas));
    cluster.ctl(&["store", "delete", &cluster.nodes[0].store_id.to_string()]);
    phase(&cluster, "the first node is drained", |counts| counts[0] == (0, 0) && is_balanced(&counts[1..], replicas));
    cluster.wait_for_replicas(3);
    cluster.check_consistency();
}
