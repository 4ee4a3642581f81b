//! Scenario: the node with the most leaders is killed repeatedly under load.

use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::probe::{Probes, quantiles};

/// Regions of 10 to 20 keys (12 bytes per pair), and frequent PD heartbeats.
pub const CONFIG: &str = "[coprocessor]\nregion-max-size = \"240B\"\nregion-split-size = \"120B\"\n\
                          [raftstore]\nregion-split-check-diff = \"24B\"\n\
                          pd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";

/// Write outages caused by the kills.
#[derive(Debug)]
pub struct KillReport {
    /// Per-key outages above 100 ms, which are those of the killed leaders, sorted.
    pub keys: Vec<Duration>,
    /// For each kill, the time until every key was writable again, sorted.
    pub all: Vec<Duration>,
}

/// Kills `count` times and prints the outages. Checks that no acknowledged write is lost and that the replicas end up
/// equal.
///
/// # Panics
/// If a check fails.
pub async fn kill_repeatedly(cluster: &mut Cluster, count: u32) -> KillReport {
    let probes = Probes::across_regions(cluster).await;
    let mut kills = KillReport { keys: Vec::new(), all: Vec::new() };
    for round in 0..count {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let number = tokio::task::block_in_place(|| cluster.with_most_leaders());
        let killed = Instant::now();
        tokio::task::block_in_place(|| cluster.kill(number));
        let gaps = probes.outages(killed).await;
        let longest = gaps[gaps.len() - 1];
        println!("kill {round} of node {number}: median outage {:?}, longest {longest:?}", gaps[gaps.len() / 2]);
        kills.all.push(longest);
        kills.keys.extend(gaps.into_iter().filter(|gap| *gap > Duration::from_millis(100)));
        tokio::task::block_in_place(|| {
            cluster.launch(number);
            cluster.wait_for_replicas(3);
        });
        probes.check().await;
    }
    let acknowledged = probes.acknowledged();
    probes.finish().await;
    kills.keys.sort_unstable();
    kills.all.sort_unstable();
    println!("{count} kills, {acknowledged} acknowledged writes, none lost");
    println!("write outage per key of a killed leader ({} samples): {}", kills.keys.len(), quantiles(&kills.keys));
    println!("time until all keys are writable: {}", quantiles(&kills.all));
    tokio::task::block_in_place(|| cluster.check_consistency());
    kills
}
