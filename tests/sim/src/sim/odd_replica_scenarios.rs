//! Scenarios in which a replica that is known to differ meets snapshots, PD, an SST repair or an unsafe recovery.

use std::rc::Rc;
use std::time::Duration;

use proto::metapb::PeerRole;
use server::RebuildError;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::odd_replica::{Damage, Version, canary};
use super::operators;
use super::quorum_loss::SILENCE;
use crate::client::Client;

/// The node of the odd replica.
const ODD: usize = 0;
/// Longer than any snapshot or operator takes.
const PAUSE: Duration = Duration::from_secs(10);

impl Cluster {
    /// The odd replica leads when it is found. The leadership must leave it, and the region must then hibernate.
    pub fn depose_odd_leader(mut self) {
        let (_, [good, _]) = self.start_with_odd_leader();
        self.expect_leader_with(&good);
        self.run_for(PAUSE);
        self.assert_hibernates();
    }

    /// Delays the finding by some `ticks`. Returns whether the odd leader's first transfer succeeds.
    pub fn deposes_odd_leader_at_once(mut self, ticks: u32) -> bool {
        self.nodes.iter_mut().for_each(|node| node.config.shard.hibernates = false);
        self.start_with_odd_leader_after(PAUSE / 2 + self.nodes[ODD].config.shard.tick * ticks);
        self.run_for(PAUSE / 5);
        self.leader_node(&canary()).is_some_and(|node| node != ODD)
    }

    /// The odd replica misses a split, and all nodes restart. The snapshot that it needs must wait for the administrator.
    pub fn leave_odd_replica_behind(mut self) {
        let (client, versions) = self.start_with_odd_leader();
        self.kill(ODD);
        self.split_at(b"m", RECOVERY_LIMIT);
        self.must_put(&client, "missed", RECOVERY_LIMIT);
        self.run_for(PAUSE);
        self.crash_all_nodes();
        self.run_for(PAUSE);
        self.expect_versions(&versions);
        assert!(self.region_of(&canary()).start_key.is_empty(), "seed {}: it has caught up from the log", self.seed);
        self.resolve_to(&versions[0]);
    }

    /// An SST is corrupt on a good replica and then on the odd one. Only the first is repaired without an administrator.
    pub fn corrupt_differing_replicas(mut self) {
        let (_, versions) = self.start_with_odd_leader();
        self.run_for(PAUSE);
        self.corrupt_default_cf(1);
        self.scrub_everywhere();
        self.wait_until_ssts_are_intact();
        assert_eq!(self.canary_versions()[&self.serving_store_of(1)], versions[0], "seed {}", self.seed);
        self.corrupt_default_cf(ODD);
        self.scrub_everywhere();
        self.run_for(PAUSE);
        let odd = self.canary_versions().remove(&self.serving_store_of(ODD));
        assert_ne!(odd.as_ref(), Some(&versions[0]), "seed {}: the odd replica is overwritten", self.seed);
        self.resolve_to(&versions[0]);
    }

    /// The odd replica's store is deleted while it is down. PD must restore three voters, and remove it only on request.
    pub fn replace_odd_store(mut self) {
        let (_, versions) = self.start_with_odd_leader();
        self.add_node(0);
        let store = self.serving_store_of(ODD);
        let odd = self.nodes.remove(ODD);
        self.sim.kill(odd.sim);
        self.call_pd("DELETE", format!("/pd/api/v1/store/{store}"), String::new());
        self.run_for(2 * SILENCE);
        let peers = self.region_of(&canary()).peers;
        let learners = peers.iter().filter(|peer| peer.role() != PeerRole::Voter).map(|peer| peer.store_id);
        assert_eq!((peers.len(), Vec::from_iter(learners)), (4, vec![store]), "seed {}", self.seed);
        assert!(
            matches!(self.follow_advice(&self.differences()[0]), Err(RebuildError::Deferred)),
            "seed {}",
            self.seed
        );
        self.run_for(2 * SILENCE);
        assert_eq!((self.region_of(&canary()).peers.len(), self.differences()), (3, vec![]), "seed {}", self.seed);
        self.expect_versions(&versions[..1]);
    }

    /// A split narrows the finding to one part, which then merges in neither direction.
    pub fn merge_differing_region(mut self) {
        let (_, [good, _]) = self.start_with_odd_leader();
        self.split_at(b"m", RECOVERY_LIMIT);
        self.run_for(PAUSE);
        let (left, right) = (self.region_of(b"").id, self.region_of(&canary()).id);
        for merge in [operators::merge(left, right), operators::merge(right, left)] {
            let is_merged = |pause| self.sim.run_until(pause, || self.region_of(b"").end_key.is_empty());
            assert!(!self.submit_until(PAUSE / 5, &merge, is_merged), "seed {}: merged", self.seed);
        }
        self.resolve_to(&good);
    }

    /// Of five replicas, a good one survives with the odd one, whose log is longer. The good one must be chosen.
    pub fn recover_beside_odd_replica(mut self) {
        let (client, versions) = self.start_with_odd_leader();
        self.kill(1);
        self.must_put(&client, "missed", RECOVERY_LIMIT);
        self.run_for(PAUSE / 5);
        let lost: Vec<u64> = (2..self.nodes.len()).map(|node| self.serving_store_of(node)).collect();
        self.nodes.drain(2..).for_each(|node| self.sim.kill(node.sim));
        self.run_for(SILENCE);
        self.restart_node(1);
        self.run_for(PAUSE);
        self.recover(&lost);
        self.run_for(PAUSE);
        self.expect_versions(&versions);
        self.expect_leader_with(&versions[0]);
        self.resolve_to(&versions[0]);
    }

    /// Starts one region with a voter on each node, and has its leader found to differ. The seed picks the damage.
    fn start_with_odd_leader(&mut self) -> (Rc<Client>, [Version; 2]) {
        self.start_with_odd_leader_after(PAUSE / 2)
    }

    /// The replica has led for `time` when it is found.
    fn start_with_odd_leader_after(&mut self, time: Duration) -> (Rc<Client>, [Version; 2]) {
        self.replicas = self.nodes.len() as u64;
        for shard in self.nodes.iter_mut().map(|node| &mut node.config.shard) {
            (shard.merges, shard.testing.halts_on_missed_wakeup, shard.log_retention_bytes) = (true, true, 0);
            shard.leader_missing_timeout = 10 * RECOVERY_LIMIT;
            (shard.flush_age, shard.compare.interval) = (Duration::from_millis(500), PAUSE / 2);
        }
        let (client, versions) = (self.start_scenario(), Damage::ALL[self.seed as usize % 3].versions());
        self.run_for(PAUSE / 5);
        self.ensure_leader_on(&canary(), ODD);
        self.run_for(time);
        self.plant_canary(&versions, self.serving_store_of(ODD));
        self.compare_canary();
        (client, versions)
    }
}
