//! Scenarios for nodes with many cores, and for the disk that those share. Limits are in virtual time.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use executor::{LogFile, LogSync};
use shard::{RoundConfig, stored_peers};

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::hibernation_scenarios::SETTLE;
use super::invariants::NodeView;
use super::operators;
use super::pd_group::PD_ENDPOINTS;
use super::workload::count;
use crate::client::{CallResult, Client};

/// A region splits above four keys.
const KEYS_PER_CORE: usize = 4;

fn key(number: usize) -> Bytes {
    format!("key-{number:05}").into()
}

/// What happens while a core hangs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    /// Nothing.
    Idle,
    /// Clients wake the followers just before beacons report the hang.
    LateRequests,
    /// Clients write throughout.
    Writes,
    /// The node is told to stop, and the hang ends after half of an election timeout.
    Shutdown,
}

impl Cluster {
    /// Starts nodes of `cores` cores, each of which gets a region. Returns the keys.
    fn start_with_cores(&mut self, cores: usize) -> Vec<Bytes> {
        for config in self.nodes.iter_mut().map(|node| &mut node.config) {
            (config.cores, config.balance.interval, config.log.segment_bytes) = (cores, Duration::ZERO, 1 << 20);
            (config.shard.region_max_bytes, config.shard.region_split_bytes) = (56, 28);
            (config.shard.split_check_diff_bytes, config.shard.load_split.load_share_min) = (10, 1.0);
            config.log.replay_cap_bytes = 64 << 20;
        }
        let (client, keys) = (self.start_scenario(), Vec::from_iter((0..KEYS_PER_CORE * cores).map(key)));
        keys.iter().for_each(|key| self.must_put(&client, key.clone(), RECOVERY_LIMIT));
        self.wait_for_shards(cores);
        self.run_for(SETTLE);
        keys
    }

    /// Waits until the first node has `count` shards, each with a region.
    fn wait_for_shards(&self, count: usize) {
        let is_spread = |view: &NodeView| {
            let has_peer = |engine| stored_peers(engine, view.store).is_ok_and(|peers| !peers.is_empty());
            view.engines.len() == count && view.engines.iter().all(has_peer)
        };
        self.run_until_ok(RECOVERY_LIMIT, |views| {
            is_spread(&views[0]).then_some(()).ok_or(format!("not {count} shards in use"))
        });
    }

    /// Writes each key again and again, and gives up an attempt after `timeout`. Returns the latencies as they arise.
    fn keep_writing(&self, keys: &[Bytes], pause: Duration, timeout: Duration) -> Rc<RefCell<Vec<Duration>>> {
        let (client, latencies) = (Rc::new(Client::new(PD_ENDPOINTS)), Rc::<RefCell<Vec<_>>>::default());
        client.timeout.set(timeout);
        for key in keys {
            let (client, latencies, key) = (client.clone(), latencies.clone(), key.clone());
            self.sim.spawn_on(self.client, async move {
                loop {
                    let started = executor::now();
                    while client.put(&key, &"value".into()).await.result != CallResult::Done(()) {}
                    latencies.borrow_mut().push(executor::now().since(started));
                    executor::sleep(pause).await;
                }
            });
        }
        self.run_for(Duration::from_millis(500));
        latencies.take();
        latencies
    }

    /// Each of `clients` pauses for `pause` between its puts. Returns the log writes of all nodes in one second, and the
    /// sorted latencies of that second's puts.
    pub fn count_log_writes(
        mut self,
        cores: usize,
        rounds: RoundConfig,
        (clients, pause): (usize, Duration),
    ) -> (u64, Vec<Duration>) {
        self.nodes.iter_mut().for_each(|node| node.config.shard.rounds = rounds);
        let keys = Vec::from_iter(self.start_with_cores(cores).into_iter().cycle().take(clients));
        let latencies = self.keep_writing(&keys, pause, RECOVERY_LIMIT);
        // A spacing begins after two busy windows.
        self.run_for(Duration::from_millis(500));
        let (before, _) = (self.shard_metric("log_commits_total"), latencies.take());
        self.run_for(Duration::from_secs(1));
        let mut latencies = latencies.take();
        latencies.sort_unstable();
        (self.shard_metric("log_commits_total") - before, latencies)
    }

    /// 16 shards write to a disk of 3,000 operations per second, beside two readers. Returns the reads per second.
    ///
    /// # Panics
    /// If a log stalls.
    pub fn read_beside_many_logs(mut self, log_writes_per_second: u64) -> u64 {
        const SECONDS: u64 = 4;
        self.nodes[0].config.shard.log_writes_per_second = log_writes_per_second;
        let (keys, reads) = (self.start_with_cores(16), Rc::new(Cell::new(0)));
        self.sim.disk(self.nodes[0].sim).limit_operations(3000);
        for (name, reads) in [("/a", reads.clone()), ("/b", reads.clone())] {
            self.sim.spawn_on(self.nodes[0].sim, async move {
                let file = LogFile::create(name, 4096, LogSync::Fdatasync).await.expect("a new file");
                while file.read_at(0, 4096).await.is_ok() {
                    count(&reads);
                }
            });
        }
        let latencies = self.keep_writing(&keys, Duration::ZERO, RECOVERY_LIMIT);
        reads.set(0);
        self.run_for(Duration::from_secs(SECONDS));
        let (reads, puts) = (reads.get() / SECONDS, latencies.take().len() as u64 / SECONDS);
        println!("per second: {reads} reads, {puts} puts");
        assert_eq!(self.shard_metric("log_stalls_total"), 0, "seed {}", self.seed);
        reads
    }

    /// Each log write of the leader takes 140 ms, until the power fails. Returns the median latency of puts.
    ///
    /// # Panics
    /// If the replicas do not converge after the restart.
    pub fn write_through_slow_leader(mut self) -> Duration {
        let client = self.start_hibernating();
        let leader = self.must_get_leader();
        let node = self.nodes[leader.node].sim;
        self.sim.disk(node).slow(Duration::from_millis(70));
        let put = |number| {
            let started = self.sim.now();
            self.must_put(&client, key(number), RECOVERY_LIMIT);
            self.sim.now().since(started)
        };
        let mut latencies = Vec::from_iter((0..9).map(put));
        self.nodes[leader.node].engines.current().iter().for_each(|engine| engine.flush().expect("flushes"));
        self.sim.disk(node).slow(Duration::ZERO);
        for later in ["second", "third"] {
            self.sim.kill(node);
            self.restart_node(leader.node);
            self.must_put(&client, later, RECOVERY_LIMIT);
            self.run_until_ok(SETTLE, super::invariants::compare);
        }
        latencies.sort_unstable();
        latencies[latencies.len() / 2]
    }

    /// Returns the time for 160 KiB of puts while a follower's compactions are far behind, and after they have caught up.
    pub fn write_beside_indebted_follower(mut self) -> [Duration; 2] {
        let client = self.start_hibernating();
        let follower = (self.must_get_leader().node + 1) % self.nodes.len();
        [60, 0].map(|files| {
            self.nodes[follower].engines.set_l0_depth(files);
            self.run_for(Duration::from_secs(5));
            self.must_put(&client, key(0), RECOVERY_LIMIT);
            self.run_for(Duration::from_millis(300));
            let started = self.sim.now();
            (0..40).for_each(|_| self.must_put(&client, Bytes::from(vec![b'k'; 4096]), RECOVERY_LIMIT));
            self.sim.now().since(started)
        })
    }

    /// Starts nodes of two cores, kills one if `is_one_down`, and splits a region with data into 200. Returns the keys.
    fn split_into_many(&mut self, is_one_down: bool) -> Vec<Bytes> {
        const REGIONS: usize = 200;
        for config in self.nodes.iter_mut().map(|node| &mut node.config) {
            (config.cores, config.shard.region_max_bytes, config.shard.region_split_bytes) = (2, 2 << 20, 1 << 20);
        }
        let (client, keys) = (self.start_scenario(), Vec::from_iter((0..REGIONS).map(key)));
        let limits = r#"{"leader-schedule-limit":0,"merge-schedule-limit":0}"#;
        assert!(self.block_on(RECOVERY_LIMIT, operators::configure(limits)).expect("PD responds"));
        keys.iter().for_each(|key| self.must_put(&client, key.clone(), RECOVERY_LIMIT));
        let bounds = Vec::from_iter(keys[1..].iter().map(|key| key.to_vec()));
        let operator = operators::split_at_all(self.region_of(&keys[0]).id, &bounds);
        if is_one_down {
            self.kill((self.must_get_leader().node + 1) % self.nodes.len());
            self.run_for(SETTLE);
        }
        let has_split = self.submit_until(RECOVERY_LIMIT, &operator, |pause| {
            self.run_for(pause);
            self.shard_metric("splits_total") > 0
        });
        assert!(has_split, "seed {}: no split", self.seed);
        keys
    }

    /// A region splits into many while a node is down, so that none may migrate. Returns the refused permits per second.
    pub fn refuse_many_migrations(mut self) -> u64 {
        self.split_into_many(true);
        self.run_for(2 * SETTLE);
        let before = self.shard_metric("leave_refused_total");
        self.run_for(2 * SETTLE);
        (self.shard_metric("leave_refused_total") - before) / (2 * SETTLE).as_secs()
    }

    /// A region splits into many. Returns the number of migrations and of flushes, and the time until the last migration.
    ///
    /// # Panics
    /// If the cores do not come to rest with equal shares, or a key is lost.
    pub fn spread_many_splits(mut self) -> (u64, u64, Duration) {
        let keys = self.split_into_many(false);
        let (started, mut moves, mut moved_at) = (self.sim.now(), 0, self.sim.now());
        while self.sim.now().since(moved_at) < SETTLE {
            assert!(moved_at.since(started) < 10 * SETTLE, "seed {}: the migrations do not end", self.seed);
            self.run_for(Duration::from_millis(500));
            let total = self.shard_metric("moves_in_total");
            if std::mem::replace(&mut moves, total) != total {
                moved_at = self.sim.now();
            }
        }
        for view in self.views() {
            let count = |engine| stored_peers(engine, view.store).expect("an open engine").len();
            assert!(count(&view.engines[0]).abs_diff(count(&view.engines[1])) < 2, "seed {}", self.seed);
        }
        let scanned = self.block_on(RECOVERY_LIMIT, async { Client::new(PD_ENDPOINTS).scan_all(&key(0)).await });
        assert_eq!(scanned, CallResult::Done(keys.iter().map(|key| (key.clone(), "value".into())).collect()));
        (moves, self.shard_metric("flushes_total"), moved_at.since(started))
    }

    /// A node goes from 16 cores to 4 and then to 6, and crashes on the way.
    ///
    /// # Panics
    /// If it keeps a surplus shard or loses a key.
    pub fn change_number_of_cores(mut self) {
        let keys = self.start_with_cores(16);
        for cores in [4, 6] {
            self.nodes[0].config.cores = cores;
            for _ in 0..5 {
                self.kill(0);
                self.restart_node(0);
                self.wait_ms(50, 700);
            }
            self.wait_for_shards(cores);
            self.run_for(SETTLE);
            let surplus = server::shard_dir(&self.nodes[0].config.data_dir, base::ShardId(cores as u32));
            let files = self.sim.disk(self.nodes[0].sim).files();
            assert!(!files.iter().any(|(path, _)| path.starts_with(&surplus)), "seed {}: {files:?}", self.seed);
            let scanned = self.block_on(RECOVERY_LIMIT, async { Client::new(PD_ENDPOINTS).scan_all(&key(0)).await });
            assert_eq!(scanned, CallResult::Done(keys.iter().map(|key| (key.clone(), "value".into())).collect()));
        }
    }

    /// One of a node's four cores hangs. Returns the time until other nodes lead its regions.
    ///
    /// # Panics
    /// If they do not.
    pub fn hang_one_core(mut self, core: usize, activity: Activity) -> Duration {
        let keys = self.start_with_cores(4);
        let peers = stored_peers(&self.views()[0].engines[core], self.views()[0].store).expect("an open engine");
        let starts = Vec::from_iter(peers.into_iter().map(|peer| peer.region.start_key));
        starts.iter().for_each(|start| self.ensure_leader_on(start, 0));
        self.run_for(SETTLE);
        if matches!(activity, Activity::Writes | Activity::Shutdown) {
            self.keep_writing(&keys, Duration::from_millis(50), Duration::from_millis(200));
        }
        let (leaders, hung) = (Vec::from_iter(starts.iter().filter_map(|start| self.leader_of(start))), self.sim.now());
        assert!(leaders.iter().any(|leader| leader.node == 0), "seed {}", self.seed);
        let hang = if activity == Activity::Shutdown { self.election_timeout() / 2 } else { RECOVERY_LIMIT };
        self.sim.hang_core(self.nodes[0].sim, core, hang);
        if activity == Activity::Shutdown {
            self.sim.stop(self.nodes[0].sim);
            self.sim.run_until(RECOVERY_LIMIT, || !self.sim.running(self.nodes[0].sim));
        }
        if activity == Activity::LateRequests {
            self.run_for(self.election_timeout() * 4 / 5);
            let followers =
                starts.iter().flat_map(|start| [1, 2].map(|node| (start.clone(), self.find_peer(start, node))));
            let reads = Vec::from_iter(followers.map(|(start, peer)| async move {
                let key = Bytes::from([&start[..], b"\0"].concat());
                Client::new(PD_ENDPOINTS).read_once(&key, peer, false).await
            }));
            self.sim.block_on(self.client, futures_util::future::join_all(reads), self.election_timeout() / 5);
        }
        for leader in leaders.iter().filter(|leader| leader.node == 0) {
            assert!(self.wait_for_new_leader(leader, SETTLE), "seed {}", self.seed);
        }
        self.sim.now().since(hung)
    }
}
