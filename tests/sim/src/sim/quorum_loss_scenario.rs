//! An unsafe recovery with a survivor that has missed two splits, a timeout, and a restart of PD.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use pd_core::unsafe_recovery::FAILED;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::pd_group::PD_ENDPOINTS;
use super::quorum_loss::{PATH, SILENCE};
use super::{invariants, operators};
use crate::client::{CallResult, Client};

impl Cluster {
    /// Of four nodes, one has an old copy of the whole key space, one has a newer region in its middle, and two are
    /// lost. The recovery is interrupted twice, and must then keep the keys on both sides of the newer region.
    ///
    /// # Panics
    /// If a key is lost, a force leader serves, or an interruption goes unreported.
    pub fn recover_overlapping_survivors(mut self) {
        self.replicas = 3;
        let client = self.start_scenario();
        self.run_until_ok(RECOVERY_LIMIT, invariants::compare);
        // The first three nodes have the region, and the last is empty.
        let views = self.views();
        self.nodes.sort_by_key(|node| views.iter().any(|view| view.belongs_to(node) && view.regions().is_empty()));
        drop(views);
        let stores: Vec<u64> = self.nodes.iter().map(|node| node.serving_store.load(Ordering::Relaxed)).collect();

        ["m", "z"].into_iter().for_each(|key| self.must_put(&client, key, RECOVERY_LIMIT));
        // The last entry reaches a follower's log, but the next heartbeat with its commit index does not.
        self.sim.run_for(Duration::from_millis(5));
        self.nodes[1..].iter().for_each(|other| self.sim.partition(self.nodes[0].sim, other.sim));
        self.move_middle(stores[0], stores[3]);
        self.must_put(&client, "newer", RECOVERY_LIMIT);
        self.run_for(Duration::from_secs(1));
        self.nodes.drain(1..3).for_each(|node| self.sim.kill(node.sim));
        self.sim.heal_all();
        self.run_for(SILENCE);

        self.interrupt_recovery(&stores[1..3]);
        self.recover(&stores[1..3]);
        self.add_node(0);
        self.run_until_ok(RECOVERY_LIMIT, invariants::compare);
        let keys: Vec<Bytes> = self.read_keys(&client).into_iter().collect();
        assert_eq!(keys, ["first", "m", "newer", "z"], "seed {}", self.seed);
    }

    /// Splits off the keys from "g" to "t", and moves their region's peer from one store to another.
    fn move_middle(&self, from: u64, to: u64) {
        let newest = || {
            let regions = self.views().into_iter().filter_map(|view| view.region_of(b"m"));
            regions.max_by_key(|region| region.region_epoch.map(|epoch| (epoch.version, epoch.conf_ver)))
        };
        let run = |operator: &dyn Fn(u64) -> String, is_done: &dyn Fn(proto::metapb::Region) -> bool| {
            let operator = operator(newest().map_or(0, |region| region.id));
            let wait = |pause| self.sim.run_until(pause, || newest().is_some_and(is_done));
            assert!(self.submit_until(RECOVERY_LIMIT, &operator, wait), "seed {}: {operator}", self.seed);
        };
        run(&|id| operators::split(id, b"g"), &|region| region.start_key == "g");
        run(&|id| operators::split(id, b"t"), &|region| region.end_key == "t");
        run(
            &|id| format!(r#"{{"name":"transfer-peer","region_id":{id},"from_store_id":{from},"to_store_id":{to}}}"#),
            &|region| region.peers.iter().all(|peer| peer.store_id != from),
        );
    }

    /// Lets one recovery time out while the first node has a force leader, and restarts PD during another.
    fn interrupt_recovery(&self, stores: &[u64]) {
        let start = || self.call_pd("POST", PATH.into(), format!(r#"{{"stores":{stores:?},"timeout":30}}"#));
        start();
        self.wait_until_shown("force leader stage");
        self.partition_from_pd(self.nodes[1].sim);
        assert!(start().contains("unsafe recovery is running"), "seed {}", self.seed);
        self.wait_until_shown("alive stores(1/2)");
        assert!(self.is_force_leader(), "seed {}: no force leader", self.seed);
        self.wait_until_shown(&format!("{FAILED}: exceeds timeout"));
        self.run_for(2 * self.nodes[0].config.store_heartbeat);
        assert!(!self.is_force_leader(), "seed {}: a force leader outlived its recovery", self.seed);

        start();
        self.sim.kill(self.pd[self.pd_leader()].sim);
        self.start_pd();
        self.wait_until_shown(&format!("{FAILED}: the PD leader changed"));
        self.sim.heal_all();
    }

    fn wait_until_shown(&self, text: &str) {
        let started = self.sim.now();
        while !self.show_recovery().contains(text) {
            assert!(self.sim.now().since(started) < RECOVERY_LIMIT, "seed {}: {}", self.seed, self.show_recovery());
            self.sim.run_for(Duration::from_millis(100));
        }
    }

    /// Returns whether the first node's peer rejects a read as a force leader.
    fn is_force_leader(&self) -> bool {
        let peer = self.find_peer(b"z", 0);
        let read = async move { Client::new(PD_ENDPOINTS).read_once(&"z".into(), peer, false).await };
        matches!(self.block_on(RECOVERY_LIMIT, read), CallResult::Rejected(why) if why.contains("unsafe recovery"))
    }
}
