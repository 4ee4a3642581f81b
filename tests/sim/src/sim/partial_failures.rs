//! Partial failures: one part of the cluster is slow, paused or unreachable while the rest is healthy.

use std::num::NonZeroU64;
use std::time::Duration;

use engine::sim::SimEngineFaults;
use executor::sim::SimNode;

use super::cluster::Cluster;
use super::pd_group::PD_MACHINES;

/// The largest step of a clock, in milliseconds.
const STEP_MS_MAX: u64 = 3_600_000;

impl Cluster {
    /// Returns the machine of PD's leader or, one time in four, of a random member.
    pub(super) fn draw_pd_member(&mut self) -> usize {
        let members = self.pd_members();
        if members.len() > 1 && self.prng.one_in(4) {
            return members[self.prng.below(members.len() as u64) as usize];
        }
        self.pd_leader()
    }

    /// A PD member's disk stalls, or takes up to two seconds per write.
    pub(super) fn stall_pd_disk(&mut self) {
        let index = self.draw_pd_member();
        let (disk, duration) = (self.sim.disk(self.pd[index].sim), Duration::from_millis(self.prng.range(500, 10_000)));
        match self.prng.one_in(2) {
            true => disk.stall(duration),
            false => disk.slow(Duration::from_millis(self.prng.range(50, 2000))),
        }
        self.run_for(duration);
        disk.slow(Duration::ZERO);
    }

    /// A PD member is added, removed, or replaced by one on another machine.
    pub(super) fn change_pd_members(&mut self) {
        let count = self.pd_members().len();
        let (adds, removes) = match self.prng.below(3) {
            0 if count < PD_MACHINES - 1 => (true, false),
            1 if count > 1 => (false, true),
            _ => (true, true),
        };
        let old = self.draw_pd_member();
        if adds {
            self.add_pd_member();
        }
        if removes {
            self.remove_pd_member(old);
        }
    }

    /// Node `index` is partitioned from one PD member or all, in one direction or both. Other machines are unaffected.
    pub(super) fn partition_pd_links(&mut self, index: usize) {
        let members = if self.prng.one_in(3) { self.pd_members() } else { vec![self.draw_pd_member()] };
        let (node, direction) = (self.nodes[index].sim, self.prng.below(3));
        for member in members.into_iter().map(|member| self.pd[member].sim) {
            match direction {
                0 => self.sim.partition_one_way(node, member),
                1 => self.sim.partition_one_way(member, node),
                _ => self.sim.partition(node, member),
            }
        }
        self.wait_ms(500, 8000);
        self.sim.heal_all();
    }

    /// The links between node `index` and one other node, or all others, have little bandwidth.
    pub(super) fn narrow_links(&mut self, index: usize) {
        let others = if self.prng.one_in(2) { vec![self.other_node(index)] } else { self.other_nodes(index) };
        let rate = NonZeroU64::new(10_000 << self.prng.below(6));
        self.set_bandwidth(index, &others, rate);
        self.wait_ms(500, 6000);
        self.set_bandwidth(index, &others, None);
    }

    pub(super) fn set_bandwidth(&self, index: usize, others: &[SimNode], bytes_per_second: Option<NonZeroU64>) {
        for other in others {
            self.sim.set_bandwidth(self.nodes[index].sim, *other, bytes_per_second);
            self.sim.set_bandwidth(*other, self.nodes[index].sim, bytes_per_second);
        }
    }

    pub(super) fn other_nodes(&self, index: usize) -> Vec<SimNode> {
        self.nodes.iter().map(|node| node.sim).filter(|node| *node != self.nodes[index].sim).collect()
    }

    /// Steps the wall clock of one PD member, or of all, by up to an hour either way. Half of the steps are undone.
    pub(super) fn step_pd_clock(&mut self) {
        let members = if self.prng.one_in(2) { self.pd_members() } else { vec![self.draw_pd_member()] };
        let nanos = (self.prng.range(1, STEP_MS_MAX) >> self.prng.below(8)) as i64 * 1_000_000;
        let nanos = if self.prng.one_in(2) { nanos } else { -nanos };
        members.iter().for_each(|index| self.sim.step_clock(self.pd[*index].sim, nanos));
        self.wait_ms(100, 4000);
        if self.prng.one_in(2) {
            members.iter().for_each(|index| self.sim.step_clock(self.pd[*index].sim, -nanos));
        }
    }

    /// Pauses all nodes except a leader's until that leader has stepped down. Its last entries wait in the followers'
    /// sockets, and are committed when the followers resume.
    pub(super) fn freeze_followers(&mut self) {
        let Some(leader) = self.hot_key_leader() else { return };
        let duration = self.election_timeout() * 3 + Duration::from_millis(self.prng.below(1500));
        self.other_nodes(leader.node).into_iter().for_each(|node| self.sim.pause(node, duration));
        self.run_for(duration);
    }

    pub(super) fn hang_core(&mut self, node: SimNode) {
        let duration = Duration::from_millis(self.prng.range(100, 5000));
        self.sim.hang_core(node, self.prng.below(12) as usize, duration);
        self.run_for(duration);
    }

    /// The leader's engine flushes entries that only its followers have logged.
    pub(super) fn kill_slow_leader(&mut self) {
        let Some(leader) = self.hot_key_leader() else { return };
        let node = self.nodes[leader.node].sim;
        self.sim.disk(node).slow(Duration::from_millis(self.prng.range(20, 200)));
        self.nodes[leader.node].engines.update_faults(&|faults| SimEngineFaults { flush_one_in: 2, ..faults });
        self.wait_ms(100, 1500);
        self.sim.kill(node);
        self.sim.disk(node).slow(Duration::ZERO);
        self.restart_node(leader.node);
    }
}
