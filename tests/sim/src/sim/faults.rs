//! The faults that a run injects, and their probabilities.

use std::str::FromStr;
use std::time::Duration;

use base::Prng;
use executor::sim::{Link, SimNode};

use super::Focus;
use super::cluster::Cluster;

/// A fault and its weight for each [`Focus`].
struct FaultWeights {
    fault: Fault,
    any: u64,
    leaders: u64,
    crashes: u64,
    membership: u64,
    needs_several_nodes: bool,
}

/// A fault that can be injected into a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The power fails, or the process is killed.
    Kill,
    /// The power fails on a majority of the nodes, or on all of them, at once.
    KillMany,
    /// A node stops gracefully.
    Stop,
    /// A process is paused, or its machine is suspended along with the monotonic clock, and later resumes.
    Pause,
    /// A PD member crashes.
    KillPd,
    /// A clock jumps or starts to drift.
    Clock,
    /// Each disk write takes hundreds of milliseconds, or seconds.
    SlowDisk,
    /// A disk has no free space.
    FullDisk,
    /// Syncs fail, which stops the node.
    FailingSyncs,
    /// A node's engine fails, which stops the node.
    EngineError,
    /// Blocks of a node's Raft log are corrupted while the node is down. See `log_corruption.rs`.
    LogCorruption,
    /// A node restarts without a part of its data directory. See `lost_files.rs` for this and the next fault.
    LostFiles,
    /// A node crashes several times during its start, which may be creating shards.
    InterruptedStarts,
    /// Clients cannot reach a node.
    Unreachable,
    /// A node is partitioned from one other node, all others or PD, in one direction or both.
    Partition,
    /// A link breaks and heals many times.
    Flapping,
    /// One or both directions of a link become slow.
    SlowLink,
    /// A node restarts on a slow disk.
    SlowRestart,
    /// A node's blocking pool is slow to start jobs, so disk reads stall.
    SlowBlockingPool,
    /// The only follower that confirms the leader's lease restarts while the lease lasts. See `multi_step_faults.rs`
    /// for this and the next nine faults.
    RestartDuringPartition,
    /// The leader is isolated until another peer is elected.
    IsolateLeader,
    /// The power fails on all nodes while all but one have slow disks. That one restarts last.
    LoseUnsyncedWrites,
    /// A node crashes while all disks are slow.
    KillWithSlowDisks,
    /// Voters lose power right after they vote.
    LoseVote,
    /// A quorum's responses reach the leader only after its successor is elected.
    DelayedResponses,
    /// A leader transfers its leadership, and learns of its successor late.
    TransferOverSlowLink,
    /// A leader's reads stall while the leadership moves to another peer and back.
    TransferAndBack,
    /// The leader receives no messages, but its own are delivered.
    LeaderInboundPartition,
    /// The leader's node exchanges beacons with the others, but no messages of its regions.
    MutedLeader,
    /// A PD member's disk stalls or is slow. See `partial_failures.rs` for this and all that follow.
    PdDiskStall,
    /// A PD member is added, removed or replaced.
    PdMembers,
    /// One node is partitioned from one PD member or all, in one direction or both.
    PdPartition,
    /// PD's wall clock steps back or forward.
    PdClockStep,
    /// Links between nodes have little bandwidth.
    NarrowLink,
    /// All nodes except a leader's are paused.
    FrozenFollowers,
    /// One core of a node runs nothing.
    HungCore,
    /// The power fails on a leader whose disk alone is slow.
    KillSlowLeader,
}

/// Builds a table row from the weights for [`Focus::Any`], `Leaders`, `Crashes` and `Membership`.
const fn weights(fault: Fault, [any, leaders, crashes, membership]: [u64; 4]) -> FaultWeights {
    let suits_one_node = matches!(fault, Fault::Kill | Fault::Stop | Fault::Pause | Fault::KillPd | Fault::Clock)
        || matches!(fault, Fault::SlowDisk | Fault::FullDisk | Fault::FailingSyncs | Fault::Unreachable)
        || matches!(fault, Fault::SlowRestart | Fault::SlowBlockingPool | Fault::EngineError)
        || matches!(fault, Fault::PdDiskStall | Fault::PdMembers | Fault::PdPartition | Fault::PdClockStep);
    FaultWeights { fault, any, leaders, crashes, membership, needs_several_nodes: !suits_one_node }
}

const WEIGHTS: [FaultWeights; 37] = [
    weights(Fault::Kill, [5, 1, 8, 4]),
    weights(Fault::KillMany, [2, 0, 8, 2]),
    weights(Fault::Stop, [1, 1, 1, 1]),
    weights(Fault::Pause, [1, 3, 0, 1]),
    weights(Fault::KillPd, [1, 0, 3, 0]),
    weights(Fault::Clock, [1, 1, 2, 0]),
    weights(Fault::SlowDisk, [2, 1, 2, 1]),
    weights(Fault::FullDisk, [1, 0, 0, 0]),
    weights(Fault::FailingSyncs, [1, 0, 2, 0]),
    weights(Fault::EngineError, [1, 0, 2, 0]),
    weights(Fault::LogCorruption, [1, 0, 2, 2]),
    weights(Fault::LostFiles, [2, 0, 2, 1]),
    weights(Fault::InterruptedStarts, [1, 0, 2, 0]),
    weights(Fault::Unreachable, [1, 0, 0, 0]),
    weights(Fault::Partition, [3, 6, 0, 4]),
    weights(Fault::Flapping, [1, 1, 0, 1]),
    weights(Fault::SlowLink, [1, 2, 0, 1]),
    weights(Fault::SlowRestart, [1, 4, 2, 0]),
    weights(Fault::SlowBlockingPool, [1, 1, 1, 1]),
    weights(Fault::RestartDuringPartition, [1, 6, 0, 0]),
    weights(Fault::LoseUnsyncedWrites, [1, 0, 6, 0]),
    weights(Fault::KillWithSlowDisks, [1, 2, 0, 0]),
    weights(Fault::LoseVote, [1, 6, 0, 0]),
    weights(Fault::DelayedResponses, [1, 6, 0, 0]),
    weights(Fault::TransferOverSlowLink, [1, 6, 0, 0]),
    weights(Fault::TransferAndBack, [1, 6, 0, 0]),
    weights(Fault::IsolateLeader, [1, 3, 0, 0]),
    weights(Fault::LeaderInboundPartition, [1, 3, 0, 0]),
    weights(Fault::MutedLeader, [2, 3, 0, 1]),
    weights(Fault::PdDiskStall, [2, 0, 2, 1]),
    weights(Fault::PdMembers, [2, 0, 2, 2]),
    weights(Fault::PdPartition, [2, 2, 0, 2]),
    weights(Fault::PdClockStep, [2, 0, 2, 1]),
    weights(Fault::NarrowLink, [2, 3, 0, 2]),
    weights(Fault::FrozenFollowers, [1, 4, 0, 1]),
    weights(Fault::HungCore, [1, 2, 0, 1]),
    weights(Fault::KillSlowLeader, [2, 1, 3, 1]),
];

fn draw(prng: &mut Prng, focus: Focus, nodes: usize) -> Fault {
    let weight = |weights: &FaultWeights| match focus {
        _ if nodes == 1 && weights.needs_several_nodes => 0,
        Focus::Any | Focus::FaultFree => weights.any,
        Focus::Leaders => weights.leaders,
        Focus::Crashes => weights.crashes,
        Focus::Membership => weights.membership,
    };
    let mut ticket = prng.below(WEIGHTS.iter().map(weight).sum());
    let drawn = WEIGHTS.iter().find(|weights| {
        let found = ticket < weight(weights);
        ticket = ticket.saturating_sub(weight(weights));
        found
    });
    drawn.map_or(Fault::Kill, |weights| weights.fault)
}

impl Fault {
    /// Returns all faults.
    pub fn all() -> impl Iterator<Item = Fault> {
        WEIGHTS.iter().map(|weights| weights.fault)
    }

    /// Returns how often the fault is drawn, relative to the others.
    pub(super) fn weight(self) -> u64 {
        WEIGHTS.iter().find(|weights| weights.fault == self).map_or(0, |weights| weights.any)
    }
}

impl FromStr for Fault {
    type Err = String;

    /// Parses a variant's name as `Debug` prints it.
    fn from_str(name: &str) -> Result<Fault, String> {
        let found = Fault::all().find(|fault| format!("{fault:?}") == name);
        found.ok_or_else(|| format!("unknown fault: {name}"))
    }
}

impl Cluster {
    /// Draws a fault and injects it.
    pub(super) fn inject_fault(&mut self) {
        self.assert_all_nodes_run();
        let mut index = self.draw_node();
        if self.plan.focus == Focus::Leaders && !self.prng.one_in(4) {
            index = self.hot_key_leader().map_or(index, |leader| leader.node);
        }
        let drawn = draw(&mut self.prng, self.plan.focus, self.nodes.len());
        self.inject(self.plan.only_fault.unwrap_or(drawn), index);
    }

    /// Injects `fault`, on node `index` if it concerns one node.
    pub(super) fn inject(&mut self, fault: Fault, index: usize) {
        self.faults += 1;
        let node = self.nodes[index].sim;
        match fault {
            Fault::Kill => {
                self.kill(index);
                self.wait_ms(0, 2000);
                self.restart_node(index);
            }
            Fault::KillMany => self.kill_many(),
            Fault::Stop => self.stop(index),
            Fault::Pause => {
                let longest_ms = if self.prng.one_in(4) { 20_000 } else { 5000 };
                let pause = Duration::from_millis(self.prng.range(10, longest_ms));
                self.paused_until = self.paused_until.max(self.sim.now() + pause);
                if self.prng.one_in(2) { self.sim.pause(node, pause) } else { self.sim.suspend(node, pause) }
            }
            Fault::KillPd => self.kill_pd(),
            Fault::Clock => self.skew_clock(node),
            Fault::SlowDisk => {
                let slow = if self.prng.one_in(4) { self.prng.range(2000, 8000) } else { self.prng.range(0, 200) };
                self.sim.disk(node).slow(Duration::from_millis(slow));
                self.wait_ms(100, 6000);
                self.sim.disk(node).slow(Duration::ZERO);
            }
            Fault::FullDisk => {
                self.nodes[index].set_full(&self.sim, true);
                self.wait_ms(100, 5000);
                self.nodes[index].set_full(&self.sim, false);
            }
            Fault::FailingSyncs => self.fail_syncs(index),
            Fault::EngineError => {
                self.nodes[index].engines.fail(self.prng.range(1, 50));
                self.wait_ms(100, 3000);
                self.kill(index);
                self.restart_node(index);
            }
            Fault::LogCorruption => self.corrupt_log(index),
            Fault::LostFiles => self.lose_files(index),
            Fault::InterruptedStarts => self.interrupt_starts(index),
            Fault::Unreachable => {
                self.sim.partition(self.client, node);
                self.wait_ms(100, 5000);
                self.sim.heal(self.client, node);
            }
            Fault::Partition => {
                self.partition(index);
                self.wait_ms(100, if self.plan.focus == Focus::Leaders { 2500 } else { 8000 });
                self.sim.heal_all();
            }
            Fault::Flapping => {
                let other = self.other_node(index);
                for _ in 0..self.prng.range(3, 20) {
                    self.sim.partition(node, other);
                    self.wait_ms(1, 700);
                    self.sim.heal(node, other);
                    self.wait_ms(1, 700);
                }
            }
            Fault::SlowLink => self.slow_link(index),
            Fault::SlowRestart => self.restart_slowly(index),
            Fault::SlowBlockingPool => {
                let slow = Duration::from_millis(self.prng.range(1, 2000));
                self.sim.slow_pool(node, slow);
                self.wait_ms(100, 4000);
                self.sim.slow_pool(node, Duration::ZERO);
            }
            Fault::RestartDuringPartition => self.restart_during_partition(),
            Fault::MutedLeader => self.mute_leader(),
            Fault::IsolateLeader => self.isolate_leader(),
            Fault::LoseUnsyncedWrites => self.lose_unsynced_writes(index),
            Fault::KillWithSlowDisks => self.kill_with_slow_disks(index),
            Fault::LoseVote => self.lose_vote(),
            Fault::DelayedResponses => self.delay_responses(),
            Fault::TransferOverSlowLink => self.transfer_over_slow_link(),
            Fault::TransferAndBack => self.transfer_and_back(),
            Fault::LeaderInboundPartition => self.block_leader_inbound(),
            Fault::PdDiskStall => self.stall_pd_disk(),
            Fault::PdMembers => self.change_pd_members(),
            Fault::PdPartition => self.partition_pd_links(index),
            Fault::PdClockStep => self.step_pd_clock(),
            Fault::NarrowLink => self.narrow_links(index),
            Fault::FrozenFollowers => self.freeze_followers(),
            Fault::HungCore => self.hang_core(node),
            Fault::KillSlowLeader => self.kill_slow_leader(),
        }
    }

    pub(super) fn draw_node(&mut self) -> usize {
        self.prng.below(self.nodes.len() as u64) as usize
    }

    pub(super) fn other_node(&mut self, index: usize) -> SimNode {
        let step = 1 + self.prng.below(self.nodes.len() as u64 - 1) as usize;
        self.nodes[(index + step) % self.nodes.len()].sim
    }

    /// Runs the cluster for a random time between `low` and `high` milliseconds.
    pub(super) fn wait_ms(&mut self, low: u64, high: u64) {
        let duration = Duration::from_millis(self.prng.range(low, high));
        self.run_for(duration);
    }

    /// Cuts a node's power. One time in three it kills only the process, so unsynced writes stay readable.
    pub(super) fn kill(&mut self, index: usize) {
        let node = &self.nodes[index];
        if self.prng.one_in(3) {
            self.sim.kill_process(node.sim)
        } else {
            self.sim.kill(node.sim)
        }
        node.engines.kill();
    }

    fn kill_many(&mut self) {
        let majority = self.nodes.len() / 2 + 1;
        let count = if self.prng.one_in(2) { majority } else { self.nodes.len() };
        let first = self.draw_node();
        let victims: Vec<usize> = (0..count).map(|step| (first + step) % self.nodes.len()).collect();
        for index in &victims {
            self.sim.kill(self.nodes[*index].sim);
            self.nodes[*index].engines.kill();
        }
        for index in victims {
            self.wait_ms(0, 500);
            self.restart_node(index);
        }
    }

    fn stop(&mut self, index: usize) {
        let node = self.nodes[index].sim;
        self.sim.stop(node);
        let sim = &self.sim;
        let stopped = sim.run_until(Duration::from_secs(60), || !sim.running(node));
        assert!(stopped, "seed {}: the node did not stop on request", self.seed);
        self.restart_node(index);
    }

    fn kill_pd(&mut self) {
        let index = self.draw_pd_member();
        let pd = self.pd[index].sim;
        match self.prng.below(3) {
            0 => self.sim.kill(pd),
            1 => self.sim.kill_process(pd),
            _ => {
                self.sim.disk(pd).fail_syncs(true);
                self.wait_ms(100, 3000);
                self.sim.disk(pd).fail_syncs(false);
                self.sim.kill(pd);
            }
        }
        if self.prng.one_in(2) {
            let back = self.prng.range(0, 60_000_000_000) as i64;
            self.sim.step_clock(pd, -back);
        }
        self.wait_ms(0, 2000);
        self.start_pd();
    }

    fn skew_clock(&mut self, node: SimNode) {
        let node = if self.prng.one_in(2) { node } else { self.pd[self.pd_leader()].sim };
        if self.prng.one_in(2) {
            let nanos = self.prng.range(0, 20_000_000_000) as i64 - 10_000_000_000;
            self.sim.step_clock(node, nanos);
        } else {
            let ppm = self.prng.range(0, 1000) as i64 - 500;
            self.sim.set_clock_drift(node, ppm);
        }
    }

    /// A failed sync stops the node. Unacknowledged writes may be lost.
    fn fail_syncs(&mut self, index: usize) {
        let node = self.nodes[index].sim;
        self.sim.disk(node).fail_syncs(true);
        self.wait_ms(100, 3000);
        self.sim.disk(node).fail_syncs(false);
        self.kill(index);
        self.restart_node(index);
    }

    fn partition(&mut self, index: usize) {
        let (node, other) = (self.nodes[index].sim, self.other_node(index));
        let kinds = if self.plan.focus == Focus::Leaders { 3..7 } else { 0..7 };
        match self.prng.range(kinds.start, kinds.end) {
            0 => self.sim.partition(node, other),
            1 => self.sim.partition_one_way(node, other),
            2 => self.partition_from_pd(node),
            3 => {
                let others = self.nodes.iter().map(|other| other.sim).filter(|other| *other != node);
                others.for_each(|other| self.sim.partition_one_way(node, other));
            }
            _ => {
                self.isolate(index);
                if self.prng.one_in(2) {
                    self.partition_from_pd(node);
                }
            }
        }
    }

    fn slow_link(&mut self, index: usize) {
        let (node, other) = (self.nodes[index].sim, self.other_node(index));
        let link = self.draw_slow_link(10, 1500);
        let is_both = self.prng.one_in(2);
        self.sim.set_link_one_way(node, other, Some(link));
        if is_both {
            self.sim.set_link_one_way(other, node, Some(link));
        }
        self.wait_ms(200, 6000);
        self.sim.set_link_one_way(node, other, None);
        self.sim.set_link_one_way(other, node, None);
    }

    /// Draws a link whose delay is between `low` and twice `high` milliseconds.
    pub(super) fn draw_slow_link(&mut self, low: u64, high: u64) -> Link {
        let latency = Duration::from_millis(self.prng.range(low, high));
        Link { latency, jitter: if self.prng.one_in(2) { latency } else { Duration::ZERO }, reset_rate: 0.0 }
    }

    pub(super) fn isolate(&self, index: usize) {
        let node = self.nodes[index].sim;
        let others = self.nodes.iter().map(|other| other.sim).filter(|other| *other != node);
        others.for_each(|other| self.sim.partition(node, other));
    }

    /// Blocks all messages from other nodes to node `index`. Its own messages are still delivered.
    pub(super) fn block_inbound(&self, index: usize) {
        let node = self.nodes[index].sim;
        let others = self.nodes.iter().map(|other| other.sim).filter(|other| *other != node);
        others.for_each(|other| self.sim.partition_one_way(other, node));
    }

    fn restart_slowly(&mut self, index: usize) {
        let node = self.nodes[index].sim;
        let slow = Duration::from_millis(self.prng.range(1, 80));
        self.kill(index);
        self.sim.disk(node).slow(slow);
        self.restart_node(index);
        self.wait_ms(500, 4000);
        self.sim.disk(node).slow(Duration::ZERO);
    }
}
