//! The faults of a mixed run. A round starts lasting faults, injects its main fault on top of them, and ends them.
//!
//! Together they must leave each region one intact replica, and a quorum of intact logs.

use std::collections::BTreeSet;
use std::time::Duration;

use engine::Engine;
use mvcc::Cf;

use crate::sim::cluster::RECOVERY_LIMIT;
use crate::sim::workload::Blocked;
use crate::sim::{Cluster, Fault, Feature, operators};

impl Cluster {
    pub(super) fn run_rounds(&mut self, rounds: &[Option<Fault>]) {
        if self.plan.has(Feature::BackgroundPauses) {
            for node in &self.nodes {
                let longest = Duration::from_millis(30 << self.prng.below(7));
                self.sim.delay_background_tasks(node.sim, self.prng.range(3, 30), longest);
            }
        }
        for fault in rounds {
            if self.plan.has(Feature::WideArea) {
                self.set_wide_area_links();
            }
            self.wait_ms(500, 2000);
            self.run_round(*fault);
        }
        self.wait_ms(0, 1000);
    }

    /// The last round, after the clients have stopped. No request reads the damage first, or wakes a peer.
    pub(super) fn run_silent_round(&mut self) {
        if !self.plan.has(Feature::SstCorruption) && !self.plan.has(Feature::IdlePeriods) {
            return;
        }
        self.wait_election_percent(100, 400);
        if self.plan.has(Feature::SstCorruption) {
            self.corrupt_some_ssts();
        }
        if self.plan.merges {
            let merges = operators::merge_some(self.prng.fork());
            self.block_on(RECOVERY_LIMIT, merges);
        }
    }

    fn run_round(&mut self, fault: Option<Fault>) {
        self.assert_all_nodes_run();
        if self.plan.has(Feature::IdlePeriods) && self.prng.one_in(2) {
            self.blocked.set(Blocked::All);
            self.wait_election_percent(300, 500);
        }
        let index = self.draw_node();
        if fault == Some(Fault::LogCorruption) {
            let fault =
                if self.corrupt_nodes().iter().all(|node| *node == index) { Fault::LogCorruption } else { Fault::Kill };
            tracing::info!(time = ?self.sim.now(), ?fault, index, "a round starts");
            self.inject(fault, index);
        } else {
            self.overlap_faults(fault, index);
        }
        self.blocked.set(Blocked::Nothing);
    }

    fn overlap_faults(&mut self, fault: Option<Fault>, index: usize) {
        if self.plan.has(Feature::SstCorruption) && self.prng.one_in(2) {
            self.corrupt_some_ssts();
        }
        let (full, out) = (self.maybe_draw_node(Feature::FullDisks), self.maybe_draw_node(Feature::Outages));
        let down = out.filter(|_| self.prng.one_in(2));
        tracing::info!(time = ?self.sim.now(), ?fault, index, full, out, down, "a round starts");
        full.inspect(|node| self.nodes[*node].set_full(&self.sim, true));
        match (down, out) {
            (Some(node), _) => self.kill(node),
            (None, Some(node)) => self.isolate(node),
            (None, None) => {}
        }
        self.wait_ms(0, 1000);
        if let Some(fault) = fault {
            self.inject(fault, index);
        }
        self.sim.heal_all();
        full.inspect(|node| self.nodes[*node].set_full(&self.sim, false));
        if let Some(node) = down.filter(|node| !self.sim.running(self.nodes[*node].sim)) {
            self.restart_node(node);
        }
    }

    /// Draws the node of a lasting fault, in half of the rounds.
    fn maybe_draw_node(&mut self, feature: Feature) -> Option<usize> {
        let node = (self.plan.has(feature) && self.prng.one_in(2)).then(|| self.draw_node());
        self.faults += u64::from(node.is_some());
        node
    }

    /// Corrupts blocks of data on one or two nodes, if all earlier damage is repaired.
    fn corrupt_some_ssts(&mut self) {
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
}
