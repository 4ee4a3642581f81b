//! Scenario: a graceful restart of each node in sequence, under load.

use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::probe::{Probes, quantiles};

/// Downtime of a node, and the delay between two restarts.
const PAUSE: Duration = Duration::from_secs(1);

/// Effects of the restarts on clients.
#[derive(Debug)]
pub struct RestartReport {
    /// The longest time between two acknowledged writes, for each key and restart, sorted.
    pub gaps: Vec<Duration>,
    /// Errors that the client returned.
    pub errors: Vec<String>,
}

/// Restarts each of three nodes `rounds` times while keys are written and read, and prints the outages.
///
/// # Panics
/// If a node fails to stop or start, or an acknowledged write is lost.
pub async fn restart_one_by_one(cluster: &mut Cluster, rounds: u32) -> RestartReport {
    let mut probes = Probes::across_regions(cluster).await;
    probes.start_reader().await;
    let mut gaps = Vec::new();
    for number in (0..rounds).flat_map(|_| 0..3) {
        tokio::time::sleep(PAUSE).await;
        probes.take_longest_gaps();
        tokio::task::block_in_place(|| cluster.stop(number));
        tokio::time::sleep(PAUSE).await;
        tokio::task::block_in_place(|| {
            cluster.launch(number);
            cluster.wait_for_replicas(3);
        });
        // Wait until all keys are writable again.
        probes.outages(Instant::now()).await;
        let longest = probes.take_longest_gaps();
        println!("restart of node {number}: write outage per key: {}", quantiles(&longest));
        gaps.extend(longest);
    }
    gaps.sort_unstable();
    let (acknowledged, errors) = (probes.acknowledged(), probes.errors());
    probes.finish().await;
    println!("{acknowledged} acknowledged writes, none lost; client errors: {errors:?}");
    println!("all restarts: write outage per key: {}", quantiles(&gaps));
    RestartReport { gaps, errors }
}
