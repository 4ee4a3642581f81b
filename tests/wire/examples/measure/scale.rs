//! Measures many regions on three nodes: memory per replica, Raft traffic, idle CPU and restart time.

use std::time::{Duration, Instant};

use basalt_wire::cluster::Cluster;
use basalt_wire::probe::{Probes, quantiles};
use basalt_wire::process::resident_bytes;
use proto::kvrpcpb::SplitRegionResponse;

use crate::common::clients::Clients;
use crate::common::{block_on, split_request};

/// The regions that one split creates.
const SPLIT_KEYS: u32 = 100;
/// The ranges that are split further, once PD has spread their leaders. It would move only 40 leaders per second.
const RANGES: u32 = 12;
/// The regions that are written to while a node is killed.
const ACTIVE_REGIONS: u32 = 100;
/// Length of the idle measurement, which includes one round of region heartbeats.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// Time for the work that a new region needs once: a size scan, a GC sweep, a scan of its locks and a report.
const SETTLE_PERIOD: Duration = Duration::from_secs(60);
/// Time limit for the splits, and for hibernation.
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Returns the CPU time of a process.
fn cpu(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process runs");
    let fields: Vec<&str> = stat.rsplit(") ").next().expect("fields").split(' ').collect();
    // User and system time, in hundredths of a second.
    let ticks: u64 = [11, 12].into_iter().map(|at: usize| fields[at].parse::<u64>().expect("a number")).sum();
    Duration::from_millis(ticks * 10)
}

fn sum(cluster: &Cluster, name: &str) -> u64 {
    (0..3).map(|number| cluster.metric(number, name)).sum()
}

fn wait_until_hibernating(cluster: &Cluster) {
    let started = Instant::now();
    while sum(cluster, "basalt_shard_awake_peers") + sum(cluster, "basalt_shard_queued_peers") > 0 {
        assert!(started.elapsed() < TIMEOUT, "some regions stay awake");
        std::thread::sleep(Duration::from_millis(500));
    }
    println!("all regions hibernate after {:.1?}", started.elapsed());
}

/// Prints the resource use of the idle cluster.
fn measure_idle(cluster: &Cluster, empty_bytes: u64) {
    std::thread::sleep(SETTLE_PERIOD);
    let regions = cluster.get("/pd/api/v1/regions/count")["count"].as_u64().expect("a count");
    let resident: u64 = (0..3).map(|number| resident_bytes(cluster.pid(number))).sum();
    let busy = || (0..3).map(|number| cpu(cluster.pid(number))).sum::<Duration>();
    let sent = "basalt_shard_raft_sent_total";
    let (messages, cpu) = (sum(cluster, sent), busy());
    std::thread::sleep(IDLE_PERIOD);
    println!(
        "{regions} regions: {} MiB resident, {} bytes per replica; {} Raft messages/s between nodes; {:.1}% \
         of a CPU per node",
        resident >> 20,
        resident.saturating_sub(empty_bytes) / (3 * regions),
        (sum(cluster, sent) - messages) / IDLE_PERIOD.as_secs(),
        (busy() - cpu).div_duration_f64(IDLE_PERIOD) * 100.0 / 3.0,
    );
    let each = |name| sum(cluster, name) / (3 * regions);
    println!(
        "  per replica: {} bytes of memtables, {} bytes of entry cache; the rest is Raft and node state, and buffers",
        each("basalt_shard_memtable_bytes"),
        each("basalt_shard_entry_cache_bytes"),
    );
}

/// Returns the first key of a region. Consecutive numbers lie in different ranges.
fn key(number: u32) -> Vec<u8> {
    format!("key-{:02}-{:08}", number % RANGES, number / RANGES).into_bytes()
}

/// Splits the region that contains all of `keys`, which are in order.
async fn split(clients: &Clients, keys: &[Vec<u8>]) {
    let started = Instant::now();
    loop {
        let route = clients.put(&keys[0], b"value").await;
        let request = split_request(&route.context(route.leader), &keys.iter().map(Vec::as_slice).collect::<Vec<_>>());
        let response: SplitRegionResponse = clients.store(route.leader).tikv("SplitRegion", &request).await;
        if response.region_error.is_none() || route.region.start_key >= keys[0] {
            return;
        }
        assert!(started.elapsed() < TIMEOUT, "{response:?}");
    }
}

/// Creates the regions with these numbers, by splitting the last region of each range in turn.
async fn grow(cluster: &Cluster, numbers: std::ops::Range<u32>) {
    let (clients, started) = (Clients::connect(cluster).await, Instant::now());
    for round in numbers.clone().step_by((RANGES * SPLIT_KEYS) as usize) {
        for first in (round..numbers.end).take(RANGES as usize) {
            let numbers = (first..numbers.end).step_by(RANGES as usize).take(SPLIT_KEYS as usize);
            split(&clients, &numbers.map(key).collect::<Vec<_>>()).await;
        }
    }
    println!("split into {} regions in {:.1?}", numbers.end, started.elapsed());
}

fn limit_leader_moves(cluster: &Cluster, limit: u32) {
    cluster.post("/pd/api/v1/config", &serde_json::json!({ "leader-schedule-limit": limit }));
}

/// `regions` is the final number. The cluster is also measured at a tenth of it.
pub(crate) fn run(regions: u32) {
    let mut cluster = Cluster::replicated(3, 1, "");
    let empty: u64 = (0..3).map(|number| resident_bytes(cluster.pid(number))).sum();
    println!("1 region: {} MiB resident", empty >> 20);
    block_on(grow(&cluster, 0..RANGES));
    wait_until_hibernating(&cluster);
    // The ranges grow in turn, and PD would move leaders back and forth meanwhile.
    limit_leader_moves(&cluster, 0);
    for numbers in [RANGES..regions / 10, regions / 10..regions] {
        block_on(grow(&cluster, numbers));
        wait_until_hibernating(&cluster);
        measure_idle(&cluster, empty);
    }
    limit_leader_moves(&cluster, 4);
    block_on(kill(&mut cluster, regions));
}

/// Kills the node with the most leaders while some regions are active, and restarts it.
async fn kill(cluster: &mut Cluster, regions: u32) {
    let keys = (0..ACTIVE_REGIONS).map(|number| key(number * (regions / ACTIVE_REGIONS) + number % 3));
    let probes = Probes::start(&cluster.pd, keys).await;
    probes.outages(Instant::now()).await;
    let victim = cluster.with_most_leaders();
    let logged = cluster.metric(victim, "basalt_shard_log_unflushed_bytes");
    cluster.signal("KILL", victim);
    println!("a node is killed: write outage per active region: {}", quantiles(&probes.outages(Instant::now()).await));
    cluster.kill(victim);
    probes.take_longest_gaps();
    let started = Instant::now();
    tokio::task::block_in_place(|| cluster.launch(victim));
    println!("it replayed {} KiB of log, and was ready after {:.1?}", logged >> 10, started.elapsed());
    tokio::time::sleep(Duration::from_secs(20)).await;
    println!("longest write gap per active region up to 20 s later: {}", quantiles(&probes.take_longest_gaps()));
    probes.finish().await;
}
