//! Multi-step faults, in which each step waits for the effect of the previous one.
//!
//! A single fault at a random time rarely hits the few milliseconds in which an ordering bug is visible. These faults
//! watch the leader of the first hot key, and take their next step at the moment the leader changes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use executor::sim::{Link, SimNode};

use super::cluster::Cluster;
use super::workload::Blocked;

impl Cluster {
    /// Runs the cluster for a random time between `low` and `high` percent of the minimum election timeout.
    pub(super) fn wait_election_percent(&mut self, low: u64, high: u64) {
        let percent = self.prng.range(low, high) as u32;
        self.run_for(self.election_timeout() * percent / 100);
    }

    fn node_after(&self, index: usize, step: usize) -> usize {
        (index + step) % self.nodes.len()
    }

    fn nodes_without(&self, index: usize, other: usize) -> Vec<SimNode> {
        let excluded = [self.nodes[index].sim, self.nodes[other].sim];
        self.nodes.iter().map(|node| node.sim).filter(|node| !excluded.contains(node)).collect()
    }

    /// Partitions the leader from all followers but one, and restarts that follower. It has confirmed the leader's
    /// lease, so it must not vote while the lease lasts. Repeats, because a vote request must arrive at the right
    /// moment.
    pub(super) fn restart_during_partition(&mut self) {
        self.quiesce();
        let Some(leader) = self.hot_key_leader() else { return self.blocked.set(Blocked::Nothing) };
        let (index, follower_index) = (leader.node, self.node_after(leader.node, 1));
        let (node, follower) = (self.nodes[index].sim, self.nodes[follower_index].sim);
        self.nodes_without(index, follower_index).into_iter().for_each(|other| self.sim.partition(node, other));
        self.wait_election_percent(120, 300);
        for _ in 0..self.prng.range(3, 12) {
            // Let the lease expire, so that the next read starts a fresh one just before the follower restarts.
            self.blocked.set(Blocked::All);
            self.wait_election_percent(80, 120);
            if !self.try_leader_read(index) {
                break;
            }
            self.blocked.set(Blocked::Writes);
            self.sim.kill_process(follower);
            self.sim.partition(node, follower);
            self.wait_ms(0, 20);
            self.restart_node(follower_index);
            if self.wait_for_new_leader(&leader, self.election_timeout() * 3 / 4) {
                break;
            }
            self.sim.heal(node, follower);
        }
        // The new leader accepts writes, and the old leader must not serve reads that miss them.
        self.blocked.set(Blocked::Nothing);
        self.wait_election_percent(50, 400);
        self.sim.heal_all();
    }

    /// Isolates the leader and slows the other disks. Once a new leader is elected, the peers that voted for it lose
    /// power, and with it any unsynced vote. They can then reach only the old leader, which has not seen the new term
    /// and campaigns in that term. A peer that has lost its vote would vote twice.
    pub(super) fn lose_vote(&mut self) {
        self.quiesce();
        let Some(leader) = self.hot_key_leader() else { return self.blocked.set(Blocked::Nothing) };
        let slow = Duration::from_millis(self.prng.range(100, 1000));
        self.isolate(leader.node);
        let others: Vec<usize> = (0..self.nodes.len()).filter(|index| *index != leader.node).collect();
        others.iter().for_each(|other| self.sim.disk(self.nodes[*other].sim).slow(slow));
        if self.wait_for_new_leader(&leader, self.election_timeout() * 4 + slow * 3)
            && let Some(elected) = self.hot_key_leader()
        {
            self.wait_ms(0, 20);
            let voters: Vec<usize> = others.iter().copied().filter(|index| *index != elected.node).collect();
            for voter in &voters {
                // Cut the power, because unsynced writes survive the end of a process.
                self.sim.kill(self.nodes[*voter].sim);
                self.nodes[*voter].engines.kill();
                self.sim.disk(self.nodes[*voter].sim).slow(Duration::ZERO);
            }
            self.sim.heal_all();
            self.isolate(elected.node);
            self.blocked.set(Blocked::Nothing);
            // Give the new leader time to notice that it is isolated.
            self.wait_election_percent(0, 150);
            voters.into_iter().for_each(|voter| self.restart_node(voter));
            self.wait_election_percent(200, 500);
        }
        self.blocked.set(Blocked::Nothing);
        others.iter().for_each(|other| self.sim.disk(self.nodes[*other].sim).slow(Duration::ZERO));
        self.sim.heal_all();
    }

    /// Isolates the leader until shortly after another peer is elected. It may keep one of four followers.
    pub(super) fn isolate_leader(&mut self) {
        let is_replicated = self.quiesce();
        let Some(leader) = self.hot_key_leader() else { return self.blocked.set(Blocked::Nothing) };
        // Let any lease expire, so that the next read starts a fresh one.
        self.blocked.set(Blocked::All);
        self.wait_election_percent(210, 230);
        self.try_leader_read(leader.node);
        self.blocked.set(Blocked::Writes);
        self.isolate(leader.node);
        if is_replicated && self.replicas > 3 && self.plan.only_fault.is_some() {
            // A follower that hears the new leader would withdraw its promise at once, so it stays in the minority.
            let follower = self.node_after(leader.node, 1);
            self.isolate(follower);
            self.sim.heal(self.nodes[leader.node].sim, self.nodes[follower].sim);
            // The majority may vote from then on. Clients rarely read between that and the leader's step down.
            self.run_for(self.election_timeout());
            assert!(!self.try_leader_read(leader.node), "seed {}: a minority has kept a lease", self.seed);
        } else if self.replicas > 3 && self.prng.one_in(2) {
            let follower = self.other_node(leader.node);
            self.sim.heal(self.nodes[leader.node].sim, follower);
        }
        self.wait_for_new_leader(&leader, self.election_timeout() * 4);
        self.blocked.set(Blocked::Nothing);
        self.wait_election_percent(20, 150);
        self.sim.heal_all();
    }

    /// Only beacons tell the leader that its followers have withdrawn their promises.
    pub(super) fn mute_leader(&mut self) {
        self.quiesce();
        if self.prng.one_in(2) {
            self.blocked.set(Blocked::All);
            self.wait_election_percent(250, 400);
            self.blocked.set(Blocked::Writes);
        }
        let Some(leader) = self.hot_key_leader() else { return self.blocked.set(Blocked::Nothing) };
        self.muted_store.store(self.nodes[leader.node].serving_store.load(Ordering::Relaxed), Ordering::Relaxed);
        self.wait_for_new_leader(&leader, self.election_timeout() * 4);
        self.blocked.set(Blocked::Nothing);
        self.wait_election_percent(20, 150);
        self.muted_store.store(0, Ordering::Relaxed);
    }

    /// The leader receives no messages. Its heartbeats prevent an election until it steps down by itself.
    pub(super) fn block_leader_inbound(&mut self) {
        let Some(leader) = self.hot_key_leader() else { return };
        self.block_inbound(leader.node);
        self.wait_for_new_leader(&leader, self.election_timeout() * 8);
        self.wait_election_percent(50, 400);
        self.sim.heal_all();
    }

    /// Only one follower responds to the leader, over a slow link. Its responses are still in flight when the leader is
    /// partitioned and the others elect a successor.
    pub(super) fn delay_responses(&mut self) {
        self.quiesce();
        let Some(leader) = self.hot_key_leader() else { return self.blocked.set(Blocked::Nothing) };
        let (index, follower_index) = (leader.node, self.node_after(leader.node, 1));
        let (node, follower) = (self.nodes[index].sim, self.nodes[follower_index].sim);
        let others = self.nodes_without(index, follower_index);
        others.iter().for_each(|other| self.sim.partition(node, *other));
        // Less than the one second after which a leader abandons its ReadIndex request.
        let latency = Duration::from_millis(self.prng.range(400, 980));
        self.sim.set_link_one_way(follower, node, Some(Link { latency, jitter: Duration::ZERO, reset_rate: 0.0 }));
        self.run_for(latency);
        self.wait_election_percent(0, 200);
        self.sim.partition_one_way(node, follower);
        let is_replaced = self.wait_for_new_leader(&leader, self.election_timeout() * 3);
        self.blocked.set(Blocked::Nothing);
        if is_replaced {
            self.wait_election_percent(50, 200);
        }
        self.sim.set_link_one_way(follower, node, None);
        self.sim.heal_all();
    }

    /// A leader transfers its leadership, and learns of its successor late.
    pub(super) fn transfer_over_slow_link(&mut self) {
        let Some(leader) = self.hot_key_leader() else { return };
        let link = self.draw_slow_link(20, 300);
        let node = self.nodes[leader.node].sim;
        let others: Vec<SimNode> = self.nodes.iter().map(|other| other.sim).filter(|other| *other != node).collect();
        others.iter().for_each(|other| self.sim.set_link_one_way(*other, node, Some(link)));
        self.run_for(link.latency * 2);
        let step = 1 + self.prng.below(others.len() as u64) as usize;
        self.transfer_leader(&leader, self.node_after(leader.node, step));
        self.run_for(link.latency * 3);
        others.iter().for_each(|other| self.sim.set_link_one_way(*other, node, None));
    }

    /// A leader's reads stall while the leadership moves to another peer and back.
    pub(super) fn transfer_and_back(&mut self) {
        let Some(leader) = self.hot_key_leader() else { return };
        let node = self.nodes[leader.node].sim;
        let hang = Duration::from_millis(self.prng.range(1000, 4000));
        self.sim.slow_pool(node, hang);
        self.wait_ms(10, 300);
        let step = 1 + self.prng.below(self.nodes.len() as u64 - 1) as usize;
        if self.transfer_leader(&leader, self.node_after(leader.node, step)) {
            self.wait_ms(20, 200);
            if let Some(other) = self.hot_key_leader() {
                self.transfer_leader(&other, leader.node);
            }
        }
        self.sim.slow_pool(node, Duration::ZERO);
        self.run_for(hang);
    }

    /// A node crashes while all disks are slow, so the next leader is slow to learn the commit index.
    pub(super) fn kill_with_slow_disks(&mut self, index: usize) {
        let slow = Duration::from_millis(self.prng.range(10, 150));
        self.nodes.iter().for_each(|node| self.sim.disk(node.sim).slow(slow));
        self.wait_ms(200, 1000);
        self.kill(index);
        self.sim.disk(self.nodes[index].sim).slow(Duration::ZERO);
        self.wait_ms(800, 2500);
        self.restart_node(index);
        self.nodes.iter().for_each(|node| self.sim.disk(node.sim).slow(Duration::ZERO));
    }

    /// All nodes except `index` have slow disks when the power fails everywhere. They must recover while node `index`,
    /// the one most likely to have the latest writes, is still down.
    pub(super) fn lose_unsynced_writes(&mut self, index: usize) {
        let others: Vec<usize> = (0..self.nodes.len()).filter(|other| *other != index).collect();
        let slow = Duration::from_millis(self.prng.range(200, 1000));
        others.iter().for_each(|other| self.sim.disk(self.nodes[*other].sim).slow(slow));
        self.wait_ms(100, 1500);
        for node in &self.nodes {
            self.sim.kill(node.sim);
            node.engines.kill();
            self.sim.disk(node.sim).slow(Duration::ZERO);
        }
        others.iter().for_each(|other| self.restart_node(*other));
        self.wait_ms(1500, 4000);
        self.restart_node(index);
    }
}
