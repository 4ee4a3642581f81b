//! Many regions on three nodes: memory for each, messages between nodes, CPU at rest, and what a restart takes.

use std::time::{Duration, Instant};

use basalt_wire::cluster::Cluster;
use basalt_wire::probe::client;
use basalt_wire::process::resident_bytes;
use tikv_client::KvPair;

/// Regions of four keys, which take 17 bytes with their values; heartbeats to the placement driver at their usual pace.
const CONFIG: &str = "[coprocessor]\nregion-max-size = \"102B\"\nregion-split-size = \"68B\"\n\
                      [raftstore]\nregion-split-check-diff = \"1B\"\n";
const KEYS_PER_REGION: u32 = 4;
/// What is measured at rest, for so long.
const REST: Duration = Duration::from_secs(10);
/// Splits that are behind come in time, or not at all.
const PATIENCE: Duration = Duration::from_secs(600);

/// CPU that a process has taken.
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

/// Prints what three nodes of `regions` regions take at rest.
fn rest(cluster: &Cluster, empty_bytes: u64) {
    let regions = cluster.regions().len() as u64;
    let resident: u64 = (0..3).map(|number| resident_bytes(cluster.pid(number))).sum();
    let busy = || (0..3).map(|number| cpu(cluster.pid(number))).sum::<Duration>();
    let sent = "basalt_shard_raft_sent_total";
    let (messages, cpu) = (sum(cluster, sent), busy());
    std::thread::sleep(REST);
    println!(
        "{regions} regions: {} MiB resident in all, {} KiB for each replica; {} raft messages a second between nodes; {} % \
         of a CPU for all three",
        resident >> 20,
        (resident.saturating_sub(empty_bytes) / (3 * regions)) >> 10,
        (sum(cluster, sent) - messages) / REST.as_secs(),
        (busy() - cpu).as_millis() / (REST.as_millis() / 100),
    );
    let each = |name| sum(cluster, name) / (3 * regions);
    println!(
        "  of a replica's bytes {} are in memtables and {} cached entries; the rest are raft's and the node's tables, and buffers",
        each("basalt_shard_memtable_bytes"),
        each("basalt_shard_entry_cache_bytes"),
    );
}

/// Writes each of `keys` once, by a new client.
fn write(cluster: &Cluster, keys: std::ops::Range<u32>) {
    const BATCH: usize = 200;
    let pair = |i| KvPair(format!("key-{i:08}").into_bytes().into(), b"value".to_vec());
    super::on_a_runtime(async {
        let (raw, begun) = (client(&cluster.pd).await, Instant::now());
        for first in keys.clone().step_by(BATCH) {
            while let Err(error) = raw.batch_put((first..keys.end).take(BATCH).map(pair)).await {
                println!("the client gave a batch up after {:.1?}", begun.elapsed());
                assert!(begun.elapsed() < PATIENCE, "{error}");
            }
        }
    });
}

/// Writes `keys` again and again: a region that was cut into ten is looked at again when it is written to.
fn grow(cluster: &Cluster, keys: std::ops::Range<u32>, regions: usize) {
    let begun = Instant::now();
    loop {
        write(cluster, keys.clone());
        std::thread::sleep(Duration::from_secs(1));
        let found = cluster.regions().len();
        if found >= regions {
            return;
        }
        assert!(begun.elapsed() < PATIENCE, "{found} of {regions} regions");
    }
}

pub(crate) fn run(regions: u32) {
    let mut cluster = Cluster::replicated(3, 1, CONFIG);
    let empty: u64 = (0..3).map(|number| resident_bytes(cluster.pid(number))).sum();
    println!("1 region: {} MiB resident in all", empty >> 20);
    let mut made = 0;
    for part in [5, 2, 1] {
        let wanted = regions / part;
        // A piece may keep a key more than it must.
        grow(&cluster, made..wanted * (KEYS_PER_REGION + 1), wanted as usize);
        made = wanted * (KEYS_PER_REGION + 1);
        std::thread::sleep(Duration::from_secs(20));
        rest(&cluster, empty);
    }
    restart(&mut cluster, made);
}

/// Kills a node, and starts it at once.
fn restart(cluster: &mut Cluster, keys: u32) {
    let (regions, logged) = (cluster.regions().len(), cluster.metric(1, "basalt_shard_log_unflushed_bytes"));
    let begun = Instant::now();
    cluster.kill(1);
    let dead = begun.elapsed();
    cluster.launch(1);
    let ready = begun.elapsed();
    println!("killed: gone after {dead:.0?}; {} KiB of log replayed, and ready after {ready:.0?}", logged >> 10);
    write(cluster, 0..keys);
    println!("a new client has written to all {regions} regions after {:.1?}", begun.elapsed());
    let calm = Instant::now();
    write(cluster, 0..keys);
    println!("without a kill that takes it {:.1?}", calm.elapsed());
}
