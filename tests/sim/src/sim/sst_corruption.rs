//! Scenario: SST corruption on one node after another, during writes and crashes.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine::Engine;
use mvcc::Cf;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::invariants;
use crate::client::CallResult;

const KEYS: usize = 120;
const ROUNDS: usize = 4;

fn key(number: usize) -> Bytes {
    format!("key-{number:05}").into()
}

fn value(version: u64) -> Bytes {
    format!("{version:0300}").into()
}

impl Cluster {
    /// Corrupts SST blocks while a client writes and reads. Returns the number of corrupted blocks.
    ///
    /// # Panics
    /// If a read is wrong, a node exits, a corrupt SST is not repaired, or the replicas differ afterwards.
    pub fn corrupt_ssts(mut self) -> u64 {
        for node in &mut self.nodes {
            node.config.shard.flush_age = Duration::from_millis(500);
            node.config.shard.maintenance.scrub_interval = Duration::from_secs(2);
        }
        let (seed, client) = (self.seed, self.start_scenario());
        let (stop, versions) = (Rc::new(Cell::new(false)), Rc::new(RefCell::new(vec![0; KEYS])));
        let writer = client.clone();
        self.block_on(RECOVERY_LIMIT, async move {
            for number in 0..KEYS {
                while writer.put(&key(number), &value(0)).await.result != CallResult::Done(()) {}
            }
        });
        let (stopped, is_done) = (stop.clone(), Rc::new(Cell::new(false)));
        let (worker, done, latest_versions) = (client.clone(), is_done.clone(), versions.clone());
        self.sim.spawn_on(self.client, async move {
            // Only a third of the keys is written, so that some regions are idle.
            for version in (1..).take_while(|_| !stopped.get()) {
                let (target, other) = (version as usize % (KEYS / 3), version as usize * 7 % KEYS);
                while worker.put(&key(target), &value(version)).await.result != CallResult::Done(()) {}
                latest_versions.borrow_mut()[target] = version;
                if let CallResult::Done(found) = worker.get(&key(other), None).await {
                    assert_eq!(found, Some(value(latest_versions.borrow()[other])), "seed {seed}: key {other}");
                }
                executor::sleep(Duration::from_millis(20)).await;
            }
            done.set(true);
        });
        let corrupted = (0..ROUNDS).map(|round| self.corrupt_one_node(round % self.nodes.len())).sum();
        stop.set(true);
        assert!(self.sim.run_until(RECOVERY_LIMIT, || is_done.get()), "seed {seed}: a write did not complete");
        self.run_until_ok(RECOVERY_LIMIT, invariants::compare);
        self.block_on(RECOVERY_LIMIT, async move {
            for (number, version) in versions.take().into_iter().enumerate() {
                assert_eq!(client.get(&key(number), None).await, CallResult::Done(Some(value(version))), "seed {seed}");
            }
        });
        corrupted
    }

    /// Corrupts SSTs on a node, possibly restarts it, and waits for the repair. Returns the number of corruptions.
    fn corrupt_one_node(&mut self, index: usize) -> u64 {
        self.sim.run_for(Duration::from_secs(2));
        // A node must read the Raft CF to start, so that CF stays intact if the node will be killed.
        let is_killed = self.prng.one_in(2);
        let cfs: &[Cf] = if is_killed { &[Cf::Default; 2] } else { &[Cf::Default, Cf::Raft] };
        let mut corrupted = 0;
        for engine in self.nodes[index].engines.current() {
            let Engine::Sim(sim_engine) = engine else { continue };
            corrupted += cfs.iter().filter(|cf| sim_engine.corrupt(**cf, &mut self.prng)).count() as u64;
        }
        if is_killed {
            self.sim.run_for(Duration::from_millis(self.prng.below(3000)));
            self.kill(index);
            self.restart_node(index);
            self.sim.run_for(Duration::from_secs(2));
        }
        // The simulated engine lists only its corrupt SSTs.
        let is_repaired = || {
            let engines = self.nodes[index].engines.current();
            !engines.is_empty() && engines.iter().all(|engine| engine.sst_files().is_ok_and(|files| files.is_empty()))
        };
        assert!(self.sim.run_until(2 * RECOVERY_LIMIT, is_repaired), "seed {}: node {index} not repaired", self.seed);
        corrupted
    }
}
