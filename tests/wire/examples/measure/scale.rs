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
/// The regions that are written to while a node is killed.
const ACTIVE_REGIONS: u32 = 100;
/// Length of the idle measurement, which includes one round of region heartbeats.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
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

fn key(number: u32) -> Vec<u8> {
    format!("key-{number:08}").into_bytes()
}

/// Splits off the regions with these numbers from the last one.
async fn grow(cluster: &Cluster, numbers: std::ops::Range<u32>) {
    let (clients, started) = (Clients::connect(cluster).await, Instant::now());
    for first in numbers.clone().step_by(SPLIT_KEYS as usize) {
        let keys: Vec<Vec<u8>> = (first..numbers.end).take(SPLIT_KEYS as usize).map(key).collect();
        loop {
            let route = clients.put(&keys[0], b"value").await;
            let request =
                split_request(&route.context(route.leader), &keys.iter().map(Vec::as_slice).collect::<Vec<_>>());
            let response: SplitRegionResponse = clients.store(route.leader).tikv("SplitRegion", &request).await;
            if response.region_error.is_none() || route.region.start_key >= keys[0] {
                break;
            }
            assert!(started.elapsed() < TIMEOUT, "{response:?}");
        }
    }
    println!("split into {} regions in {:.1?}", numbers.end, started.elapsed());
}

/// `regions` is the final number. The cluster is also measured at a tenth of it.
pub(crate) fn run(regions: u32) {
    let mut cluster = Cluster::replicated(3, 1, "");
    let empty: u64 = (0..3).map(|number| resident_bytes(cluster.pid(number))).sum();
    println!("1 region: {} MiB resident", empty >> 20);
    for numbers in [1..regions / 10, regions / 10..regions] {
        block_on(grow(&cluster, numbers));
        wait_until_hibernating(&cluster);
        measure_idle(&cluster, empty);
    }
    block_on(kill(&mut cluster, regions));
    wait_until_hibernating(&cluster);
    measure_idle(&cluster, empty);
}

/// Kills the node with the most leaders while some regions are active, and restarts it.
async fn kill(cluster: &mut Cluster, regions: u32) {
    let keys = (0..ACTIVE_REGIONS).map(|number| key(number * (regions / ACTIVE_REGIONS)));
    let probes = Probes::start(&cluster.pd, keys).await;
    probes.outages(Instant::now()).await;
    let victim = cluster.with_most_leaders();
    let logged = cluster.metric(victim, "basalt_shard_log_unflushed_bytes");
    cluster.signal("KILL", victim);
    println!("a node is killed: write outage per active region: {}", quantiles(&probes.outages(Instant::now()).await));
    cluster.kill(victim);
    let started = Instant::now();
    tokio::task::block_in_place(|| cluster.launch(victim));
    println!("it replayed {} KiB of log, and was ready after {:.1?}", logged >> 10, started.elapsed());
    probes.finish().await;
}
