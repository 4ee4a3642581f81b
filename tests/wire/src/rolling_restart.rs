//! Every node is stopped in order and started again, one after the other, under load.

use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::probe::{Probes, quantiles};

/// How long a node is away, and all are there in between.
const PAUSE: Duration = Duration::from_secs(1);

/// What the restarts did.
#[derive(Debug)]
pub struct Restarts {
    /// For each restart, the longest time from one acknowledged write to the next of each key, sorted.
    pub gaps: Vec<Duration>,
    /// What the client has handed to its caller instead of an answer.
    pub errors: Vec<String>,
}

/// Restarts each of three nodes `rounds` times while keys are written and read, and prints what each restart did.
///
/// # Panics
/// If a node does not stop or come back, or something that was acknowledged is lost.
pub async fn restart_one_by_one(cluster: &mut Cluster, rounds: u32) -> Restarts {
    let mut probes = Probes::among_regions(cluster).await;
    probes.read_too().await;
    let mut gaps = Vec::new();
    for number in (0..rounds).flat_map(|_| 0..3) {
        tokio::time::sleep(PAUSE).await;
        probes.longest();
        tokio::task::block_in_place(|| cluster.stop(number));
        tokio::time::sleep(PAUSE).await;
        tokio::task::block_in_place(|| {
            cluster.launch(number);
            cluster.wait_for_replicas(3);
        });
        // A key that cannot be written yet is waited for.
        probes.gaps(Instant::now()).await;
        let longest = probes.longest();
        println!("restart of node {number}: a key could not be written for {}", quantiles(&longest));
        gaps.extend(longest);
    }
    gaps.sort_unstable();
    let (acknowledged, errors) = (probes.acknowledged(), probes.errors());
    probes.finish().await;
    println!("{acknowledged} acknowledged writes, none lost; errors that reached the caller: {errors:?}");
    println!("all restarts: a key could not be written for {}", quantiles(&gaps));
    Restarts { gaps, errors }
}
