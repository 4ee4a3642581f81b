//! Mistakes that chance hardly ever shows, each with the few steps that do.
//!
//! A story holds by itself, and fails if the nodes make its mistake.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use engine::sim::SimEngineFaults;
use proto::metapb;
use shard::InjectedBug;

use super::cluster::{RECOVERY_LIMIT, World};
use super::leader::Lead;
use super::{invariants, operators};
use crate::client::Fate;

/// The mistakes that have a story.
pub const STORIES: [InjectedBug; 20] = [
    InjectedBug::LeaseByOneClock,
    InjectedBug::HardStateRecycled,
    InjectedBug::SplitBeforeRecord,
    InjectedBug::EngineBeforeRecord,
    InjectedBug::EndWithoutFlush,
    InjectedBug::EndKeepsData,
    InjectedBug::ReplayPastEnd,
    InjectedBug::NoRedo,
    InjectedBug::GcDropsLive,
    InjectedBug::MaxTsNotSynced,
    InjectedBug::TxnAcrossTerms,
    InjectedBug::TxnCutApart,
    InjectedBug::MissingSecondaryMayCome,
    InjectedBug::ReadBeforeWritten,
    InjectedBug::ReplacedLockRemembered,
    InjectedBug::SafeBeforeApplied,
    InjectedBug::StaleReadRaisesMaxTs,
    InjectedBug::PdLeadsWithStalledDisk,
    InjectedBug::MaxTsInvalidatedPerCore,
    InjectedBug::HeartbeatsBehindData,
];

/// Events of one story that are cut short.
const EVENTS: usize = 10;
/// Writes before each.
const WRITES: usize = 5;
/// How long the placement driver may take over one: it has few replicas made in a minute.
const EVENT_LIMIT: Duration = Duration::from_secs(60);
/// How long a node may take for the writes after which its power goes.
const SOON: Duration = Duration::from_millis(100);
/// A log that is written over soon, in bytes, and writes of 4 KiB at least that are more than twice as long.
const SMALL_LOG: u64 = 256 << 10;
const MANY_WRITES: usize = 200;

impl World {
    /// Tells the story of `mistake`, one of [`STORIES`], on the cluster of its [`plan`](super::injected_bugs::plan).
    ///
    /// # Panics
    /// If the mistake was made, or has no story.
    pub fn tell(mut self, mistake: InjectedBug) {
        self.replicas = 3;
        for node in &mut self.nodes {
            node.config.shard.region_max_keys = u64::MAX;
            node.config.shard.region_max_bytes = u64::MAX;
            // Larger ones are applied by helpers, which some stories have hang.
            node.config.shard.entry_cut_bytes = if mistake == InjectedBug::TxnCutApart { 100 } else { 32 << 10 };
            if mistake == InjectedBug::SafeBeforeApplied {
                node.config.shard.advance_ts_interval = SOON;
            }
        }
        match mistake {
            InjectedBug::LeaseByOneClock => self.suspend_a_leader(),
            InjectedBug::HardStateRecycled => self.recycle_a_vote(),
            InjectedBug::SplitBeforeRecord
            | InjectedBug::EngineBeforeRecord
            | InjectedBug::EndWithoutFlush
            | InjectedBug::EndKeepsData
            | InjectedBug::ReplayPastEnd
            | InjectedBug::NoRedo => self.cut_events_short(),
            InjectedBug::PdLeadsWithStalledDisk => self.stall_the_pd_leader(),
            InjectedBug::HeartbeatsBehindData => self.write_over_narrow_links(),
            _ => self.tell_of_transactions(mistake),
        }
    }

    pub(super) fn have_engines(&self, change: impl Fn(SimEngineFaults) -> SimEngineFaults) {
        self.nodes.iter().for_each(|node| node.twins.have(&change));
    }

    fn wait_until_whole(&self) {
        self.run_until_right(RECOVERY_LIMIT, |views| {
            let regions = views.iter().flat_map(|view| view.regions());
            match regions.into_iter().find(|region| !self.is_whole(region)) {
                Some(region) => Err(format!("region {} lacks replicas", region.id)),
                None => invariants::compare(views).map(drop),
            }
        });
    }

    /// Regions split, and peers move from node to node. Each time the power of a node that takes part goes: as soon as it has other
    /// peers than before, or some writes later. What is on its disk must lead to where the others are.
    fn cut_events_short(&mut self) {
        for node in &mut self.nodes {
            node.config.shard.flush_age = RECOVERY_LIMIT;
            // Snapshots come as files, or in a record.
            node.config.snapshots.small_bytes *= self.seed % 2;
        }
        let client = self.begin_story();
        let mut written = BTreeSet::new();
        for event in 0..EVENTS {
            let mut key = Bytes::new();
            for _ in 0..WRITES {
                key = format!("key-{:05}-{event}", self.prng.below(100_000)).into();
                self.must_put(&client, key.clone(), RECOVERY_LIMIT);
                written.insert(key.clone());
            }
            self.wait_until_whole();
            // They do it when they like: what is only in memory is lost, or all of it is there.
            self.have_engines(|faults| SimEngineFaults { flush_one_in: 2, ..faults });
            let (order, at) = self.draw_event(&key);
            self.begin_event(&order, at);
            let disk = self.sim.disk(self.nodes[at].sim);
            let writes = disk.counters().writes_total + self.prng.below(4);
            self.sim.run_until(SOON, || disk.counters().writes_total >= writes);
            self.look();
            self.kill(at);
            self.restart_node(at);
            let serves = || self.nodes[at].serves.load(Ordering::Relaxed) != 0;
            assert!(self.sim.run_until(RECOVERY_LIMIT, serves), "seed {}: after {order} node {at} is lost", self.seed);
            self.look();
        }
        self.must_put(&client, "last", RECOVERY_LIMIT);
        self.wait_until_whole();
        let found = self.ask(RECOVERY_LIMIT, async move { client.scan(&"key-".into(), &"key~".into()).await });
        let Fate::Done(found) = found else { panic!("seed {}: {found:?}", self.seed) };
        let found: BTreeSet<Bytes> = found.into_iter().map(|(key, _)| key).collect();
        assert_eq!(found, written, "seed {}", self.seed);
    }

    /// What to order of the region of `key`, and the node that is to be cut short by it.
    fn draw_event(&mut self, key: &[u8]) -> (String, usize) {
        let region = self.region_of(key);
        let store = |at: &usize| self.nodes[*at].serves.load(Ordering::Relaxed);
        let is_member = |at: &usize| region.peers.iter().any(|peer| peer.store_id == store(at));
        let (members, others): (Vec<usize>, Vec<usize>) = (0..self.nodes.len()).partition(is_member);
        let (from, to) = (members[self.prng.below(members.len() as u64) as usize], others[0]);
        if self.prng.one_in(3) {
            return (operators::split(region.id, key), from);
        }
        (self.order_of_move(region.id, from, to), if self.prng.one_in(2) { from } else { to })
    }

    pub(super) fn region_of(&self, key: &[u8]) -> metapb::Region {
        self.views().iter().find_map(|view| view.region_of(key)).expect("each key has a region")
    }

    fn order_of_move(&self, region: u64, from: usize, to: usize) -> String {
        let [from, to] = [from, to].map(|at| self.nodes[at].serves.load(Ordering::Relaxed));
        format!(r#"{{"name":"transfer-peer","region_id":{region},"from_store_id":{from},"to_store_id":{to}}}"#)
    }

    /// Gives an order, and goes on until the very step that gives node `at` a peer or takes one.
    fn begin_event(&self, order: &str, at: usize) {
        let engines = self.nodes[at].twins.engines();
        let peers = || self.views().iter().find(|view| view.is_of(&self.nodes[at])).and_then(|view| view.peers().ok());
        let (before, mut seen) = (peers(), 0);
        let begins = self.order_within(EVENT_LIMIT, order, |pause| {
            self.sim.run_until(pause, || {
                // Few steps write anything.
                let written = engines.iter().map(|engine| engine.last_sequence()).sum();
                std::mem::replace(&mut seen, written) != written && peers() != before
            })
        });
        assert!(begins, "seed {}: nothing comes of {order}", self.seed);
    }

    /// A voter's last word on its region stands in the oldest file of its log, which is written over as another region is written
    /// to. After a restart somebody asks for its vote in that term who has heard nothing of it.
    fn recycle_a_vote(&mut self) {
        for node in &mut self.nodes {
            node.config.log.replay_cap_bytes = SMALL_LOG;
            node.config.shard.replay_cap_bytes = SMALL_LOG;
            node.config.shard.flush_at_bytes = SMALL_LOG / 4;
        }
        let client = self.begin_story();
        let first = self.region_of(b"first");
        self.begin_event(&operators::split(first.id, b"other"), self.must_lead().at);
        self.wait_until_whole();
        let (first, lead) = (self.region_of(b"first"), self.must_lead());
        let is_member = |at: &usize| {
            let store = self.nodes[*at].serves.load(Ordering::Relaxed);
            *at != lead.at && first.peers.iter().any(|peer| peer.store_id == store)
        };
        let members: Vec<usize> = (0..self.nodes.len()).filter(is_member).collect();
        let (voter, elected, absent) = (lead.at, members[0], members[1]);
        let outside = (0..self.nodes.len()).find(|at| *at != voter && !members.contains(at)).expect("a fourth node");
        // The other region goes on with the voter and the fourth node.
        self.begin_event(&self.order_of_move(self.region_of(b"other").id, elected, outside), elected);
        self.wait_until_whole();
        self.cut_from_all(absent);
        assert!(self.hand_over(&lead, elected), "seed {}: nobody else leads", self.seed);
        let lead = self.must_lead();
        self.cut_from_all(elected);
        (0..MANY_WRITES).for_each(|number| self.must_put(&client, format!("other-{number}"), RECOVERY_LIMIT));
        // The log is maintained beside the writes.
        self.run_for(Duration::from_secs(1));
        self.kill(voter);
        self.restart_node(voter);
        self.sim.heal(self.nodes[voter].sim, self.nodes[absent].sim);
        assert!(self.another_leads_within(&lead, RECOVERY_LIMIT), "seed {}: nobody is elected", self.seed);
    }

    pub(super) fn must_lead(&self) -> Lead {
        self.hot_lead().unwrap_or_else(|| panic!("seed {}: nobody leads", self.seed))
    }
}
