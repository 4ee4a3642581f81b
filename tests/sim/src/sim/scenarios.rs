//! Scripted scenarios for bugs that random faults rarely expose.
//!
//! A scenario passes on correct nodes, and fails if its bug is injected.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use engine::sim::SimEngineFaults;
use proto::metapb;
use shard::InjectedBug;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::hibernation_scenarios::SETTLE;
use super::leader::Leader;
use super::pd_group::PD_ENDPOINTS;
use super::{invariants, operators};
use crate::client::{CallResult, Client};

/// The injected bugs that have a scenario.
pub const BUGS_WITH_SCENARIO: [InjectedBug; 26] = [
    InjectedBug::LeaseIgnoresSuspend,
    InjectedBug::LogRecyclingDropsHardState,
    InjectedBug::SplitBeforeRecord,
    InjectedBug::EngineBeforeRecord,
    InjectedBug::DestroyWithoutFlush,
    InjectedBug::DestroyKeepsData,
    InjectedBug::ReplayPastDestroy,
    InjectedBug::RecoverySkipsIngest,
    InjectedBug::GcIgnoresSafePoint,
    InjectedBug::MaxTsNotSynced,
    InjectedBug::TxnSkipsTermCheck,
    InjectedBug::TxnSplitAcrossEntries,
    InjectedBug::MissingSecondaryNotRolledBack,
    InjectedBug::ReplicaReadBeforeEngineWrite,
    InjectedBug::ReplacedMemoryLockNotRemoved,
    InjectedBug::SafeTsIgnoresAppliedIndex,
    InjectedBug::StaleReadRaisesMaxTs,
    InjectedBug::PdLeadsWithStalledDisk,
    InjectedBug::MaxTsInvalidatedPerCore,
    InjectedBug::HeartbeatsQueuedBehindEntries,
    InjectedBug::WokenPeerVotesAtOnce,
    InjectedBug::HibernationIgnoresLostLeader,
    InjectedBug::HibernationIgnoresMissedRemoval,
    InjectedBug::PendingSplitIgnored,
    InjectedBug::DestroyedPeerRegistered,
    InjectedBug::PromisesOutliveSplit,
];

/// Number of lifecycle events (splits, and creations or destructions of peers) that one scenario interrupts.
const EVENTS: usize = 10;
/// Number of keys written before each event.
const WRITES: usize = 5;
/// How long PD may take for one event. Its store limit allows only a few new replicas per minute.
const EVENT_LIMIT: Duration = Duration::from_secs(60);
/// Bounds the wait for the disk writes that precede a crash.
const SHORT_DELAY: Duration = Duration::from_millis(100);
/// A log that is recycled quickly. `MANY_WRITES` writes of at least 4 KiB each fill it more than twice.
const SMALL_LOG_BYTES: u64 = 256 << 10;
const MANY_WRITES: usize = 200;

impl Cluster {
    /// Runs the scenario for one of [`BUGS_WITH_SCENARIO`], on a cluster with its [`plan`](super::injected_bugs::plan).
    ///
    /// # Panics
    /// If the scenario detects the bug, or the bug has no scenario.
    pub fn run_scenario(mut self, bug: InjectedBug) {
        self.replicas = 3;
        for node in &mut self.nodes {
            node.config.shard.region_max_keys = u64::MAX;
            node.config.shard.region_max_bytes = u64::MAX;
            // Larger entries are applied on the blocking pool, which some scenarios stall.
            node.config.shard.entry_cut_bytes = if bug == InjectedBug::TxnSplitAcrossEntries { 100 } else { 32 << 10 };
            if bug == InjectedBug::SafeTsIgnoresAppliedIndex {
                node.config.shard.advance_ts_interval = SHORT_DELAY;
            }
        }
        match bug {
            InjectedBug::LeaseIgnoresSuspend => self.suspend_leader(),
            InjectedBug::LogRecyclingDropsHardState => self.recycle_hard_state(),
            InjectedBug::SplitBeforeRecord
            | InjectedBug::EngineBeforeRecord
            | InjectedBug::DestroyWithoutFlush
            | InjectedBug::DestroyKeepsData
            | InjectedBug::ReplayPastDestroy
            | InjectedBug::RecoverySkipsIngest => self.crash_during_lifecycle_events(),
            InjectedBug::PdLeadsWithStalledDisk => self.stall_pd_leader_disk(),
            InjectedBug::HeartbeatsQueuedBehindEntries => self.write_over_narrow_links(),
            InjectedBug::WokenPeerVotesAtOnce => self.cut_off_hibernating_follower(),
            InjectedBug::HibernationIgnoresLostLeader => self.kill_hibernating_leader(),
            InjectedBug::HibernationIgnoresMissedRemoval => self.remove_isolated_hibernating_peer(),
            InjectedBug::PendingSplitIgnored => self.split_with_a_slow_follower(),
            InjectedBug::DestroyedPeerRegistered => self.report_snapshot_late(),
            InjectedBug::PromisesOutliveSplit => self.split_with_an_ingesting_leader(),
            _ => self.run_txn_scenario(bug),
        }
    }

    pub(super) fn set_engine_faults(&self, change: impl Fn(SimEngineFaults) -> SimEngineFaults) {
        self.nodes.iter().for_each(|node| node.engines.update_faults(&change));
    }

    fn wait_until_replicated(&self) {
        self.run_until_ok(RECOVERY_LIMIT, |views| {
            let regions = views.iter().flat_map(|view| view.regions());
            match regions.into_iter().find(|region| !self.is_replicated(region)) {
                Some(region) => Err(format!("region {} lacks replicas", region.id)),
                None => invariants::compare(views).map(drop),
            }
        });
    }

    /// One follower applies a split long after the new region has a leader. It must not need a snapshot.
    fn split_with_a_slow_follower(&mut self) {
        self.start_scenario();
        let limits = r#"{"leader-schedule-limit":0}"#;
        assert!(self.block_on(RECOVERY_LIMIT, operators::configure(limits)).expect("PD responds"));
        let follower = self.other_nodes(self.must_get_leader().node)[0];
        let snapshots = self.shard_metric("snapshots_sent_total");
        self.sim.disk(follower).slow(2 * SHORT_DELAY);
        self.split_at(b"second", RECOVERY_LIMIT);
        self.wait_until_replicated();
        assert_eq!(self.shard_metric("snapshots_sent_total"), snapshots, "seed {}: a needless snapshot", self.seed);
    }

    /// The ingestion of another region's snapshot keeps a leader from applying a split. Its followers apply it, and
    /// write to the new region. The leader must no longer serve that region's keys.
    fn split_with_an_ingesting_leader(&mut self) {
        for config in self.nodes.iter_mut().map(|node| &mut node.config) {
            (config.cores, config.snapshots.small_bytes) = (1, 0);
        }
        let reader = self.start_scenario();
        let limits = r#"{"leader-schedule-limit":0,"region-schedule-limit":0}"#;
        assert!(self.block_on(RECOVERY_LIMIT, operators::configure(limits)).expect("PD responds"));
        self.must_put(&reader, "other", RECOVERY_LIMIT);
        self.trigger_event(&operators::split(self.region_of(b"first").id, b"other"), self.must_get_leader().node);
        self.run_for(SETTLE);
        let (index, other) = (self.leader_node(b"first").expect("a leader"), self.region_of(b"other").id);
        let spare = (0..self.nodes.len()).find(|node| self.find_peer(b"other", *node).is_none()).expect("four nodes");
        self.trigger_event(&self.transfer_peer_operator(other, index, spare), index);
        self.must_put(&reader, "first", RECOVERY_LIMIT);
        let (region, peer) = (self.region_of(b"first").id, self.find_peer(b"first", index));
        base::rare::start_counting();
        let is_ingesting = self.submit_until(EVENT_LIMIT, &self.transfer_peer_operator(other, spare, index), |pause| {
            self.sim.run_until(pause, || base::rare::counts().contains_key("ingestion of a snapshot"))
        });
        assert!(is_ingesting, "seed {}: no snapshot arrived", self.seed);
        self.sim.slow_pool(self.nodes[index].sim, EVENT_LIMIT);
        self.run_for(SHORT_DELAY);
        self.sim.slow_pool(self.nodes[index].sim, Duration::ZERO);
        let follower = (0..self.nodes.len()).find(|node| ![index, spare].contains(node)).expect("four nodes");
        self.trigger_event(&operators::split(region, b"g"), follower);
        let result = self.block_on(RECOVERY_LIMIT, async move {
            executor::sleep(SETTLE).await;
            let writer = Client::new(PD_ENDPOINTS);
            while writer.put(&"first".into(), &"newer".into()).await.result != CallResult::Done(()) {}
            reader.read_once(&"first".into(), peer, false).await
        });
        assert_ne!(result, CallResult::Done(Some("value".into())), "seed {}: a stale read", self.seed);
    }

    /// The task that has received a snapshot pauses until its peer is removed again. The node must still accept another
    /// region in that range.
    fn report_snapshot_late(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.config.shard.leader_missing_timeout = Duration::from_secs(2));
        self.start_scenario();
        let region = self.region_of(b"first").id;
        let spare =
            (0..self.nodes.len()).find(|index| self.find_peer(b"first", *index).is_none()).expect("a fourth node");
        let (other, machine) = ((spare + 1) % self.nodes.len(), self.nodes[spare].sim);
        self.trigger_event(&self.transfer_peer_operator(region, other, spare), spare);
        self.sim.delay_background_tasks(machine, 1, EVENT_LIMIT);
        self.run_for(Duration::from_millis(1));
        self.sim.delay_background_tasks(machine, 0, Duration::ZERO);
        self.block_on(RECOVERY_LIMIT, operators::cancel_all()).expect("PD responds");
        let store = self.nodes[spare].serving_store.load(Ordering::Relaxed);
        self.trigger_event(&format!(r#"{{"name":"remove-peer","region_id":{region},"store_id":{store}}}"#), spare);
        self.run_for(EVENT_LIMIT);
        self.trigger_event(&operators::split(region, b"second"), self.must_get_leader().node);
        self.wait_until_replicated();
        if self.find_peer(b"first", spare).is_none() {
            self.trigger_event(&self.transfer_peer_operator(self.region_of(b"first").id, other, spare), spare);
        }
    }

    /// Splits regions and moves peers between nodes. Each time, an involved node crashes as soon as its set of peers
    /// changes, or a few disk writes later. It must recover from its disk and converge with the other nodes.
    fn crash_during_lifecycle_events(&mut self) {
        for node in &mut self.nodes {
            node.config.shard.flush_age = RECOVERY_LIMIT;
            // Depending on the seed, snapshots arrive as SSTs or inline in a log record.
            node.config.snapshots.small_bytes *= self.seed % 2;
        }
        let client = self.start_scenario();
        let mut written = BTreeSet::new();
        for event in 0..EVENTS {
            let mut key = Bytes::new();
            for _ in 0..WRITES {
                key = format!("key-{:05}-{event}", self.prng.below(100_000)).into();
                self.must_put(&client, key.clone(), RECOVERY_LIMIT);
                written.insert(key.clone());
            }
            self.wait_until_replicated();
            // Flush at random, so that a crash either loses the latest engine writes or keeps them all.
            self.set_engine_faults(|faults| SimEngineFaults { flush_one_in: 2, ..faults });
            let (operator, index) = self.draw_event(&key);
            self.trigger_event(&operator, index);
            let disk = self.sim.disk(self.nodes[index].sim);
            let writes = disk.counters().writes_total + self.prng.below(4);
            self.sim.run_until(SHORT_DELAY, || disk.counters().writes_total >= writes);
            self.check_invariants();
            self.kill(index);
            self.restart_node(index);
            let is_serving = || self.nodes[index].serving_store.load(Ordering::Relaxed) != 0;
            assert!(
                self.sim.run_until(RECOVERY_LIMIT, is_serving),
                "seed {}: node {index} down: {operator}",
                self.seed
            );
            self.check_invariants();
        }
        self.must_put(&client, "last", RECOVERY_LIMIT);
        self.wait_until_replicated();
        let found = self.block_on(RECOVERY_LIMIT, async move { client.scan(&"key-".into(), &"key~".into()).await });
        let CallResult::Done(found) = found else { panic!("seed {}: {found:?}", self.seed) };
        let found: BTreeSet<Bytes> = found.into_iter().map(|(key, _)| key).collect();
        assert_eq!(found, written, "seed {}", self.seed);
    }

    /// Draws an operator for `key`'s region, and the node that crashes while the operator runs.
    fn draw_event(&mut self, key: &[u8]) -> (String, usize) {
        let region = self.region_of(key);
        let store = |index: &usize| self.nodes[*index].serving_store.load(Ordering::Relaxed);
        let has_peer = |index: &usize| region.peers.iter().any(|peer| peer.store_id == store(index));
        let (peer_nodes, others): (Vec<usize>, Vec<usize>) = (0..self.nodes.len()).partition(has_peer);
        let (from, to) = (peer_nodes[self.prng.below(peer_nodes.len() as u64) as usize], others[0]);
        if self.prng.one_in(3) {
            return (operators::split(region.id, key), from);
        }
        (self.transfer_peer_operator(region.id, from, to), if self.prng.one_in(2) { from } else { to })
    }

    pub(super) fn region_of(&self, key: &[u8]) -> metapb::Region {
        self.views().iter().find_map(|view| view.region_of(key)).expect("each key has a region")
    }

    fn transfer_peer_operator(&self, region: u64, from: usize, to: usize) -> String {
        let [from, to] = [from, to].map(|index| self.nodes[index].serving_store.load(Ordering::Relaxed));
        format!(r#"{{"name":"transfer-peer","region_id":{region},"from_store_id":{from},"to_store_id":{to}}}"#)
    }

    /// Submits an operator, and runs until the exact step at which node `index` gains or loses a peer.
    fn trigger_event(&self, operator: &str, index: usize) {
        let engines = self.nodes[index].engines.current();
        let peers =
            || self.views().iter().find(|view| view.belongs_to(&self.nodes[index])).and_then(|view| view.peers().ok());
        let (before, mut seen) = (peers(), 0);
        let has_started = self.submit_until(EVENT_LIMIT, operator, |pause| {
            self.sim.run_until(pause, || {
                // Most steps write nothing, so compare the peers only after a write.
                let written = engines.iter().map(|engine| engine.last_sequence()).sum();
                std::mem::replace(&mut seen, written) != written && peers() != before
            })
        });
        assert!(has_started, "seed {}: {operator} had no effect", self.seed);
    }

    /// A voter's latest hard state is in its oldest log file, which is recycled while another region is written. The
    /// voter restarts, and a peer that missed the last election requests its vote in the same term. If recycling lost
    /// the hard state, the voter votes twice and the term gets two leaders.
    fn recycle_hard_state(&mut self) {
        for node in &mut self.nodes {
            node.config.log.replay_cap_bytes = SMALL_LOG_BYTES;
            node.config.shard.replay_cap_bytes = SMALL_LOG_BYTES;
            node.config.shard.flush_at_bytes = SMALL_LOG_BYTES / 4;
        }
        let client = self.start_scenario();
        let first = self.region_of(b"first");
        self.trigger_event(&operators::split(first.id, b"other"), self.must_get_leader().node);
        self.wait_until_replicated();
        let (first, leader) = (self.region_of(b"first"), self.must_get_leader());
        let has_peer = |index: &usize| {
            let store = self.nodes[*index].serving_store.load(Ordering::Relaxed);
            *index != leader.node && first.peers.iter().any(|peer| peer.store_id == store)
        };
        let peer_nodes: Vec<usize> = (0..self.nodes.len()).filter(has_peer).collect();
        let (voter, elected, isolated) = (leader.node, peer_nodes[0], peer_nodes[1]);
        let spare =
            (0..self.nodes.len()).find(|index| *index != voter && !peer_nodes.contains(index)).expect("a fourth node");
        // The other region keeps a quorum of the voter and the fourth node.
        self.trigger_event(&self.transfer_peer_operator(self.region_of(b"other").id, elected, spare), elected);
        self.wait_until_replicated();
        self.isolate(isolated);
        assert!(self.transfer_leader(&leader, elected), "seed {}: the leader transfer failed", self.seed);
        let leader = self.must_get_leader();
        self.isolate(elected);
        (0..MANY_WRITES).for_each(|number| self.must_put(&client, format!("other-{number}"), RECOVERY_LIMIT));
        // The log is purged in the background.
        self.run_for(Duration::from_secs(1));
        self.kill(voter);
        self.restart_node(voter);
        self.sim.heal(self.nodes[voter].sim, self.nodes[isolated].sim);
        assert!(self.wait_for_new_leader(&leader, RECOVERY_LIMIT), "seed {}: no leader was elected", self.seed);
    }

    pub(super) fn must_get_leader(&self) -> Leader {
        self.hot_key_leader().unwrap_or_else(|| panic!("seed {}: no leader", self.seed))
    }
}
