//! From one node to three, to four, and back to three: how evenly replicas and leaders lie, how long that took, and how
//! much was sent for it.

use std::time::{Duration, Instant};

use basalt_wire::cluster::{Cluster, Plan, settings};
use basalt_wire::probe::client;
use serde_json::{Value, json};

const CONFIG: &str = "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
/// Keys of a region, and bytes of a value: 256 KiB a region.
const KEYS: u32 = 64;
const VALUE_BYTES: usize = 4096;
/// How long one phase may take.
const LIMIT: Duration = Duration::from_secs(900);
/// Peers that each store may be given in a minute: no limit in practice.
const STORE_LIMIT: f64 = 2000.0;

fn key(region: u32, i: u32) -> String {
    format!("region-{region:05}-key-{i:03}")
}

/// Replicas and leaders of each node that runs, by its number.
fn counts(cluster: &Cluster) -> Vec<(usize, usize)> {
    let regions = cluster.regions();
    let of = |store: u64| {
        let has = |region: &&Value| {
            region["peers"].as_array().into_iter().flatten().any(|peer| peer["store_id"].as_u64() == Some(store))
        };
        let leads = |region: &&Value| region["leader"]["store_id"].as_u64() == Some(store);
        (regions.iter().filter(has).count(), regions.iter().filter(leads).count())
    };
    cluster.members.iter().map(|member| of(member.store_id)).collect()
}

fn received(cluster: &Cluster) -> u64 {
    (0..cluster.members.len()).map(|number| cluster.metric(number, "basalt_net_received_bytes_total")).sum()
}

/// Whether all of `counts` are within a tenth of their mean.
fn are_even(counts: &[usize]) -> bool {
    let mean = counts.iter().sum::<usize>() as f64 / counts.len() as f64;
    counts.iter().all(|count| (*count as f64 - mean).abs() <= mean / 10.0)
}

/// Waits until `holds`, and prints what it took.
fn phase(cluster: &Cluster, name: &str, holds: impl Fn(&[(usize, usize)]) -> bool) {
    let (begun, before) = (Instant::now(), received(cluster));
    loop {
        let counts = counts(cluster);
        if holds(&counts) {
            let mebibytes = (received(cluster) - before) >> 20;
            let took = begun.elapsed();
            println!("{name}: {took:.1?}, {mebibytes} MiB received by nodes; (replicas, leaders): {counts:?}");
            return;
        }
        assert!(begun.elapsed() < LIMIT, "{name}: {counts:?}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn add(cluster: &mut Cluster) {
    let folder = cluster.dir().join(format!("node-{}", cluster.members.len()));
    cluster.add(folder, "127.0.0.1:0");
    for kind in ["add-peer", "remove-peer"] {
        cluster.post("/pd/api/v1/stores/limit", &json!({ "rate": STORE_LIMIT, "type": kind }));
    }
}

fn is_balanced(counts: &[(usize, usize)], replicas: usize) -> bool {
    let (peers, leaders): (Vec<usize>, Vec<usize>) = counts.iter().copied().unzip();
    peers.iter().sum::<usize>() == replicas && are_even(&peers) && are_even(&leaders)
}

pub(crate) fn run(regions: u32) {
    let mut cluster = Cluster::start(Plan { nodes: 1, config: CONFIG.into(), ..Plan::default() });
    cluster.post("/pd/api/v1/config", &settings());
    super::on_a_runtime(async {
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
    phase(&cluster, "a fourth joins", |counts| is_balanced(counts, replicas));
    cluster.ctl(&["store", "delete", &cluster.members[0].store_id.to_string()]);
    phase(&cluster, "the first is drained", |counts| counts[0] == (0, 0) && is_balanced(&counts[1..], replicas));
    cluster.wait_for_replicas(3);
    cluster.compare();
}
