//! Corrupts SSTs in a mixed run, and waits for their repair.

use std::collections::BTreeSet;
use std::time::Duration;

use engine::Engine;
use mvcc::Cf;
use proto::metapb::Region;
use shard::{StoredPeer, stored_peers};

use super::progress::LIMIT;
use crate::sim::Cluster;

/// Without faults, a replica that can catch up does so within this time.
const CATCH_UP: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl Cluster {
    /// Corrupts blocks of data on one or two nodes, if all earlier damage is repaired.
    pub(super) fn corrupt_some_ssts(&mut self) {
        if self.is_log_corrupted.get() || !self.corrupt_nodes().is_empty() || !self.has_three_voters_everywhere() {
            return;
        }
        self.faults += 1;
        let (nodes, blocks_max) = (BTreeSet::from([self.draw_node(), self.draw_node()]), 1 << self.prng.below(4));
        tracing::info!(time = ?self.sim.now(), ?nodes, "corrupting SSTs");
        for engine in nodes.iter().flat_map(|node| self.nodes[*node].engines.current()) {
            let Engine::Sim(engine) = engine else { continue };
            for cf in Cf::DATA {
                for _ in 0..self.prng.below(blocks_max + 1) {
                    engine.corrupt(cf, &mut self.prng);
                }
            }
        }
    }

    /// Returns the nodes that have a corrupt SST, or whose engines are not open.
    pub(super) fn corrupt_nodes(&self) -> Vec<usize> {
        // The simulated engine lists only its corrupt SSTs.
        let is_intact = |engine: &Engine| engine.sst_files().is_ok_and(|files| files.is_empty());
        let is_corrupt = |engines: Vec<Engine>| engines.is_empty() || !engines.iter().all(is_intact);
        (0..self.nodes.len()).filter(|index| is_corrupt(self.nodes[*index].engines.current())).collect()
    }

    /// Other faults can leave the third replica in need of a snapshot while two are corrupt. No intact copy then exists,
    /// so this takes the damage of one node back. The other must still be repaired.
    pub(super) fn undo_unrepairable_damage(&self) {
        let started = self.sim.now();
        while self.corrupt_nodes().len() > 1 && self.sim.now().since(started) < LIMIT {
            let (due, until) = (self.peers_on(&self.corrupt_nodes()), self.sim.now() + CATCH_UP);
            while self.corrupt_nodes().len() > 1 && self.sim.now() < until {
                self.run_for(CHECK_INTERVAL);
            }
            let [first, second] = self.corrupt_nodes()[..] else { continue };
            let others: Vec<usize> = (0..self.nodes.len()).filter(|node| ![first, second].contains(node)).collect();
            let (intact, corrupt) = (self.peers_on(&others), self.peers_on(&[first, second]));
            let has_reached = |peers: &[StoredPeer], due: &StoredPeer| {
                peers.iter().any(|peer| peer.region.id == due.region.id && peer.applied_index >= due.applied_index)
            };
            let is_lost = |due: &StoredPeer| {
                has_reached(&corrupt, due)
                    && !has_reached(&intact, due)
                    && [first, second].into_iter().all(|node| self.is_corrupt_on(node, &due.region))
            };
            if due.iter().any(is_lost) {
                base::rare::reached("two corrupt replicas and an outdated one");
                for engine in self.nodes[first].engines.current() {
                    let Engine::Sim(engine) = engine else { continue };
                    engine.undo_corruption();
                }
            }
        }
    }

    /// Returns whether a node has a peer of `region`, and a corrupt SST in its range.
    fn is_corrupt_on(&self, node: usize, region: &Region) -> bool {
        let engines = self.nodes[node].engines.current();
        let mut files = engines.iter().flat_map(Engine::sst_files).flatten();
        self.peers_on(&[node]).iter().any(|peer| peer.region.id == region.id)
            && files.any(|file| file.overlaps(&region.start_key, &region.end_key))
    }

    fn peers_on(&self, nodes: &[usize]) -> Vec<StoredPeer> {
        let views = self.views();
        let views = views.iter().filter(|view| nodes.iter().any(|node| view.belongs_to(&self.nodes[*node])));
        views
            .flat_map(|view| view.engines.iter().flat_map(|engine| stored_peers(engine, view.store)))
            .flatten()
            .collect()
    }
}
