//! Measures many regions on three nodes: memory per replica, Raft traffic, idle CPU and restart time.

use std::time::{Duration, Instant};

use basalt_wire::cluster::Cluster;
use basalt_wire::probe::client;
use basalt_wire::process::resident_bytes;
use tikv_client::KvPair;

/// Regions of four keys (17 bytes per pair), with the default PD heartbeat intervals.
const CONFIG: &str = "[coprocessor]\nregion-max-size = \"102B\"\nregion-split-size = \"68B\"\n\
                      [raftstore]\nregion-split-check-diff = \"1B\"\n";
const KEYS_PER_REGION: u32 = 4;
/// Length of the idle measurement, which includes one round of region heartbeats.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// Time limit for pending splits.
const TIMEOUT: Duration = Duration::from_secs(600);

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
    let regions = cluster.regions().len() as u64;
    let resident: u64 = (0..3).map(|number| resident_bytes(cluster.pid(number))).sum();
    let busy = || (0..3).map(|number| cpu(cluster.pid(number))).sum::<Duration>();
    let sent = "basalt_shard_raft_sent_total";
    let (messages, cpu) = (sum(cluster, sent), busy());
    std::thread::sleep(IDLE_PERIOD);
    println!(
        "{regions} regions: {} MiB resident, {} bytes per replica; {} Raft messages/s between nodes; {}% \
         of one CPU in total",
        resident >> 20,
        resident.saturating_sub(empty_bytes) / (3 * regions),
        (sum(cluster, sent) - messages) / IDLE_PERIOD.as_secs(),
        (busy() - cpu).as_millis() / (IDLE_PERIOD.as_millis() / 100),
    );
    let each = |name| sum(cluster, name) / (3 * regions);
    println!(
        "  per replica: {} bytes of memtables, {} bytes of entry cache; the rest is Raft and node state, and buffers",
        each("basalt_shard_memtable_bytes"),
        each("basalt_shard_entry_cache_bytes"),
    );
}

/// Writes each key once through a new client.
fn write(cluster: &Cluster, keys: std::ops::Range<u32>) {
    const BATCH: usize = 200;
    let pair = |i| KvPair(format!("key-{i:08}").into_bytes().into(), b"value".to_vec());
    super::block_on(async {
        let (raw, started) = (client(&cluster.pd).await, Instant::now());
        for first in keys.clone().step_by(BATCH) {
            while let Err(error) = raw.batch_put((first..keys.end).take(BATCH).map(pair)).await {
                println!("a batch failed after {:.1?}; retrying", started.elapsed());
                assert!(started.elapsed() < TIMEOUT, "{error}");
            }
        }
    });
}

/// Rewrites `keys` until there are enough regions. A newly split region is checked again only after a write.
fn grow(cluster: &Cluster, keys: std::ops::Range<u32>, regions: usize) {
    let started = Instant::now();
    loop {
        write(cluster, keys.clone());
        std::thread::sleep(Duration::from_secs(1));
        let found = cluster.regions().len();
        if found >= regions {
            return;
        }
        assert!(started.elapsed() < TIMEOUT, "{found} of {regions} regions");
    }
}

pub(crate) fn run(regions: u32) {
    let mut cluster = Cluster::replicated(3, 1, CONFIG);
    let empty: u64 = (0..3).map(|number| resident_bytes(cluster.pid(number))).sum();
    println!("1 region: {} MiB resident", empty >> 20);
    let mut written = 0;
    for part in [5, 2, 1] {
        let wanted = regions / part;
        // A region may hold one extra key.
        grow(&cluster, written..wanted * (KEYS_PER_REGION + 1), wanted as usize);
        written = wanted * (KEYS_PER_REGION + 1);
        wait_until_hibernating(&cluster);
        measure_idle(&cluster, empty);
    }
    restart(&mut cluster);
}

/// Kills a node and restarts it immediately.
fn restart(cluster: &mut Cluster) {
    let (regions, logged) = (cluster.regions().len(), cluster.metric(1, "basalt_shard_log_unflushed_bytes"));
    let started = Instant::now();
    cluster.kill(1);
    let dead = started.elapsed();
    cluster.launch(1);
    let ready = started.elapsed();
    println!("kill: exited after {dead:.0?}, replayed {} KiB of log, ready after {ready:.0?}", logged >> 10);
    write(cluster, 0..100 * KEYS_PER_REGION);
    println!("a new client finished writing to 100 of {regions} regions after {:.1?}", started.elapsed());
    wait_until_hibernating(cluster);
    let baseline = Instant::now();
    write(cluster, 0..100 * KEYS_PER_REGION);
    println!("the same writes without a kill: {:.1?}", baseline.elapsed());
}
