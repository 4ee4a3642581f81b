//! Scenarios that check that the healthy part of a cluster makes progress. Limits are in virtual time.

use std::num::NonZeroU64;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::operators;
use super::pd_group::PD_ENDPOINTS;
use crate::client::{CallResult, Client};

/// The longest that service may be interrupted while a quorum is healthy.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(3);
/// How long a scenario observes the cluster. Longer than a PD leader can allocate timestamps without persisting a new
/// upper bound.
const WINDOW: Duration = Duration::from_secs(15);
/// The large value takes four seconds on the narrow link, which is several election timeouts.
const NARROW_BYTES_PER_SECOND: u64 = 128 << 10;
const LARGE_VALUE_BYTES: usize = 512 << 10;

impl Cluster {
    /// Requests timestamps for [`WINDOW`]. Returns the longest outage, and how far the physical part advanced.
    fn observe_timestamps(&self) -> (Duration, Duration) {
        self.block_on(RECOVERY_LIMIT, async {
            let (client, started) = (Client::new(PD_ENDPOINTS), executor::now());
            let (mut last, mut longest, mut millis) = (started, Duration::ZERO, Vec::new());
            while executor::now().since(started) < WINDOW {
                let timestamp = client.pd.timestamp().await;
                longest = longest.max(executor::now().since(last));
                if let Ok(timestamp) = timestamp {
                    last = executor::now();
                    millis.push(timestamp >> 18);
                }
                executor::sleep(Duration::from_millis(50)).await;
            }
            assert!(millis.is_sorted(), "timestamps decreased: {millis:?}");
            (longest, Duration::from_millis(millis.last().zip(millis.first()).map_or(0, |(last, first)| last - first)))
        })
    }

    /// The disk of PD's leader stalls. Another member must take over the TSO.
    pub(super) fn stall_pd_leader_disk(&mut self) {
        self.start_scenario();
        self.wait_ms(0, 3000);
        self.sim.disk(self.pd[self.pd_leader()].sim).stall(2 * WINDOW);
        let (outage, _) = self.observe_timestamps();
        assert!(outage <= OUTAGE_MAX, "seed {}: no timestamp for {outage:?}", self.seed);
    }

    /// Sets PD's wall clocks back an hour. The TSO's physical part must keep advancing, so that locks expire.
    ///
    /// # Panics
    /// If the TSO is unavailable for too long or advances at the wrong rate.
    pub fn set_pd_clocks_back(mut self) {
        self.start_scenario();
        self.observe_timestamps();
        self.pd.iter().for_each(|machine| self.sim.step_clock(machine.sim, -3_600_000_000_000));
        let (outage, advanced) = self.observe_timestamps();
        assert!(outage <= OUTAGE_MAX, "seed {}: no timestamp for {outage:?}", self.seed);
        let expected = WINDOW * 3 / 4..WINDOW * 101 / 100;
        assert!(expected.contains(&advanced), "seed {}: TSO advanced by {advanced:?} in {WINDOW:?}", self.seed);
    }

    /// Replaces all PD members one by one. The nodes must find the new members without a restart.
    ///
    /// # Panics
    /// If a membership change fails or a node loses contact with PD.
    pub fn replace_all_pd_members(mut self) {
        self.start_scenario();
        for old in self.pd_members() {
            self.add_pd_member();
            self.remove_pd_member(old);
        }
        // A node transfers its leadership only if it receives the operator from PD.
        for _ in 0..self.nodes.len() {
            self.change_leader();
        }
    }

    /// A node reaches only PD's followers. With forwarding it must still get an operator and ids to split a region.
    ///
    /// # Panics
    /// If the region does not split or PD's leader changes.
    pub fn partition_node_from_pd_leader(mut self) {
        self.nodes.iter_mut().for_each(|node| node.config.pd_options.enable_forwarding = true);
        self.start_scenario();
        let leader = self.pd_leader();
        self.sim.partition(self.nodes[self.must_get_leader().node].sim, self.pd[leader].sim);
        self.split_at(b"second", WINDOW);
        assert_eq!(self.pd_leader(), leader, "seed {}", self.seed);
    }

    /// Writes a large value over narrow links. The first attempt must succeed, and neither its region nor an idle
    /// region on the same nodes may have an election.
    pub(super) fn write_over_narrow_links(&mut self) {
        for node in &mut self.nodes {
            let replay_cap = 16 * LARGE_VALUE_BYTES as u64;
            node.config.log.replay_cap_bytes = replay_cap;
            node.config.shard.replay_cap_bytes = replay_cap;
            node.config.shard.flush_at_bytes = replay_cap / 2;
        }
        let client = self.start_scenario();
        let index = self.must_get_leader().node;
        self.split_at(b"second", RECOVERY_LIMIT);
        for key in ["first", "second"] {
            self.ensure_leader_on(key.as_bytes(), index);
            self.must_put(&client, key, RECOVERY_LIMIT);
        }
        let before = self.terms();
        self.set_bandwidth(index, &self.other_nodes(index), NonZeroU64::new(NARROW_BYTES_PER_SECOND));
        let value: Bytes = (0..LARGE_VALUE_BYTES).map(|_| self.prng.next_u64() as u8).collect();
        let writer = Rc::clone(&client);
        writer.timeout.set(WINDOW);
        let outcome = self.block_on(RECOVERY_LIMIT, async move { writer.put(&"second".into(), &value).await });
        assert_eq!((outcome.result, outcome.unknown_attempts), (CallResult::Done(()), 0), "seed {}", self.seed);
        self.run_for(OUTAGE_MAX);
        assert_eq!(self.terms(), before, "seed {}: lossless links caused an election", self.seed);
    }

    /// Splits a region at an encoded key, and waits until all nodes have both halves and each half has a leader.
    pub(super) fn split_at(&self, key: &[u8], limit: Duration) {
        let operator = operators::split(self.region_of(key).id, key);
        let is_done = self.submit_until(limit, &operator, |pause| {
            self.run_for(pause);
            let has_split =
                |view: &super::invariants::NodeView| view.region_of(key).is_some_and(|region| region.start_key == key);
            self.views().iter().all(has_split) && self.leader_of(key).is_some() && self.leader_of(b"").is_some()
        });
        assert!(is_done, "seed {}: no split within {limit:?}", self.seed);
        // A new peer may still need a snapshot, and PD learns of its progress from the next heartbeat.
        self.run_for(2 * self.nodes[0].config.region_heartbeat);
    }

    /// Makes node `index` the leader of an encoded key's region.
    pub(super) fn ensure_leader_on(&mut self, key: &[u8], index: usize) {
        let leader = self.leader_of(key).unwrap_or_else(|| panic!("seed {}: no leader", self.seed));
        if leader.node != index {
            self.transfer_leader(&leader, index);
        }
        assert_eq!(self.leader_node(key), Some(index), "seed {}: the leader transfer failed", self.seed);
    }
}
