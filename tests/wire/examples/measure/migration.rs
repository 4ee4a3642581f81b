//! Regions move to another core of their node while they are written to: how long their keys cannot be.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use basalt_wire::cluster::{Cluster, Plan};
use basalt_wire::probe::{Probes, client, quantiles};
use serde_json::{Value, json};

/// No region is split because of its size, and nodes report often.
const CONFIG: &str = "[coprocessor]\nregion-max-size = \"8GiB\"\nregion-split-size = \"4GiB\"\n\
                      [raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
const VALUE_BYTES: usize = 16 << 10;
/// Values of one batch.
const BATCH: usize = 64;
/// Keys that are written all the time, at equal distances. Replicated ones have a region each.
const PROBES: usize = 16;
const LIMIT: Duration = Duration::from_secs(300);
/// After what is measured, until everything is as it will stay.
const PAUSE: Duration = Duration::from_secs(1);
/// The placement driver's setting of how many regions get new replicas at a time.
const REPAIRS: &str = "replica-schedule-limit";

fn key(number: usize) -> String {
    format!("key-{number:07}")
}

/// Writes `mebibytes` of values, and then the probes among them. Returns how many values there are.
async fn fill(cluster: &Cluster, mebibytes: u32) -> (usize, Probes) {
    let (raw, count) = (client(&cluster.pd).await, ((mebibytes as usize) << 20) / VALUE_BYTES);
    for first in (0..count).step_by(BATCH) {
        let pairs = (first..count.min(first + BATCH)).map(|number| (key(number), vec![b'v'; VALUE_BYTES]));
        raw.batch_put(pairs).await.expect("a put");
    }
    (count, Probes::start(&cluster.pd, (0..PROBES).map(|number| probe(number, count))).await)
}

fn probe(number: usize, count: usize) -> Vec<u8> {
    format!("{}-probe", key(number * count / PROBES)).into_bytes()
}

fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < LIMIT, "{what}: not within {LIMIT:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// One node of two cores with `mebibytes` in one region, which is cut in two: one half moves, to even out their numbers.
pub(crate) fn alone(mebibytes: u32) {
    let cluster = Cluster::start(Plan { nodes: 1, cores: 2, config: CONFIG.into(), ..Plan::default() });
    super::on_a_runtime(async {
        let (count, probes) = fill(&cluster, mebibytes).await;
        probes.longest();
        let before = cluster.metric(0, "basalt_region_moves_total");
        let begun = Instant::now();
        tokio::task::block_in_place(|| {
            cluster.ctl(&["split", &key(count / 2)]);
            wait_until("a move", || cluster.metric(0, "basalt_region_moves_total") > before);
        });
        tokio::time::sleep(PAUSE).await;
        println!("{} MiB have moved to another core after {:.1?}", mebibytes / 2, begun.elapsed());
        println!("a key could not be written for {}", quantiles(&probes.longest()));
        println!("errors that reached the caller: {:?}", probes.errors());
        probes.finish().await;
    });
}

/// Three nodes of two cores with a replica each of some regions, which have `mebibytes` together. Some of them move at the node
/// that leads them, then some at a node that follows.
pub(crate) fn replicated(mebibytes: u32) {
    let cluster = Cluster::replicated(3, 2, CONFIG);
    super::on_a_runtime(async {
        let (count, probes) = fill(&cluster, mebibytes).await;
        let numbers = tokio::task::block_in_place(|| cut(&cluster, count));
        for (node, role) in [(0, "leads"), (1, "follows")] {
            let moved = tokio::task::block_in_place(|| move_some(&cluster, node, &probes));
            // One that has led asks for that back.
            tokio::time::sleep(PAUSE).await;
            probes.gaps(Instant::now()).await;
            let keys: Vec<Vec<u8>> = moved.iter().map(|region| probe(numbers[region], count)).collect();
            let gaps = probes.longest_of(|key| keys.iter().any(|moved| moved == key));
            println!("{} regions have moved to another core of the node that {role}", moved.len());
            println!("a key of them could not be written for {}", quantiles(&gaps));
            tokio::task::block_in_place(|| {
                cluster.post("/pd/api/v1/config", &json!({ REPAIRS: 64 }));
                cluster.wait_for_replicas(3);
            });
        }
        println!("errors that reached the caller: {:?}", probes.errors());
        probes.finish().await;
        tokio::task::block_in_place(|| cluster.compare());
    });
}

/// Gives each probe a region of its own, and returns its number by region. From then on nobody else moves leaders or replicas.
fn cut(cluster: &Cluster, count: usize) -> BTreeMap<u64, usize> {
    (1..PROBES).for_each(|number| drop(cluster.ctl(&["split", &key(number * count / PROBES)])));
    wait_until("the pieces", || cluster.regions().len() == PROBES);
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

/// The regions on each core of a node, with how often each has moved there.
fn cores(cluster: &Cluster, node: usize) -> Vec<BTreeMap<u64, u64>> {
    let status = cluster.status(node, "/status").expect("it answers");
    let regions = |shard: &Value| {
        let regions = shard["regions"].as_array().into_iter().flatten();
        regions.map(|region| (id(&region["id"]), id(&region["moves"]))).collect()
    };
    status["shards"].as_array().into_iter().flatten().map(regions).collect()
}

/// Has the first node lead all regions on one core of `node`, and takes the replicas on the other core away: half of those that
/// are left go there. Returns which.
fn move_some(cluster: &Cluster, node: usize, probes: &Probes) -> Vec<u64> {
    wait_until("as many regions on each core", || {
        cores(cluster, node).iter().all(|regions| (PROBES / 2).abs_diff(regions.len()) < 2)
    });
    let mut cores = cores(cluster, node);
    // Those that have moved lately would stay.
    cores.sort_by_key(|regions| regions.values().sum::<u64>());
    let (full, emptied) = (&cores[0], &cores[1]);
    let first = cluster.members[0].store_id;
    for region in full.keys() {
        // It is refused where that node leads already.
        cluster.order(&json!({ "name": "transfer-leader", "region_id": region, "to_store_id": first }));
    }
    wait_until("the leaders", || {
        let regions = cluster.regions();
        let mut kept = regions.iter().filter(|region| full.contains_key(&id(&region["id"])));
        kept.all(|region| region["leader"]["store_id"] == first)
    });
    std::thread::sleep(PAUSE);
    probes.longest();
    cluster.post("/pd/api/v1/config", &json!({ REPAIRS: 0 }));
    for region in emptied.keys() {
        let order = json!({ "name": "remove-peer", "region_id": region, "store_id": cluster.members[node].store_id });
        assert!(cluster.order(&order), "region {region} keeps its replica");
    }
    let moved = || -> Vec<u64> {
        let now = self::cores(cluster, node);
        let has_moved = |(region, before): &(&u64, &u64)| now.iter().any(|core| core.get(region) > Some(before));
        full.iter().filter(has_moved).map(|(region, _)| *region).collect()
    };
    wait_until("half of them to move", || moved().len() >= full.len() / 2);
    moved()
}
