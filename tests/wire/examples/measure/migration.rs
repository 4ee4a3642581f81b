//! Measures the write outage while regions migrate to another core of their node.

use std::time::{Duration, Instant};

use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::probe::{Probes, client, quantiles};

/// No size-based splits, and frequent PD heartbeats.
const CONFIG: &str = "[coprocessor]\nregion-max-size = \"8GiB\"\nregion-split-size = \"4GiB\"\n\
                      [raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
const VALUE_BYTES: usize = 16 << 10;
/// Values per batch.
const BATCH: usize = 64;
/// Number of evenly spaced keys that are written continuously.
const PROBES: usize = 16;
const LIMIT: Duration = Duration::from_secs(300);
/// Time for the cluster to settle after a migration.
const PAUSE: Duration = Duration::from_secs(1);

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
