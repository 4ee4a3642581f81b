//! Scenarios in which a partition ends while most hibernating peers still wait for their turn to wake up.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::hibernation_scenarios::SETTLE;
use super::operators;

/// With one wake-up per tick, a queue of this many peers outlasts the partitions.
const REGIONS: u64 = 128;
/// Long enough for connections to break, so that their messages are lost.
const PARTITION: Duration = Duration::from_secs(3);

fn key(number: u64) -> Vec<u8> {
    format!("key-{number:03}").into_bytes()
}

impl Cluster {
    /// Starts [`REGIONS`] hibernating regions, which PD does not schedule and whose shards wake one peer per tick.
    fn start_with_slow_queues(&mut self) {
        for node in &mut self.nodes {
            (node.config.shard.wakeups_per_tick, node.config.shard.testing.message_faults) = (1, None);
        }
        self.start_hibernating();
        let limits = r#"{"leader-schedule-limit":0,"replica-schedule-limit":0,"region-schedule-limit":0}"#;
        assert!(self.block_on(RECOVERY_LIMIT, operators::configure(limits)).expect("PD responds"));
        let keys: Vec<Vec<u8>> = (1..REGIONS).map(key).collect();
        let operator = operators::split_at_all(self.region_of(&keys[0]).id, &keys);
        let has_split = self.submit_until(RECOVERY_LIMIT, &operator, |pause| {
            self.run_for(pause);
            self.views().iter().all(|view| view.regions().len() as u64 == REGIONS)
        });
        assert!(has_split, "seed {}: no split", self.seed);
        self.run_for(2 * SETTLE);
        self.assert_hibernates();
    }

    /// The node with most of the leaders is isolated for a short time.
    ///
    /// # Panics
    /// If the peers that are still queued afterwards wake up.
    pub fn isolate_hibernating_leaders_briefly(mut self) {
        self.start_with_slow_queues();
        let wakeups = self.shard_metric("wakeups_total");
        self.isolate(self.leader_node(&key(1)).expect("a leader"));
        self.run_for(PARTITION);
        assert!(self.shard_metric("queued_peers") > REGIONS, "seed {}: few peers are queued", self.seed);
        self.sim.heal_all();
        self.run_for(PARTITION);
        assert_eq!(self.shard_metric("queued_peers"), 0, "seed {}", self.seed);
        self.run_for(2 * SETTLE);
        self.assert_hibernates();
        let woken = self.shard_metric("wakeups_total") - wakeups;
        assert!(woken < self.replicas * REGIONS / 2, "seed {}: {woken} peers woke up", self.seed);
    }

    /// The last peer in an isolated node's queue is removed, and all messages to it are lost. It must be destroyed.
    pub(super) fn remove_isolated_hibernating_peer(&mut self) {
        self.start_with_slow_queues();
        let last = (1..REGIONS).map(key).max_by_key(|key| self.region_of(key).id).expect("some regions");
        let leader = self.leader_node(&last).expect("a leader");
        let isolated = (leader + 1) % self.nodes.len();
        let (region, store) = (self.region_of(&last).id, self.nodes[isolated].serving_store.load(Ordering::Relaxed));
        let region_on = |index: usize| {
            self.views().iter().find(|view| view.belongs_to(&self.nodes[index])).and_then(|view| view.region_of(&last))
        };

        self.isolate(isolated);
        let operator = format!(r#"{{"name":"remove-peer","region_id":{region},"store_id":{store}}}"#);
        let is_removed = self.submit_until(SETTLE, &operator, |pause| {
            self.run_for(pause);
            region_on(leader).is_some_and(|region| region.peers.len() == 2)
        });
        assert!(is_removed, "seed {}: the peer was not removed", self.seed);
        self.run_for(PARTITION);
        self.sim.heal_all();
        self.run_for(RECOVERY_LIMIT);
        assert_eq!(region_on(isolated), None, "seed {}: the removed peer was not destroyed", self.seed);
    }
}
