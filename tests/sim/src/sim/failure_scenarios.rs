//! Scenarios with a single failure each. They check its effect on clients, and that the cluster recovers.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use executor::sim::SimDisk;
use server::DiskConfig;
use shard::InjectedBug;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::invariants;
use super::pd_group::PD_ENDPOINTS;
use crate::client::{CallResult, Client};

/// Time for a node to check its disk, report the usage to other stores, and transfer its leaders away.
const DETECTION_DELAY: Duration = Duration::from_secs(3);
/// Free bytes that put a disk into the AlmostFull and AlreadyFull states, given the default reserve of 5 GiB on a 100
/// GiB disk.
const ALMOST_FULL: u64 = 4 << 30;
const ALREADY_FULL: u64 = 1 << 30;

impl Cluster {
    /// Starts the cluster and waits until its first region has all its replicas.
    pub(super) fn start_scenario(&mut self) -> Rc<Client> {
        self.make_links_reliable();
        self.start_pd();
        (0..self.nodes.len()).for_each(|index| self.start_node(index));
        let client = Rc::new(Client::new(PD_ENDPOINTS));
        self.must_put(&client, "first", RECOVERY_LIMIT);
        let is_complete = || {
            let region = self.views().iter().find_map(|view| view.region_of(b"first"));
            region.is_some_and(|region| self.is_replicated(&region)) && invariants::compare(&self.views()).is_ok()
        };
        let is_ready = self.sim.run_until(RECOVERY_LIMIT, is_complete);
        assert!(is_ready, "seed {}: some regions lack replicas", self.seed);
        client
    }

    pub(super) fn block_on<T: 'static>(&self, limit: Duration, future: impl Future<Output = T> + 'static) -> T {
        let response = self.sim.block_on(self.client, future, limit);
        response.unwrap_or_else(|| panic!("seed {}: no response within {limit:?}", self.seed))
    }

    pub(super) fn must_put(&self, client: &Rc<Client>, key: impl Into<Bytes>, limit: Duration) {
        let (client, key) = (client.clone(), key.into());
        self.block_on(
            limit,
            async move { while client.put(&key, &"value".into()).await.result != CallResult::Done(()) {} },
        );
    }

    /// Asserts that every attempt of a put is rejected because disks are full.
    fn must_not_put(&self, client: &Rc<Client>, key: &'static str) {
        let client = client.clone();
        let result =
            self.block_on(RECOVERY_LIMIT, async move { client.put(&key.into(), &"value".into()).await.result });
        let is_rejected = matches!(&result, CallResult::Rejected(reason) if reason.contains("are full"));
        assert!(is_rejected, "seed {}: {key}: {result:?}", self.seed);
    }

    fn must_read(&self, client: &Rc<Client>, key: &'static str, value: Option<&'static str>) {
        let client = client.clone();
        let result = self.block_on(RECOVERY_LIMIT, async move { client.get(&key.into(), None).await });
        assert_eq!(result, CallResult::Done(value.map(Bytes::from)), "seed {}: {key}", self.seed);
    }

    fn must_delete(&self, client: &Rc<Client>, key: &'static str) {
        let client = client.clone();
        let result = self.block_on(RECOVERY_LIMIT, async move { client.delete(&key.into()).await.result });
        assert_eq!(result, CallResult::Done(()), "seed {}: {key}", self.seed);
    }

    /// Returns the position of node `index`'s peer among the peers of `key`'s region.
    fn peer_number(&self, key: &[u8], index: usize) -> usize {
        self.find_peer(key, index).unwrap_or_else(|| panic!("seed {}: node {index} has no peer", self.seed))
    }

    /// Suspends the machine of a leader that holds a lease until another peer is elected. The old leader is isolated
    /// when it resumes, and must not serve reads under its old lease.
    ///
    /// # Panics
    /// If the old leader serves a read.
    pub(super) fn suspend_leader(&mut self) {
        const SUSPENDED: Duration = Duration::from_secs(20);
        let client = self.start_scenario();
        let index = self.leader_node(b"first").unwrap_or_else(|| panic!("seed {}: no leader", self.seed));
        let (peer, node) = (self.peer_number(b"first", index), self.nodes[index].sim);
        self.must_read(&client, "first", Some("value"));
        let others = self.nodes.iter().map(|other| other.sim).filter(|other| *other != node);
        others.for_each(|other| self.sim.partition(node, other));
        self.sim.suspend(node, SUSPENDED);
        let resumes_at = self.sim.now() + SUSPENDED;
        let writer = client.clone();
        self.block_on(SUSPENDED, async move {
            while writer.put(&"first".into(), &"newer".into()).await.result != CallResult::Done(()) {}
        });
        assert!(self.sim.now() < resumes_at, "seed {}: the write outlasted the suspension", self.seed);
        self.sim.run_for(resumes_at.since(self.sim.now()));
        let result =
            self.block_on(RECOVERY_LIMIT, async move { client.read_once(&"first".into(), Some(peer), false).await });
        assert!(!matches!(result, CallResult::Done(_)), "seed {}: a deposed leader served {result:?}", self.seed);
    }

    /// A leader receives no messages, but its heartbeats prevent an election. It must step down so that writes resume.
    ///
    /// # Panics
    /// If the leader is not replaced in time, or a write fails afterwards.
    pub fn cut_leader_inbound(mut self) {
        const LIMIT: Duration = Duration::from_secs(5);
        let client = self.start_scenario();
        let leader = self.must_get_leader();
        self.block_inbound(leader.node);
        assert!(self.wait_for_new_leader(&leader, LIMIT), "seed {}: the leader was not replaced", self.seed);
        self.must_put(&client, "second", LIMIT);
    }

    /// All links between nodes break for longer than connections survive, and PD is unreachable. Once the links heal,
    /// the nodes must reconnect without PD.
    ///
    /// # Panics
    /// If no leader is elected after the links heal.
    pub fn heal_links_without_pd(mut self) {
        const PARTITION_DURATION: Duration = Duration::from_secs(60);
        self.start_scenario();
        let nodes: Vec<_> = self.nodes.iter().map(|node| node.sim).collect();
        nodes.iter().for_each(|node| self.partition_from_pd(*node));
        let links =
            || nodes.iter().enumerate().flat_map(|(index, one)| nodes[..index].iter().map(move |other| (*one, *other)));
        links().for_each(|(one, other)| self.sim.partition(one, other));
        self.sim.run_for(PARTITION_DURATION);
        let before = self.terms();
        links().for_each(|(one, other)| self.sim.heal(one, other));
        let has_leader = self.sim.run_until(RECOVERY_LIMIT, || self.terms() != before);
        assert!(has_leader, "seed {}: the nodes did not reconnect", self.seed);
    }

    /// One of three replicas, the leader or a follower, applies some entries differently. Only that replica must stop
    /// serving.
    ///
    /// # Panics
    /// If the divergent replica keeps serving, or the others stop.
    pub fn diverge_one_replica(mut self, is_leader: bool) {
        const FAULTY: usize = 0;
        for node in &mut self.nodes {
            node.config.shard.testing.halts_on_divergence = false;
        }
        let bug = if is_leader { InjectedBug::LeaderDiverges } else { InjectedBug::FollowerDiverges };
        self.nodes[FAULTY].config.shard.testing.injected_bug = Some(bug);
        let client = self.start_scenario();
        let leader = self.hot_key_leader().unwrap_or_else(|| panic!("seed {}: no leader", self.seed));
        if is_leader != (leader.node == FAULTY) {
            assert!(
                self.transfer_leader(&leader, if is_leader { FAULTY } else { 1 }),
                "seed {}: the leader transfer failed",
                self.seed
            );
        }
        let peer = self.peer_number(b"first", FAULTY);
        // The bug affects every fortieth entry.
        for _ in 0..80 {
            self.must_put(&client, "first", RECOVERY_LIMIT);
        }
        // A new client, whose region cache will have all peers.
        let reader = Client::new(PD_ENDPOINTS);
        let last = self.block_on(RECOVERY_LIMIT, async move {
            let mut last = None;
            for _ in 0..200 {
                let result = reader.read_once(&"first".into(), Some(peer), false).await;
                if let CallResult::Rejected(reason) | CallResult::Unknown(reason) = &result
                    && reason.contains("differs from the others")
                {
                    return None;
                }
                last = Some(result);
                executor::sleep(Duration::from_millis(100)).await;
            }
            last
        });
        assert_eq!(last, None, "seed {}: the divergent replica still serves", self.seed);
        self.must_put(&client, "last", RECOVERY_LIMIT);
        assert_ne!(self.leader_node(b"first"), Some(FAULTY), "seed {}: faulty leader", self.seed);
    }

    fn disks(&self) -> Vec<SimDisk> {
        self.nodes.iter().map(|node| self.sim.disk(node.sim)).collect()
    }

    /// The disk of the only node fills up. The node must reject puts but serve reads and deletes, even with zero bytes
    /// free and after a restart. It must accept puts again once there is space.
    ///
    /// # Panics
    /// If a request has another result.
    pub fn fill_single_disk(mut self) {
        let config = &mut self.nodes[0].config;
        config.disk = DiskConfig::default();
        // In the last of the three rounds, a flush is always due and never has space.
        config.shard.flush_age = Duration::from_secs(1);
        let client = self.start_scenario();
        let disk = self.disks().remove(0);
        for (free_bytes, key) in [(ALMOST_FULL, "second"), (ALREADY_FULL, "third"), (0, "fourth")] {
            self.must_put(&client, key, RECOVERY_LIMIT);
            disk.limit_free_space(free_bytes);
            self.nodes[0].engines.set_full(free_bytes == 0);
            self.sim.run_for(DETECTION_DELAY);
            self.must_not_put(&client, "refused");
            self.must_read(&client, key, Some("value"));
            self.must_read(&client, "refused", None);
            self.must_delete(&client, key);
            self.must_read(&client, key, None);
            if free_bytes == 0 {
                // A node needs a little space for its writes at startup.
                disk.limit_free_space(1 << 20);
                self.sim.kill(self.nodes[0].sim);
                self.restart_node(0);
                self.must_read(&client, "first", Some("value"));
                self.must_not_put(&client, "refused");
            }
            self.nodes[0].set_full(&self.sim, false);
            self.sim.run_for(DETECTION_DELAY);
        }
        self.must_put(&client, "fifth", RECOVERY_LIMIT);
        self.must_read(&client, "fifth", Some("value"));
    }

    /// One of three disks is nearly exhausted while the others take more writes. All data is then deleted.
    ///
    /// # Panics
    /// If the full node stores the writes, or keeps the deleted data.
    pub fn empty_full_follower(mut self, free_bytes: u64) {
        for node in &mut self.nodes {
            node.config.disk = DiskConfig::default();
            node.config.shard.maintenance.check_interval = Duration::from_secs(1);
        }
        let client = self.start_scenario();
        let keys = || {
            let ((start, end), engines) = (engine::data_range(b"", b""), self.nodes[0].engines.current());
            shard::stored_data(&engines[0], &start, &end).expect("the engine is open").len()
        };
        self.disks()[0].limit_free_space(free_bytes);
        self.run_for(DETECTION_DELAY);
        self.must_put(&client, "second", RECOVERY_LIMIT);
        self.run_for(RECOVERY_LIMIT / 2);
        assert_eq!(keys(), 1, "seed {}: the follower has spent its last space", self.seed);
        ["first", "second"].into_iter().for_each(|key| self.must_delete(&client, key));
        self.run_until_ok(RECOVERY_LIMIT, invariants::compare);
        assert_eq!(keys(), 0, "seed {}", self.seed);
    }

    /// A follower on a low disk skips many writes and a split. Another node then dies.
    ///
    /// # Panics
    /// If the follower does not catch up for the quorum's sake: by snapshots, or from the log if the leader `keeps_log`.
    pub fn need_full_follower(mut self, keeps_log: bool) {
        for node in &mut self.nodes {
            node.config.disk = DiskConfig::default();
            let shard = &mut node.config.shard;
            (shard.region_max_keys, shard.region_max_bytes) = (u64::MAX, u64::MAX);
            (shard.raft.message_bytes_max, shard.raft.cache_bytes) = (1000, 0);
            shard.flush_age = Duration::from_millis(500);
            shard.log_retention_bytes = if keeps_log { 64 << 20 } else { 0 };
        }
        let client = self.start_scenario();
        self.ensure_leader_on(b"first", 2);
        self.disks()[0].limit_free_space(ALREADY_FULL);
        self.run_for(DETECTION_DELAY);
        // The log is truncated by whole files.
        for _ in 0..if keeps_log { 40 } else { 600 } {
            let (client, value) = (client.clone(), Bytes::from(vec![7; 10_000]));
            self.block_on(RECOVERY_LIMIT, async move { client.put(&"large".into(), &value).await });
        }
        let split = super::operators::split(self.region_of(b"first").id, b"g");
        let is_split = |pause| self.sim.run_until(pause, || self.views()[2].regions().len() == 2);
        assert!(self.submit_until(RECOVERY_LIMIT, &split, is_split), "seed {}: no split", self.seed);
        // After a restart the leader probes, and sends only the oldest of the missing entries.
        self.kill(0);
        self.run_for(DETECTION_DELAY);
        self.restart_node(0);
        self.run_for(DETECTION_DELAY);
        assert_eq!(self.views()[0].regions().len(), 1, "seed {}: the follower does not lag", self.seed);
        self.kill(1);
        self.run_for(2 * DETECTION_DELAY);
        ["first", "large"].into_iter().for_each(|key| self.must_delete(&client, key));
    }

    /// The disks of three nodes fill up one by one. With one full disk, the leader moves away and writes continue. With
    /// two, puts are rejected and deletes continue.
    ///
    /// # Panics
    /// If a request has another result, or the replicas do not converge.
    pub fn fill_replica_disks(mut self) {
        self.nodes.iter_mut().for_each(|node| node.config.disk = DiskConfig::default());
        let client = self.start_scenario();
        let disks = self.disks();
        let index = self.leader_node(b"first").unwrap_or_else(|| panic!("seed {}: no leader", self.seed));
        disks[index].limit_free_space(ALREADY_FULL);
        self.sim.run_for(DETECTION_DELAY);
        self.must_put(&client, "second", DETECTION_DELAY);
        let next = self.leader_node(b"first");
        assert!(next.is_some_and(|next| next != index), "seed {}: the leader stays on a full disk", self.seed);
        let other = (0..3).find(|other| *other != index && Some(*other) != next).unwrap_or(index);
        disks[other].limit_free_space(ALREADY_FULL);
        self.sim.run_for(DETECTION_DELAY);
        self.must_not_put(&client, "third");
        self.must_read(&client, "second", Some("value"));
        self.must_delete(&client, "second");
        // With no space at all on one node, the other two are still a quorum for deletes.
        disks[other].limit_free_space(0);
        self.sim.run_for(DETECTION_DELAY);
        self.must_delete(&client, "first");
        self.must_not_put(&client, "third");
        disks.iter().for_each(|disk| disk.set_full(false));
        self.sim.run_for(DETECTION_DELAY);
        self.must_put(&client, "third", DETECTION_DELAY);
        let equal = self.sim.run_until(RECOVERY_LIMIT, || invariants::compare(&self.views()).is_ok());
        assert!(equal, "seed {}: replicas differ after the disks have space again", self.seed);
    }
}
