//! Scenario: the disk of one of three nodes hangs or fails while clients write.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::leader_kills::CONFIG;
use crate::probe::Probes;
use crate::process::wait_for;

/// An injected disk fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Writes never complete.
    Hang,
    /// Writes fail, and the node exits.
    Fail,
}

/// Three nodes whose disks can be made to hang or fail.
pub struct FaultyCluster {
    /// The cluster.
    pub cluster: Cluster,
    fault: DiskFault,
}

impl FaultyCluster {
    /// Starts the nodes with fault injection configured but inactive.
    ///
    /// # Panics
    /// If a node fails to start.
    pub fn start(fault: DiskFault) -> FaultyCluster {
        let mut faulty = FaultyCluster { cluster: Cluster::replicated(3, 1, CONFIG), fault };
        let fault_name = if fault == DiskFault::Hang { "hang" } else { "fail" };
        for number in 0..3 {
            let trigger = faulty.trigger_path(number).display().to_string();
            let cluster = &mut faulty.cluster;
            cluster.stop(number);
            cluster.nodes[number].flags = vec!["--inject-fault".to_string(), fault_name.to_string()];
            cluster.nodes[number].environment = vec![("BASALT_PLANT_WHILE".to_string(), trigger)];
            cluster.launch(number);
            cluster.wait_for_replicas(3);
        }
        faulty
    }

    fn trigger_path(&self, number: usize) -> PathBuf {
        self.cluster.dir().join(format!("fault-{number}"))
    }

    /// Activates the fault on a node.
    ///
    /// # Panics
    /// If the trigger file cannot be written.
    pub fn inject(&self, number: usize) {
        std::fs::write(self.trigger_path(number), "").expect("a file");
    }

    fn leaders(&self, number: usize) -> usize {
        let store = self.cluster.nodes[number].store_id;
        let is_leader = |region: &&serde_json::Value| region["leader"]["store_id"].as_u64() == Some(store);
        self.cluster.regions().iter().filter(is_leader).count()
    }

    /// Injects the fault into the node with the most leaders for at least `duration`, `rounds` times. Returns the
    /// sorted write outages of the keys. Checks that no acknowledged write is lost and that the replicas end up equal.
    ///
    /// # Panics
    /// If a check fails or a key stays unwritable.
    pub async fn run(&mut self, rounds: u32, duration: Duration) -> Vec<Duration> {
        let probes = Probes::across_regions(&self.cluster).await;
        let mut all = Vec::new();
        for round in 0..rounds {
            tokio::time::sleep(Duration::from_secs(2)).await;
            let number = tokio::task::block_in_place(|| self.cluster.with_most_leaders());
            let before = tokio::task::block_in_place(|| self.leaders(number));
            let started = Instant::now();
            self.inject(number);
            let gaps = probes.outages(started).await;
            let longest = gaps[gaps.len() - 1];
            println!(
                "{:?} {round} on node {number} ({before} leaders): all keys writable after {longest:?}",
                self.fault
            );
            all.extend(gaps);
            tokio::time::sleep(duration.saturating_sub(started.elapsed())).await;
            tokio::task::block_in_place(|| self.recover(number));
            probes.check().await;
        }
        probes.finish().await;
        tokio::task::block_in_place(|| self.cluster.check_consistency());
        all.sort_unstable();
        all
    }

    /// Checks that the node detected the fault, clears it, and waits for the node to catch up.
    fn recover(&mut self, number: usize) {
        match self.fault {
            DiskFault::Hang => {
                // The leader of an idle region writes nothing, so it may keep its leadership.
                assert!(self.cluster.metric(number, "basalt_shard_log_stalls_total") > 0, "no stall was detected");
                std::fs::remove_file(self.trigger_path(number)).expect("the path exists");
            }
            DiskFault::Fail => {
                wait_for("the node to exit", || self.cluster.has_exited(number));
                assert!(self.cluster.node_log(number).contains("injected disk failure"));
                std::fs::remove_file(self.trigger_path(number)).expect("the path exists");
                self.cluster.launch(number);
            }
        }
        self.cluster.wait_for_replicas(3);
    }
}
