//! Scenario: the disk of one of three nodes hangs or fails while clients write.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::leader_kills::CONFIG;
use crate::probe::Probes;
use crate::process::wait_for;

/// An injected disk fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
//RENAME Trouble DiskFault
pub enum Trouble {
    /// Writes never complete.
    Hang,
    /// Writes fail, and the node exits.
    Fail,
}

/// Three nodes whose disks can be made to hang or fail.
//RENAME Troubled FaultyCluster
pub struct Troubled {
    /// The cluster.
    pub cluster: Cluster,
    //RENAME trouble fault
    trouble: Trouble,
}

impl Troubled {
    /// Starts the nodes with fault injection configured but inactive.
    ///
    /// # Panics
    /// If a node fails to start.
    pub fn start(fault: Trouble) -> Troubled {
        let mut faulty = Troubled { cluster: Cluster::replicated(3, 1, CONFIG), trouble: fault };
        let fault_name = if fault == Trouble::Hang { "hang" } else { "fail" };
        for number in 0..3 {
            let trigger = faulty.switch(number).display().to_string();
            let cluster = &mut faulty.cluster;
            cluster.stop(number);
            cluster.members[number].flags = vec!["--inject-fault".to_string(), fault_name.to_string()];
            cluster.members[number].environment = vec![("BASALT_PLANT_WHILE".to_string(), trigger)];
            cluster.launch(number);
            cluster.wait_for_replicas(3);
        }
        faulty
    }

    //RENAME switch trigger_path
    fn switch(&self, number: usize) -> PathBuf {
        self.cluster.dir().join(format!("fault-{number}"))
    }

    /// Activates the fault on a node.
    ///
    /// # Panics
    /// If the trigger file cannot be written.
    //RENAME begin inject
    pub fn begin(&self, number: usize) {
        std::fs::write(self.switch(number), "").expect("a file");
    }

    fn leaders(&self, number: usize) -> usize {
        let store = self.cluster.members[number].store_id;
        let is_leader = |region: &&serde_json::Value| region["leader"]["store_id"].as_u64() == Some(store);
        self.cluster.regions().iter().filter(is_leader).count()
    }

    /// Injects the fault into the node with the most leaders for at least `duration`, `rounds` times. Returns the
    /// sorted write outages of the keys. Checks that no acknowledged write is lost and that the replicas end up equal.
    ///
    /// # Panics
    /// If a check fails or a key stays unwritable.
    pub async fn run(&mut self, rounds: u32, duration: Duration) -> Vec<Duration> {
        let probes = Probes::among_regions(&self.cluster).await;
        let mut all = Vec::new();
        for round in 0..rounds {
            tokio::time::sleep(Duration::from_secs(2)).await;
            let number = tokio::task::block_in_place(|| self.cluster.with_most_leaders());
            let before = tokio::task::block_in_place(|| self.leaders(number));
            let started = Instant::now();
            self.begin(number);
            let gaps = probes.gaps(started).await;
            let longest = gaps[gaps.len() - 1];
            println!(
                "{:?} {round} on node {number} ({before} leaders): all keys writable after {longest:?}",
                self.trouble
            );
            all.extend(gaps);
            tokio::time::sleep(duration.saturating_sub(started.elapsed())).await;
            tokio::task::block_in_place(|| self.end(number));
            probes.check().await;
        }
        probes.finish().await;
        tokio::task::block_in_place(|| self.cluster.compare());
        all.sort_unstable();
        all
    }

    /// Checks that the node detected the fault, clears it, and waits for the node to catch up.
    //RENAME end recover
    fn end(&mut self, number: usize) {
        match self.trouble {
            Trouble::Hang => {
                // The leader of an idle region writes nothing, so it may keep its leadership.
                assert!(self.cluster.metric(number, "basalt_shard_log_stalls_total") > 0, "no stall was detected");
                std::fs::remove_file(self.switch(number)).expect("the path exists");
            }
            Trouble::Fail => {
                wait_for("the node to exit", || self.cluster.has_ended(number));
                assert!(self.cluster.node_log(number).contains("injected disk failure"));
                std::fs::remove_file(self.switch(number)).expect("the path exists");
                self.cluster.launch(number);
            }
        }
        self.cluster.wait_for_replicas(3);
    }
}
