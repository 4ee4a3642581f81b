//! Scenarios in which a disk is slow or throttled, or a link is cut, for a long time. Limits are in virtual time.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use engine::Engine;
use futures_util::future::join_all;
use mvcc::Cf;
use proto::metapb::PeerRole;
use server::EngineSource as _;

use super::backup_client::{self, Mode, Selection, StorageFaults};
use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::hibernation_scenarios::SETTLE;
use super::invariants::{self, NodeView};
use super::mixed::rebuilds::rebuild_some;
use super::operators;
use super::pd_group::PD_ENDPOINTS;
use crate::client::{CallResult, Client};

/// The Raft messages per second that an idle region may cause.
const IDLE_MESSAGES_MAX: u64 = 2;
const CUTS_MAX: u32 = 3;
/// A leader transfer or a conf change may interrupt a repair.
const WASTED_SNAPSHOTS_MAX: u64 = 2;

impl Cluster {
    fn region_starts(&self) -> BTreeSet<Bytes> {
        self.views().iter().flat_map(NodeView::regions).map(|region| region.start_key).collect()
    }

    /// Waits for a period with few messages and no snapshot. It is longer than the pause between two campaigns.
    pub(super) fn wait_until_quiet(&self, limit: Duration) {
        self.wait_until_quiet_or(limit, || false);
    }

    /// Like [`wait_until_quiet`](Self::wait_until_quiet), but returns false once the cluster turns out to `have_work`.
    fn wait_until_quiet_or(&self, limit: Duration, have_work: impl Fn() -> bool) -> bool {
        // A node that is starting has no metrics.
        self.run_until_ok(limit, |_| Ok(()));
        let config = &self.nodes[0].config.shard;
        let (period, deadline) = (12 * config.raft.election_ticks * config.tick, self.sim.now() + limit);
        let counts = || ["raft_sent_total", "snapshots_sent_total"].map(|name| self.shard_metric(name));
        loop {
            let before = counts();
            self.run_for(period);
            let (after, regions) = (counts(), self.region_starts().len() as u64);
            let [messages, snapshots] = [0, 1].map(|at| after[at].saturating_sub(before[at]));
            if messages <= IDLE_MESSAGES_MAX * regions * period.as_secs() && snapshots == 0 {
                return true;
            } else if have_work() {
                return false;
            }
            assert!(
                self.sim.now() < deadline,
                "{regions} idle regions send {messages} messages and {snapshots} snapshots in {period:?}"
            );
        }
    }

    /// A region that is split meanwhile is not idle: its leader keeps trying to create the replica that has missed the
    /// split. The link then heals, and is cut again.
    pub(super) fn cut_link_while_idle(&self, first: usize, second: usize, limit: Duration) {
        for _ in 0..CUTS_MAX {
            let starts = self.region_starts();
            self.sim.partition(self.nodes[first].sim, self.nodes[second].sim);
            self.run_for(SETTLE);
            let is_quiet = self.wait_until_quiet_or(limit, || !self.region_starts().is_subset(&starts));
            self.sim.heal_all();
            if is_quiet {
                return;
            }
            self.wait_until_quiet(limit);
        }
        panic!("idle regions were split during each of {CUTS_MAX} cuts");
    }

    /// Makes all of a node's background work wait for `backlog`, as if other jobs had queued for its disk budget.
    fn add_disk_backlog(&self, node: usize, backlog: Duration) {
        let budget = self.nodes[node].engines.disk_budget();
        let rate = budget.limit().unwrap_or(1 << 20);
        budget.set_limit(rate);
        let take = async move { budget.take(executor::now(), rate * backlog.as_secs()) };
        self.sim.block_on(self.nodes[node].sim, take, RECOVERY_LIMIT).expect("the node runs");
    }

    /// Deletes an absent key in each region once a second. Few snapshots may become outdated by that.
    fn write_beside_snapshots(&self, duration: Duration) {
        let keys =
            Vec::from_iter(self.region_starts().iter().map(|start| Bytes::from([start, &b"\0absent"[..]].concat())));
        let before = self.shard_metric("snapshots_outdated_total");
        self.block_on(duration + RECOVERY_LIMIT, async move {
            let (client, until) = (Client::new(PD_ENDPOINTS), executor::now() + duration);
            while executor::now() < until {
                join_all(keys.iter().map(|key| client.delete(key))).await;
                executor::sleep(Duration::from_secs(1)).await;
            }
        });
        let wasted = self.shard_metric("snapshots_outdated_total").saturating_sub(before);
        assert!(wasted <= WASTED_SNAPSHOTS_MAX, "seed {}: {wasted} snapshots were sent in vain", self.seed);
    }

    /// Corrupts raw data on a node whose snapshots take `backlog`, and keeps writing for that long.
    pub(super) fn corrupt_behind_backlog(&mut self, node: usize, backlog: Duration) {
        self.add_disk_backlog(node, backlog);
        for engine in self.nodes[node].engines.current() {
            if matches!(&engine, Engine::Sim(engine) if engine.corrupt(Cf::Default, &mut self.prng)) {
                // The scrub would wait for the budget.
                engine.sst_files().iter().flatten().for_each(|file| engine.corruption().report(file.number));
            }
        }
        self.write_beside_snapshots(backlog);
    }

    /// Repairs or rebuilds a replica under writes, with a snapshot that takes 45 s. Returns the number of installed ones.
    ///
    /// # Panics
    /// If snapshots are wasted, or the replicas differ afterwards.
    pub fn replace_replica_slowly(mut self, is_rebuild: bool) -> u64 {
        const BACKLOG: Duration = Duration::from_secs(45);
        self.nodes.iter_mut().for_each(|node| node.config.shard.flush_age = SETTLE);
        self.start_hibernating();
        let before = self.shard_metric("ingests_total");
        if is_rebuild {
            (0..self.nodes.len()).for_each(|node| self.add_disk_backlog(node, BACKLOG));
            let mut prng = self.prng.fork();
            self.block_on(RECOVERY_LIMIT, async move { rebuild_some(&mut prng).await }).expect("PD responds");
            self.write_beside_snapshots(BACKLOG);
        } else {
            self.corrupt_behind_backlog(self.seed as usize % self.nodes.len(), BACKLOG);
        }
        self.run_for(SETTLE);
        self.run_until_ok(SETTLE, invariants::compare);
        self.shard_metric("ingests_total") - before
    }

    /// A follower loses its link to the hibernating leader twice. The second time the leader crashes much later.
    ///
    /// # Panics
    /// If the region does not become quiet, or the election is late.
    pub fn cut_link_of_hibernating_leader(mut self) {
        self.start_hibernating();
        let leader = self.must_get_leader();
        let apart = (leader.node + 1) % self.nodes.len();
        self.cut_link_while_idle(leader.node, apart, RECOVERY_LIMIT);
        self.assert_hibernates();
        self.sim.partition(self.nodes[leader.node].sim, self.nodes[apart].sim);
        self.run_for(6 * SETTLE);
        let sent = self.shard_metric("raft_sent_total");
        self.run_for(4 * SETTLE);
        let sent = self.shard_metric("raft_sent_total") - sent;
        assert!(sent <= 10, "seed {}: the candidate does not back off, and sends {sent} messages", self.seed);
        self.kill(leader.node);
        assert!(self.wait_for_new_leader(&leader, super::liveness_scenarios::OUTAGE_MAX), "seed {}", self.seed);
    }

    /// PD requests the merge of a hibernating region whose leader is cut from a follower. Returns the wake-ups.
    pub fn merge_across_cut_link(mut self) -> u64 {
        self.nodes.iter_mut().for_each(|node| node.config.shard.merges = true);
        self.start_hibernating();
        self.split_at(b"m", RECOVERY_LIMIT);
        self.run_for(4 * SETTLE);
        let leader = self.leader_node(b"").unwrap_or_default();
        self.sim.partition(self.nodes[leader].sim, self.nodes[(leader + 1) % self.nodes.len()].sim);
        self.run_for(4 * SETTLE);
        let before = self.shard_metric("wakeups_total");
        let merge = operators::merge(self.region_of(b"").id, self.region_of(b"z").id);
        self.submit_until(SETTLE, &merge, |pause| self.sim.run_until(pause, || false));
        self.shard_metric("wakeups_total") - before
    }

    /// The link between the leaders of two regions fails just as their merge is prepared. The source must serve again
    /// while the link is still down.
    pub fn cut_link_during_merge(mut self) {
        self.nodes.iter_mut().for_each(|node| node.config.shard.merges = true);
        let client = self.start_scenario();
        self.split_at(b"m", RECOVERY_LIMIT);
        self.ensure_leader_on(b"", 0);
        self.ensure_leader_on(b"z", 1);
        self.run_for(Duration::from_millis(200));
        let (source, target) = (self.region_of(b"").id, self.region_of(b"z").id);
        self.sim.partition(self.nodes[0].sim, self.nodes[1].sim);
        let is_merged = || self.views()[2].regions().into_iter().all(|region| region.id != source);
        self.submit_until(6 * SETTLE, &operators::merge(source, target), |pause| self.sim.run_until(pause, is_merged));
        self.must_put(&client, "first", SETTLE);
        assert!(is_merged(), "seed {}: the merge was not prepared", self.seed);
    }

    fn start_hibernating_with_learner(&mut self) {
        self.replicas = 3;
        self.start_hibernating();
        self.add_learner_rule();
        self.run_until_ok(RECOVERY_LIMIT, |views| match views.iter().all(|view| view.region_of(b"").is_some()) {
            true => Ok(()),
            false => Err("a node has no peer".into()),
        });
        self.run_for(SETTLE);
    }

    /// A learner that is cut from its leader gets a replica read every 2 s. Returns the messages during `reads` of them.
    ///
    /// # Panics
    /// If one succeeds, or the learner serves none once the link is back.
    pub fn read_from_cut_learner(mut self, reads: u32) -> u64 {
        self.start_hibernating_with_learner();
        let peers = self.region_of(b"").peers;
        let index = peers.iter().position(|peer| peer.role() == PeerRole::Learner).expect("a learner");
        let learner = (0..self.nodes.len()).find(|node| self.serving_store_of(*node) == peers[index].store_id);
        let (learner, leader) = (learner.expect("its node"), self.leader_node(&Bytes::new()).expect("a leader"));
        let is_served = || {
            let read = async move {
                let (client, next) = (Client::new(PD_ENDPOINTS), executor::now() + Duration::from_secs(2));
                let result = client.read_once(&Bytes::from("key"), Some(index), true).await;
                executor::sleep_until(next).await;
                matches!(result, CallResult::Done(_))
            };
            self.block_on(RECOVERY_LIMIT, read)
        };
        self.assert_hibernates();
        self.sim.partition(self.nodes[leader].sim, self.nodes[learner].sim);
        self.run_for(2 * SETTLE + 60 * self.election_timeout());
        let before = self.shard_metric("raft_sent_total");
        assert!((0..reads).all(|_| !is_served()), "seed {}: a read without the leader", self.seed);
        let sent = self.shard_metric("raft_sent_total") - before;
        self.sim.heal_all();
        self.run_for(SETTLE);
        assert!(is_served(), "seed {}: no read with the leader", self.seed);
        sent
    }

    /// A learner applies PrepareMerge, but is cut from the target's leader and so misses CommitMerge. If it
    /// `misses_election`, it does not know that leader either. Returns the messages of 90 election timeouts.
    ///
    /// # Panics
    /// If the learner does not catch up once the link is back.
    pub fn cut_learner_from_merge(mut self, misses_election: bool) -> u64 {
        for shard in self.nodes.iter_mut().map(|node| &mut node.config.shard) {
            (shard.merges, shard.merge_timeout) = (true, SETTLE);
        }
        self.start_hibernating_with_learner();
        self.split_at(b"m", RECOVERY_LIMIT);
        let (source, target) = (self.region_of(b""), self.region_of(b"z"));
        let nodes_with = |role| {
            let is_on =
                |node| source.peers.iter().any(|p| (p.store_id, p.role()) == (self.serving_store_of(node), role));
            Vec::from_iter((0..self.nodes.len()).filter(|node| is_on(*node)))
        };
        let (voters, learner) = (nodes_with(PeerRole::Voter), nodes_with(PeerRole::Learner)[0]);
        self.ensure_leader_on(b"", voters[0]);
        self.ensure_leader_on(b"z", voters[if misses_election { 2 } else { 1 }]);
        self.assert_hibernates();
        self.sim.partition(self.nodes[voters[1]].sim, self.nodes[learner].sim);
        self.ensure_leader_on(b"z", voters[1]);
        let has_source = |node: usize| self.views()[node].regions().iter().any(|region| region.id == source.id);
        let merge = operators::merge(source.id, target.id);
        self.submit_until(SETTLE, &merge, |pause| self.sim.run_until(pause, || !has_source(voters[1])));
        self.run_for(2 * SETTLE + 60 * self.election_timeout());
        let before = self.shard_metric("raft_sent_total");
        self.run_for(90 * self.election_timeout());
        let sent = self.shard_metric("raft_sent_total") - before;
        assert_eq!([voters[1], learner].map(has_source), [false, true], "seed {}: nodes with the source", self.seed);
        self.sim.heal_all();
        self.run_for(SETTLE);
        assert!(!has_source(learner), "seed {}: the learner has not merged", self.seed);
        self.assert_hibernates();
        sent
    }

    /// No file operation of the node ends for 30 s. Returns PD's list of stores at the end of that time.
    pub fn list_stores_with_hung_disk(mut self) -> String {
        self.start_scenario();
        self.sim.disk(self.nodes[0].sim).slow(RECOVERY_LIMIT);
        self.run_for(6 * SETTLE);
        self.call_pd("GET", "/pd/api/v1/stores".into(), String::new())
    }

    /// Returns the latency of a put that arrives while the leader's idle log is sealed on a slow disk.
    pub fn write_during_slow_seal(mut self) -> Duration {
        for log in self.nodes.iter_mut().map(|node| &mut node.config.log) {
            (log.seal_after, log.seal_interval) = (Duration::from_millis(500), Duration::ZERO);
        }
        let client = self.start_hibernating();
        let node = self.nodes[self.must_get_leader().node].sim;
        self.must_put(&client, "second", RECOVERY_LIMIT);
        self.run_for(Duration::from_millis(400));
        self.sim.disk(node).slow(Duration::from_millis(200));
        self.run_for(Duration::from_millis(150));
        let started = self.sim.now();
        self.must_put(&client, "third", RECOVERY_LIMIT);
        self.sim.now().since(started)
    }

    /// The only replica of a region has a corrupt block, and its shard is drained. Returns `/status` after 150 s.
    pub fn drain_corrupt_shard(mut self) -> String {
        (self.nodes[0].config.cores, self.nodes[0].config.shard.flush_age) = (2, SETTLE);
        let client = self.start_scenario();
        self.must_put(&client, "second", RECOVERY_LIMIT);
        self.split_at(b"s", RECOVERY_LIMIT);
        self.run_for(4 * SETTLE);
        self.corrupt_default_cf(0);
        self.kill(0);
        self.nodes[0].config.cores = 1;
        self.restart_node(0);
        self.run_for(30 * SETTLE);
        let address = self.nodes[0].config.status_listen.to_string();
        let get = async move { net::fetch(&address, None, ("GET", "/status"), &[], SETTLE).await };
        self.block_on(RECOVERY_LIMIT, get)
            .map(|page| String::from_utf8_lossy(&page.body).into_owned())
            .unwrap_or_default()
    }

    /// Backs up one piece of 6 MiB under a disk budget of 6 KiB/s. Returns how long that has taken.
    ///
    /// # Panics
    /// If the backup fails.
    pub fn back_up_slowly(mut self) -> Duration {
        backup_client::reset_storage(self.seed, StorageFaults { delay_max: Duration::from_millis(1), error_rate: 0.0 });
        let shard = &mut self.nodes[0].config.shard;
        (shard.region_max_bytes, shard.split_check_diff_bytes) = (1 << 30, 1 << 30);
        let (client, mut prng) = (self.start_scenario(), self.prng.fork());
        self.block_on(RECOVERY_LIMIT, async move {
            for number in 0..1536 {
                let value = (0..512).flat_map(|_| prng.next_u64().to_le_bytes()).collect();
                while client.put(&format!("key-{number}").into(), &value).await.result != CallResult::Done(()) {}
            }
        });
        self.nodes[0].engines.disk_budget().set_limit(6 << 10);
        let (started, selection) = (self.sim.now(), Selection { keyspace: None, start: "a".into(), end: "z".into() });
        self.block_on(60 * RECOVERY_LIMIT, backup_client::back_up("slow", Mode::Raw, selection)).expect("a backup");
        self.sim.now().since(started)
    }
}
