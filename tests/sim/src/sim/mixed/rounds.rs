//! The faults of a mixed run. A round starts lasting faults, injects its main fault on top of them, and ends them.
//!
//! Together they must leave each region one intact replica, and a quorum of intact logs.

use std::time::Duration;

use super::settings::RESERVE_BYTES;
use crate::sim::mirror::MirrorRun;
use crate::sim::workload::Blocked;
use crate::sim::{Cluster, Fault, Feature};

impl Cluster {
    pub(super) fn run_rounds(&mut self, rounds: &[Option<Fault>], mut mirror: Option<&mut MirrorRun>) {
        if self.plan.has(Feature::BackgroundPauses) {
            for node in &self.nodes {
                let longest = Duration::from_millis(30 << self.prng.below(7));
                self.sim.delay_background_tasks(node.sim, self.prng.range(3, 30), longest);
            }
        }
        let mut clocks = base::Prng::new(base::hash::fold(self.seed, 0xC10C));
        let mut unreliable = Vec::new();
        for (round, fault) in rounds.iter().enumerate() {
            if self.plan.has(Feature::WideArea) {
                self.set_wide_area_links();
            }
            if self.plan.has(Feature::PausedMachines) && clocks.one_in(2) {
                self.pause_machine(&mut clocks);
            }
            let wrong_clock =
                self.plan.has(Feature::WrongClocks).then(|| self.set_wrong_clock(&mut clocks, &mut unreliable));
            self.wait_ms(500, 2000);
            mirror.iter_mut().for_each(|mirror| mirror.inject(self));
            let stray = self.start_stray(round);
            self.run_round(*fault);
            stray.inspect(|stray| self.end_stray(stray));
            if let Some(mirror) = &mut mirror {
                self.sim.heal_all();
                mirror.heal(self);
            }
            if let Some(wrong_clock) = wrong_clock {
                self.correct_clock(wrong_clock);
            }
            self.assert_no_false_outage();
        }
        self.wait_ms(0, 1000);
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
        let indebted = self.maybe_draw_node(Feature::CompactionDebt);
        tracing::info!(time = ?self.sim.now(), ?fault, index, full, out, down, indebted, "a round starts");
        if let Some(node) = indebted {
            // From 60 files, the node refuses writes.
            self.nodes[node].engines.set_l0_depth(self.prng.range(50, 65));
            self.wait_ms(0, 1500);
        }
        full.inspect(|node| self.fill_disk(*node));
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
        indebted.inspect(|node| self.nodes[*node].engines.set_l0_depth(0));
        full.inspect(|node| self.nodes[*node].set_full(&self.sim, false));
        if let Some(node) = down.filter(|node| !self.sim.running(self.nodes[*node].sim)) {
            self.restart_node(node);
        }
    }

    /// Leaves no space, or a part of the reserve.
    fn fill_disk(&mut self, index: usize) {
        match self.prng.one_in(2) {
            true => self.nodes[index].set_full(&self.sim, true),
            false => self.sim.disk(self.nodes[index].sim).limit_free_space(RESERVE_BYTES >> self.prng.range(1, 6)),
        }
    }

    /// Draws the node of a lasting fault, in half of the rounds.
    fn maybe_draw_node(&mut self, feature: Feature) -> Option<usize> {
        let node = (self.plan.has(feature) && self.prng.one_in(2)).then(|| self.draw_node());
        self.faults += u64::from(node.is_some());
        node
    }
}
