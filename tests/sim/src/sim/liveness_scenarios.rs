//! Scripted partial failures, each with a check that the healthy part of the cluster goes on. Limits are in virtual time.

use std::num::NonZeroU64;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use super::cluster::{RECOVERY_LIMIT, World};
use super::operators;
use super::pd_group::PD_ENDPOINTS;
use crate::client::{Client, Fate};

/// The longest that service may be interrupted while a quorum is healthy.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(3);
/// How long PD is watched: longer than the timestamps last that a leader has reserved on its disk.
const WATCHED: Duration = Duration::from_secs(15);
/// A link of this many bytes per second, and a value that is four seconds long on it: several election time-outs.
const NARROW: u64 = 128 << 10;
const LARGE: usize = 512 << 10;

impl World {
    /// Takes timestamps for [`WATCHED`]. Returns the longest time without one, and how far their physical part has advanced.
    fn watch_timestamps(&self) -> (Duration, Duration) {
        self.ask(RECOVERY_LIMIT, async {
            let (client, started) = (Client::new(PD_ENDPOINTS), executor::now());
            let (mut last, mut longest, mut millis) = (started, Duration::ZERO, Vec::new());
            while executor::now().since(started) < WATCHED {
                let timestamp = client.pd.timestamp().await;
                longest = longest.max(executor::now().since(last));
                if let Ok(timestamp) = timestamp {
                    last = executor::now();
                    millis.push(timestamp >> 18);
                }
                executor::sleep(Duration::from_millis(50)).await;
            }
            assert!(millis.is_sorted(), "timestamps go back: {millis:?}");
            (longest, Duration::from_millis(millis.last().zip(millis.first()).map_or(0, |(last, first)| last - first)))
        })
    }

    /// The disk of PD's leader hangs. Another member gives out timestamps.
    pub(super) fn stall_the_pd_leader(&mut self) {
        self.begin_story();
        self.pass(0, 3000);
        self.sim.disk(self.pd[self.pd_leader()].sim).stall(2 * WATCHED);
        let (outage, _) = self.watch_timestamps();
        assert!(outage <= OUTAGE_MAX, "seed {}: no timestamp for {outage:?}", self.seed);
    }

    /// PD's wall clocks are set back an hour. The physical part of timestamps keeps advancing, so that locks expire.
    ///
    /// # Panics
    /// If it is not so.
    pub fn set_pd_clocks_back(mut self) {
        self.begin_story();
        self.watch_timestamps();
        self.pd.iter().for_each(|machine| self.sim.step_clock(machine.sim, -3_600_000_000_000));
        let (outage, advanced) = self.watch_timestamps();
        assert!(outage <= OUTAGE_MAX, "seed {}: no timestamp for {outage:?}", self.seed);
        let expected = WATCHED * 3 / 4..WATCHED;
        assert!(expected.contains(&advanced), "seed {}: timestamps advance by {advanced:?} in {WATCHED:?}", self.seed);
    }

    /// All PD members are replaced, one after the other. The nodes follow without a restart.
    ///
    /// # Panics
    /// If it is not so.
    pub fn replace_all_pd_members(mut self) {
        self.begin_story();
        for old in self.pd_members() {
            self.add_pd_member();
            self.remove_pd_member(old);
        }
        // Each node must take an order from PD to hand over.
        for _ in 0..self.nodes.len() {
            self.change_leader();
        }
    }

    /// A node reaches only PD's followers. With forwarding, its region still splits, for which it needs ids and an order from PD.
    ///
    /// # Panics
    /// If it is not so.
    pub fn cut_a_node_from_the_pd_leader(mut self) {
        self.nodes.iter_mut().for_each(|node| node.config.pd_options.enable_forwarding = true);
        self.begin_story();
        let leader = self.pd_leader();
        self.sim.partition(self.nodes[self.must_lead().at].sim, self.pd[leader].sim);
        self.split_at(b"second", WATCHED);
        assert_eq!(self.pd_leader(), leader, "seed {}", self.seed);
    }

    /// A large value is written over narrow links. It is stored at the first attempt, and neither its region nor an idle one
    /// beside it has an election.
    pub(super) fn write_over_narrow_links(&mut self) {
        for node in &mut self.nodes {
            let replay_cap = 16 * LARGE as u64;
            node.config.log.replay_cap_bytes = replay_cap;
            node.config.shard.replay_cap_bytes = replay_cap;
            node.config.shard.flush_at_bytes = replay_cap / 2;
        }
        let client = self.begin_story();
        let at = self.must_lead().at;
        self.split_at(b"second", RECOVERY_LIMIT);
        for key in ["first", "second"] {
            self.lead_at(key.as_bytes(), at);
            self.must_put(&client, key, RECOVERY_LIMIT);
        }
        let before = self.terms();
        self.set_bandwidth(at, &self.other_nodes(at), NonZeroU64::new(NARROW));
        let value: Bytes = (0..LARGE).map(|_| self.prng.next_u64() as u8).collect();
        let writer = Rc::clone(&client);
        writer.timeout.set(WATCHED);
        let outcome = self.ask(RECOVERY_LIMIT, async move { writer.put(&"second".into(), &value).await });
        assert_eq!((outcome.fate, outcome.unknown_attempts), (Fate::Done(()), 0), "seed {}", self.seed);
        self.run_for(OUTAGE_MAX);
        assert_eq!(self.terms(), before, "seed {}: elections over links that lose nothing", self.seed);
    }

    /// Has the region of a stored key split there, and waits until all nodes have both parts and each has a leader.
    pub(super) fn split_at(&self, key: &[u8], limit: Duration) {
        let order = operators::split(self.region_of(key).id, key);
        let is_done = self.order_within(limit, &order, |pause| {
            self.run_for(pause);
            let has_split =
                |view: &super::invariants::NodeView| view.region_of(key).is_some_and(|region| region.start_key == key);
            self.views().iter().all(has_split) && self.lead_of(key).is_some() && self.lead_of(b"").is_some()
        });
        assert!(is_done, "seed {}: no split within {limit:?}", self.seed);
        // A new peer may still need a snapshot, and PD hears of that with the next heartbeat.
        self.run_for(2 * self.nodes[0].config.region_heartbeat);
    }

    /// Has node `at` lead the region of a stored key.
    pub(super) fn lead_at(&mut self, key: &[u8], at: usize) {
        let lead = self.lead_of(key).unwrap_or_else(|| panic!("seed {}: nobody leads", self.seed));
        if lead.at != at {
            self.hand_over(&lead, at);
        }
        assert_eq!(self.leader_of(key), Some(at), "seed {}: the leader does not move", self.seed);
    }
}
