//! `kill -9` of the node with most leaders, again and again, under load.

use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::probe::{Probes, quantiles};

/// Regions of ten to twenty probed keys, which take 12 bytes with their values, and nodes that report often.
pub const CONFIG: &str = "[coprocessor]\nregion-max-size = \"240B\"\nregion-split-size = \"120B\"\n\
                          [raftstore]\nregion-split-check-diff = \"24B\"\n\
                          pd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";

/// What the kills did.
#[derive(Debug)]
pub struct Kills {
    /// How long each key of a killed leader could not be written, sorted: those that took more than 100 ms.
    pub keys: Vec<Duration>,
    /// For each kill, until every key could be written again, sorted.
    pub all: Vec<Duration>,
}

/// Kills `count` times, prints each, and checks after each that nothing that was acknowledged is lost, and in the end
/// that all replicas are equal.
///
/// # Panics
/// If it is not so.
pub async fn kill_again_and_again(cluster: &mut Cluster, count: u32) -> Kills {
    let probes = Probes::among_regions(cluster).await;
    let mut kills = Kills { keys: Vec::new(), all: Vec::new() };
    for round in 0..count {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let number = tokio::task::block_in_place(|| cluster.with_most_leaders());
        let killed = Instant::now();
        tokio::task::block_in_place(|| cluster.kill(number));
        let gaps = probes.gaps(killed).await;
        let whole = gaps[gaps.len() - 1];
        println!("kill {round} of node {number}: median {:?}, all keys after {whole:?}", gaps[gaps.len() / 2]);
        kills.all.push(whole);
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
    println!("keys of the killed leaders ({}): {}", kills.keys.len(), quantiles(&kills.keys));
    println!("until every key is writable: {}", quantiles(&kills.all));
    tokio::task::block_in_place(|| cluster.compare());
    kills
}
