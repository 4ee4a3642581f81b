//! Measures the write outage while regions migrate to another core of their node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::probe::{Probes, client, quantiles};
use serde_json::{Value, json};

/// No size-based splits, and frequent PD heartbeats.
const CONFIG: &str = "[coprocessor]\nregion-max-size = \"8GiB\"\nregion-split-size = \"4GiB\"\n\
                      [raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
const VALUE_BYTES: usize = 16 << 10;
/// Values per batch.
const BATCH: usize = 64;
/// Number of evenly spaced keys that are written continuously. With replicas, each gets its own region.
const PROBES: usize = 16;
const LIMIT: Duration = Duration::from_secs(300);
/// Time for the cluster to settle after a migration.
const PAUSE: Duration = Duration::from_secs(1);
/// PD's limit on concurrent replica repairs.
const REPLICA_LIMIT: &str = "replica-schedule-limit";

fn key(number: usize) -> String {
    format!("key-{number:07}")
}

/// Returns a value that does not compress.
fn value(number: usize) -> Vec<u8> {
    let mut prng = base::Prng::new(number as u64);
    (0..VALUE_BYTES / 8).flat_map(|_| prng.next_u64().to_le_bytes()).collect()
}

/// Writes `mebibytes` of values and starts the probes. Returns the number of values and the probes.
async fn fill(cluster: &Cluster, mebibytes: u32) -> (usize, Probes) {
    let (raw, count) = (client(&cluster.pd).await, ((mebibytes as usize) << 20) / VALUE_BYTES);
    for first in (0..count).step_by(BATCH) {
        let pairs = (first..count.min(first + BATCH)).map(|number| (key(number), value(number)));
        raw.batch_put(pairs).await.expect("a put");
    }
    (count, Probes::start(&cluster.pd, (0..PROBES).map(|number| probe(number, count))).await)
}

fn probe(number: usize, count: usize) -> Vec<u8> {
    format!("{}-probe", key(number * count / PROBES)).into_bytes()
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < LIMIT, "timed out after {LIMIT:?} waiting for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Splits a region of `mebibytes` on a single two-core node. One half migrates to balance the region counts.
pub(crate) fn unreplicated(mebibytes: u32) {
    let cluster =
        Cluster::start(ClusterOptions { nodes: 1, cores: 2, config: CONFIG.into(), ..ClusterOptions::default() });
    super::block_on(async {
        let (count, probes) = fill(&cluster, mebibytes).await;
        probes.take_longest_gaps();
        let before = cluster.metric(0, "basalt_region_moves_total");
        let started = Instant::now();
        tokio::task::block_in_place(|| {
            cluster.ctl(&["split", &key(count / 2)]);
            wait_until("a migration", || cluster.metric(0, "basalt_region_moves_total") > before);
        });
        tokio::time::sleep(PAUSE).await;
        println!("migrated {} MiB to another core in {:.1?}", mebibytes / 2, started.elapsed());
        for kind in ["linked", "written"] {
            println!("bytes {kind}: {}", cluster.metric(0, &format!("basalt_shard_move_{kind}_bytes_total")));
        }
        println!("write outage per key: {}", quantiles(&probes.take_longest_gaps()));
        println!("client errors: {:?}", probes.errors());
        probes.finish().await;
    });
}

/// Replicates `mebibytes` on three two-core nodes, then migrates some leaders and some followers.
pub(crate) fn replicated(mebibytes: u32) {
    let cluster = Cluster::replicated(3, 2, CONFIG);
    super::block_on(async {
        let (count, probes) = fill(&cluster, mebibytes).await;
        let numbers = tokio::task::block_in_place(|| split_per_probe(&cluster, count));
        for (node, role) in [(0, "leaders"), (1, "followers")] {
            let migrated = tokio::task::block_in_place(|| trigger_migrations(&cluster, node, &probes));
            // A leader transfers its leadership away to migrate, and then requests it back. Wait for that.
            tokio::time::sleep(PAUSE).await;
            probes.outages(Instant::now()).await;
            let keys: Vec<Vec<u8>> = migrated.iter().map(|region| probe(numbers[region], count)).collect();
            let gaps = probes.take_longest_gaps_of(|key| keys.iter().any(|migrated| migrated == key));
            println!("migrated {} {role} to another core", migrated.len());
            println!("write outage per migrated key: {}", quantiles(&gaps));
            tokio::task::block_in_place(|| {
                cluster.post("/pd/api/v1/config", &json!({ REPLICA_LIMIT: 64 }));
                cluster.wait_for_replicas(3);
            });
        }
        println!("client errors: {:?}", probes.errors());
        probes.finish().await;
        tokio::task::block_in_place(|| cluster.check_consistency());
    });
}

/// Splits off one region per probe and pauses PD's schedulers. Returns the probe index of each region.
fn split_per_probe(cluster: &Cluster, count: usize) -> BTreeMap<u64, usize> {
    (1..PROBES).for_each(|number| drop(cluster.ctl(&["split", &key(number * count / PROBES)])));
    wait_until("the splits", || cluster.regions().len() == PROBES);
    cluster.wait_for_replicas(3);
    cluster.ctl(&["scheduler", "pause", "all", "3600"]);
    cluster.ctl(&["store", "limit", "all", "2000"]);
    let mut regions = cluster.regions();
    regions.sort_by_key(|region| region["start_key"].to_string());
    regions.iter().map(|region| id(&region["id"])).zip(0..).collect()
}

fn id(value: &Value) -> u64 {
    value.as_u64().expect("a number")
}

/// Returns the regions on each core of a node, with their migration counts.
fn cores(cluster: &Cluster, node: usize) -> Vec<BTreeMap<u64, u64>> {
    let status = cluster.status(node, "/status").expect("a status");
    let regions = |shard: &Value| {
        let regions = shard["regions"].as_array().into_iter().flatten();
        regions.map(|region| (id(&region["id"]), id(&region["moves"]))).collect()
    };
    status["shards"].as_array().into_iter().flatten().map(regions).collect()
}

/// Transfers the leaders of the regions on one core of `node` to the first node, and removes the replicas on the other
/// core. To even out its cores, `node` then migrates half of the remaining regions. Returns the ids of those.
fn trigger_migrations(cluster: &Cluster, node: usize, probes: &Probes) -> Vec<u64> {
    wait_until("balanced region counts", || {
        cores(cluster, node).iter().all(|regions| (PROBES / 2).abs_diff(regions.len()) < 2)
    });
    let mut cores = cores(cluster, node);
    // Keep the regions with the fewest migrations, because a recently migrated region stays in place.
    cores.sort_by_key(|regions| regions.values().sum::<u64>());
    let (full, emptied) = (&cores[0], &cores[1]);
    let first = cluster.nodes[0].store_id;
    for region in full.keys() {
        // PD rejects the operator if that node is already the leader.
        cluster.add_operator(&json!({ "name": "transfer-leader", "region_id": region, "to_store_id": first }));
    }
    wait_until("the leader transfers", || {
        let regions = cluster.regions();
        let mut kept = regions.iter().filter(|region| full.contains_key(&id(&region["id"])));
        kept.all(|region| region["leader"]["store_id"] == first)
    });
    std::thread::sleep(PAUSE);
    probes.take_longest_gaps();
    cluster.post("/pd/api/v1/config", &json!({ REPLICA_LIMIT: 0 }));
    for region in emptied.keys() {
        let operator = json!({ "name": "remove-peer", "region_id": region, "store_id": cluster.nodes[node].store_id });
        assert!(cluster.add_operator(&operator), "failed to remove the replica of region {region}");
    }
    let migrated = || -> Vec<u64> {
        let now = self::cores(cluster, node);
        let has_migrated = |(region, before): &(&u64, &u64)| now.iter().any(|core| core.get(region) > Some(before));
        full.iter().filter(has_migrated).map(|(region, _)| *region).collect()
    };
    wait_until("half of the regions to migrate", || migrated().len() >= full.len() / 2);
    migrated()
}
