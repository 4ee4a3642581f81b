//! Scenarios for hibernating regions. Limits are in virtual time.

use std::rc::Rc;
use std::time::Duration;

use base::codec::memcomparable;
use client::Timeouts;
use executor::sim::Link;
use proto::kvrpcpb as kv;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::liveness_scenarios::OUTAGE_MAX;
use super::workload::Blocked;
use crate::client::Client;

/// Long enough for idle regions to hibernate.
pub(super) const SETTLE: Duration = Duration::from_secs(5);

impl Cluster {
    /// Returns the sum of the shard metric `name` over the running nodes.
    pub(super) fn shard_metric(&self, name: &str) -> u64 {
        self.labelled_metric(&format!("basalt_shard_{name}"))
    }

    /// Returns the sum of a metric over its labels and the running nodes.
    pub(super) fn labelled_metric(&self, name: &str) -> u64 {
        let prefix = format!("{name}{{");
        let running = self.nodes.iter().filter(|node| self.sim.running(node.sim));
        let read = |address: String| {
            // A pause of the node may outlast the other faults.
            let get = async move {
                loop {
                    match net::fetch(&address, None, ("GET", "/metrics"), &[], OUTAGE_MAX).await {
                        Err(error) if error.kind() == std::io::ErrorKind::TimedOut => {}
                        result => return result,
                    }
                }
            };
            let response = self.block_on(RECOVERY_LIMIT, get).expect("the status port responds");
            let text = String::from_utf8_lossy(&response.body).into_owned();
            let values = text.lines().filter(|line| line.starts_with(&prefix)).map(|line| line.rsplit(' ').next());
            values.map(|value| value?.parse::<u64>().ok()).sum::<Option<u64>>().expect("the values are numbers")
        };
        running.map(|node| read(node.config.status_listen.to_string())).sum()
    }

    /// Stops all clients until their regions hibernate, and injects the next fault before they resume.
    pub(super) fn inject_fault_while_idle(&mut self) {
        self.blocked.set(Blocked::All);
        self.wait_election_percent(300, 800);
        self.inject_fault();
        self.blocked.set(Blocked::Nothing);
    }

    /// Starts the cluster, with no patrol that could stand in for a missing wake-up, and waits until it hibernates.
    pub(super) fn start_hibernating(&mut self) -> Rc<Client> {
        self.nodes.iter_mut().for_each(|node| node.config.shard.leader_missing_timeout = 10 * RECOVERY_LIMIT);
        let client = self.start_scenario();
        self.assert_hibernates();
        client
    }

    pub(super) fn assert_hibernates(&self) {
        self.run_for(SETTLE);
        let sent = self.shard_metric("raft_sent_total");
        self.run_for(SETTLE);
        let (awake, sent) = (self.shard_metric("awake_peers"), self.shard_metric("raft_sent_total") - sent);
        assert_eq!((awake, sent), (0, 0), "seed {}: peers awake, and messages sent", self.seed);
    }

    /// A hibernating leader crashes while no client sends requests. The others must elect a leader and hibernate
    /// without it, and it must catch up after its restart.
    pub(super) fn kill_hibernating_leader(&mut self) {
        let client = self.start_hibernating();
        let leader = self.must_get_leader();
        self.kill(leader.node);
        assert!(self.wait_for_new_leader(&leader, OUTAGE_MAX), "seed {}: no leader was elected", self.seed);
        self.must_put(&client, "second", RECOVERY_LIMIT);
        self.assert_hibernates();
        let terms = self.terms();
        self.restart_node(leader.node);
        self.run_until_ok(SETTLE, super::invariants::compare);
        self.assert_hibernates();
        assert_eq!(self.terms(), terms, "seed {}: the restart caused an election", self.seed);
    }

    /// One follower loses its link to the hibernating leader and campaigns. The other one must not vote for it.
    pub(super) fn cut_off_hibernating_follower(&mut self) {
        self.start_hibernating();
        let (leader, terms) = (self.must_get_leader(), self.terms());
        // The election must not lose a race against the heartbeat for which the other follower asks.
        let link = Link { latency: Duration::from_millis(30), jitter: Duration::ZERO, reset_rate: 0.0 };
        self.sim.set_link(self.nodes[leader.node].sim, self.other_nodes(leader.node)[1], link);
        self.sim.partition(self.nodes[leader.node].sim, self.other_nodes(leader.node)[0]);
        self.run_for(4 * SETTLE);
        assert_eq!(self.terms(), terms, "seed {}: a live leader was deposed", self.seed);
    }

    /// A hibernating leader receives no messages, but its beacons are delivered.
    ///
    /// # Panics
    /// If the leader is not replaced in time, or the region does not hibernate after the links heal.
    pub fn cut_hibernating_leader_inbound(mut self) {
        self.start_hibernating();
        let leader = self.must_get_leader();
        self.block_inbound(leader.node);
        assert!(self.wait_for_new_leader(&leader, OUTAGE_MAX), "seed {}: the leader was not replaced", self.seed);
        self.sim.heal_all();
        self.assert_hibernates();
    }

    /// One node never agrees to hibernate, like one of a release without hibernation.
    ///
    /// # Panics
    /// If a peer hibernates, or there is an election.
    pub fn refuse_hibernation_on_one_node(mut self) {
        let refusing = self.seed as usize % self.nodes.len();
        self.nodes[refusing].config.shard.hibernates = false;
        self.start_scenario();
        let (terms, wakeups) = (self.terms(), self.shard_metric("wakeups_total"));
        self.run_for(2 * SETTLE);
        assert_eq!(self.shard_metric("awake_peers"), self.replicas, "seed {}", self.seed);
        assert_eq!((self.terms(), self.shard_metric("wakeups_total")), (terms, wakeups), "seed {}", self.seed);
    }

    /// The leaders' node has many more peers awake than one tick serves. The other nodes tick all of theirs.
    ///
    /// # Panics
    /// If the heartbeats are not bounded, a leader is deposed, or the regions do not hibernate.
    pub fn take_turns_on_one_node(mut self, hibernates: bool) {
        const REGIONS: u64 = 24;
        const PEERS_PER_TICK: usize = 2;
        for node in &mut self.nodes {
            (node.config.shard.hibernates, node.config.shard.testing.message_faults) = (hibernates, None);
            node.config.shard.leader_missing_timeout = 100 * RECOVERY_LIMIT;
        }
        self.nodes[0].config.shard.peers_per_tick = PEERS_PER_TICK;
        let client = self.start_scenario();
        let keys: Vec<Vec<u8>> = (0..REGIONS).map(|number| format!("key-{number:02}").into_bytes()).collect();
        for key in &keys[1..] {
            self.ensure_leader_on(key, 0);
            self.split_at(key, RECOVERY_LIMIT);
        }
        let terms = self.terms();
        // After a single write, a region would hibernate at once.
        keys.iter().flat_map(|key| [key; 10]).for_each(|key| self.must_put(&client, key.clone(), RECOVERY_LIMIT));
        self.run_for(SETTLE);
        assert!(self.shard_metric("awake_peers") > REGIONS, "seed {}: few peers are awake", self.seed);
        let sent = self.shard_metric("raft_sent_total");
        self.run_for(4 * SETTLE);
        assert_eq!(self.terms(), terms, "seed {}: a live leader was deposed", self.seed);
        if hibernates {
            return self.assert_hibernates();
        }
        // Each tick of a leader causes two heartbeats and two responses.
        let ticks = (4 * SETTLE).div_duration_f64(self.nodes[0].config.shard.tick) as u64;
        let ticked_leaders = (self.shard_metric("raft_sent_total") - sent) / ticks / 4;
        // Another node may have won the first election of a region.
        let elsewhere = keys.iter().filter(|key| self.leader_node(key) != Some(0)).count() as u64;
        assert!(elsewhere < REGIONS / 2, "seed {}: {elsewhere} leaders are on other nodes", self.seed);
        let expected = 1..=elsewhere + PEERS_PER_TICK as u64;
        assert!(expected.contains(&ticked_leaders), "seed {}: {ticked_leaders} leaders, not {expected:?}", self.seed);
    }

    /// Resolved timestamps advance while the region hibernates.
    ///
    /// # Panics
    /// If a store's safe timestamp stands still, or a peer wakes up.
    pub fn resolve_while_hibernating(mut self) {
        self.nodes.iter_mut().for_each(|node| node.config.shard.advance_ts_interval = Duration::from_millis(500));
        self.start_hibernating();
        let (before, wakeups) = (self.safe_timestamps(), self.shard_metric("wakeups_total"));
        self.run_for(SETTLE);
        let after = self.safe_timestamps();
        let has_advanced = before.iter().zip(&after).all(|(before, after)| 0 < *before && before < after);
        assert!(has_advanced, "seed {}: from {before:?} to {after:?}", self.seed);
        assert_eq!(self.shard_metric("wakeups_total"), wakeups, "seed {}", self.seed);
    }

    /// A region hibernates with the lock of a dead client. At the oldest `level`, its leader has no lease.
    ///
    /// # Panics
    /// If a store's safe timestamp is not that of the lock, or a peer wakes up.
    pub fn resolve_behind_abandoned_lock(mut self) {
        self.nodes.iter_mut().for_each(|node| node.config.shard.advance_ts_interval = 2 * SETTLE / 3);
        self.start_scenario();
        let start_ts = self.block_on(RECOVERY_LIMIT, async {
            let pd = super::comparison::connect().await.expect("PD serves");
            let timeouts = Timeouts { call: SETTLE, retry: SETTLE };
            let client = client::Client::new(pd, Default::default(), kv::ApiVersion::V1, timeouts);
            let start_version = client.timestamp().await.expect("PD serves");
            let mutations = vec![kv::Mutation { key: "key".into(), ..Default::default() }];
            let request =
                kv::PrewriteRequest { mutations, primary_lock: "key".into(), start_version, ..Default::default() };
            Box::pin(client.call(&memcomparable(b"key"), b"key", request)).await.expect("the leader serves");
            start_version
        });
        self.assert_hibernates();
        assert_eq!(self.safe_timestamps(), vec![start_ts; self.nodes.len()], "seed {}", self.seed);
    }

    /// A region falls asleep during a round of resolved timestamps, which distant followers make long.
    ///
    /// # Panics
    /// If the round wakes it again.
    pub fn hibernate_while_resolving(mut self) {
        const REGIONS: u64 = 6;
        for node in &mut self.nodes {
            (node.config.shard.advance_ts_interval, node.config.shard.testing.message_faults) =
                (Duration::from_millis(20), None);
        }
        let client = self.start_hibernating();
        let keys: Vec<Vec<u8>> = (0..REGIONS).map(|number| format!("key-{number}").into_bytes()).collect();
        for key in &keys[1..] {
            self.ensure_leader_on(key, 0);
            self.split_at(key, RECOVERY_LIMIT);
        }
        self.assert_hibernates();
        self.set_wide_area_links();
        self.assert_hibernates();
        for key in keys {
            self.must_put(&client, key, RECOVERY_LIMIT);
            self.run_for(SETTLE / 10);
            let wakeups = self.shard_metric("wakeups_total");
            self.assert_hibernates();
            assert_eq!(self.shard_metric("wakeups_total"), wakeups, "seed {}", self.seed);
        }
    }

    fn safe_timestamps(&self) -> Vec<u64> {
        let ask = |address: String| async move {
            let client = proto::tikvpb::TikvClient::new(net::Channel::new(address, net::ChannelConfig::default()));
            let request = proto::kvrpcpb::StoreSafeTsRequest { key_range: Some(Default::default()) };
            client.get_store_safe_ts(Default::default(), &request).await.expect("the store responds").safe_ts
        };
        self.nodes.iter().map(|node| self.block_on(RECOVERY_LIMIT, ask(node.config.listen.to_string()))).collect()
    }
}
