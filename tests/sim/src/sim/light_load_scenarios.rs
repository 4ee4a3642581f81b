//! Scenarios for a region with occasional requests. Limits are in virtual time.

use std::rc::Rc;
use std::time::Duration;

use executor::sim::{Delay, Link, SimConfig};
use shard::InjectedBug;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::hibernation_scenarios::SETTLE;
use super::{Focus, Plan};
use crate::client::{CallResult, Client};

const REQUESTS: u64 = 30;
const WRITE_PAUSE: Duration = Duration::from_millis(437);

impl Cluster {
    /// Returns three nodes whose links, disks and thread pools take a microsecond.
    ///
    /// Each tick within a write adds a round of heartbeats, so an exact count of messages needs writes that short.
    pub fn three_instant_nodes(seed: u64) -> Cluster {
        let link = Link { latency: Duration::from_micros(1), jitter: Duration::ZERO, reset_rate: 0.0 };
        let delay = Delay::micros(1, 1);
        let hardware =
            SimConfig { link, disk: delay, disk_sync: delay, pool: delay, wake: delay, ..SimConfig::default() };
        Cluster::with_hardware(seed, Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() }, hardware)
    }

    /// Returns by how much `work` raises the shard metrics `names`.
    fn rise<const N: usize>(&self, names: [&str; N], work: impl FnOnce()) -> [u64; N] {
        let before = names.map(|name| self.shard_metric(name));
        work();
        std::array::from_fn(|index| self.shard_metric(names[index]) - before[index])
    }

    fn put_occasionally(&self, client: &Rc<Client>) {
        for _ in 0..REQUESTS {
            self.must_put(client, "first", RECOVERY_LIMIT);
            self.run_for(WRITE_PAUSE);
        }
    }

    /// Waits for a moment at which no core ticks: one period after the middle of a window without a tick.
    fn wait_between_ticks(&self) {
        const WINDOW: Duration = Duration::from_millis(4);
        let ticks = || self.nodes.iter().map(|node| node.engines.ticks()).sum::<u64>();
        let is_quiet = |_| {
            let before = ticks();
            self.sim.run_for(WINDOW);
            ticks() == before
        };
        assert!((0..100).any(is_quiet), "seed {}: every window has a tick", self.seed);
        self.sim.run_for(self.nodes[0].config.shard.tick - WINDOW / 2);
    }

    /// A hibernating region gets single writes, and then single reads with distant followers.
    ///
    /// # Panics
    /// If a write takes more than one round of appends and one of heartbeats, or a read takes any message.
    pub fn use_hibernating_region(mut self, cores: usize) {
        self.nodes.iter_mut().for_each(|node| node.config.cores = cores);
        let client = self.start_hibernating();
        let cost = self.rise(["raft_sent_total", "awake_peers"], || {
            for _ in 0..REQUESTS {
                self.wait_between_ticks();
                self.must_put(&client, "first", RECOVERY_LIMIT);
                self.run_for(WRITE_PAUSE);
            }
        });
        assert_eq!(cost, [8 * REQUESTS, 0], "seed {}", self.seed);
        self.set_wide_area_links();
        self.run_for(SETTLE);
        let read = async move {
            for _ in 0..REQUESTS {
                assert_eq!(client.get(&"first".into(), None).await, CallResult::Done(Some("value".into())));
                executor::sleep(Duration::from_millis(713)).await;
            }
        };
        let names = ["raft_sent_total", "wakeups_total", "read_index_total"];
        assert_eq!(self.rise(names, || self.block_on(RECOVERY_LIMIT, read)), [0; 3], "seed {}", self.seed);
    }

    /// A follower applies entry 40 differently, while the region hibernates between writes.
    ///
    /// # Panics
    /// If that is not detected before the first hash checkpoint, at entry 64.
    pub fn diverge_between_writes(mut self) {
        self.nodes.iter_mut().for_each(|node| node.config.shard.testing.halts_on_divergence = false);
        self.nodes[0].config.shard.testing.injected_bug = Some(InjectedBug::FollowerDiverges);
        let client = self.start_hibernating();
        self.ensure_leader_on(b"first", 1);
        self.assert_hibernates();
        for _ in 0..40 {
            self.must_put(&client, "first", RECOVERY_LIMIT);
            self.run_for(WRITE_PAUSE);
        }
        assert_eq!(self.shard_metric("divergence_total"), 1, "seed {}", self.seed);
    }

    /// The leader's node crashes between two occasional writes. Returns the time until another peer leads.
    ///
    /// # Panics
    /// If no leader is elected.
    pub fn kill_leader_between_writes(mut self, cores: usize) -> Duration {
        self.nodes.iter_mut().for_each(|node| node.config.cores = cores);
        let client = self.start_hibernating();
        self.must_put(&client, "first", RECOVERY_LIMIT);
        self.wait_ms(0, 400);
        let (leader, killed) = (self.must_get_leader(), self.sim.now());
        self.kill(leader.node);
        assert!(self.wait_for_new_leader(&leader, RECOVERY_LIMIT), "seed {}", self.seed);
        self.sim.now().since(killed)
    }

    /// The disks of the leader's node and of `slow_followers` others are slow, but not stalled. Returns whether the
    /// leadership has moved.
    pub fn slow_down_leader_disk(mut self, slow_followers: usize) -> bool {
        let client = self.start_hibernating();
        let leader = self.must_get_leader();
        for node in self.other_nodes(leader.node).into_iter().take(slow_followers).chain([self.nodes[leader.node].sim])
        {
            self.sim.disk(node).slow(Duration::from_millis(70));
        }
        self.put_occasionally(&client);
        self.must_get_leader().node != leader.node
    }
}
