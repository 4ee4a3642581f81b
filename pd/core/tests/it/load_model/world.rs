//! A model cluster under load. Its stores split hot regions, even out their idle peers, send noisy core heartbeats and
//! execute PD's commands, as nodes do.

use base::{Instant, Prng};
use pd_core::region_tree::RegionTree;
use pd_core::schedule::{ScheduleCommand, ScheduleConfig, Scheduler, StoreView};
use proto::eraftpb::ConfChangeType;
use proto::metapb::{self, Peer, PeerRole};
use proto::{corepb, pdpb};
use std::collections::BTreeMap;
use std::time::Duration;

const STEP: Duration = Duration::from_millis(500);
const STEPS_PER_REPORT: u64 = 4;
const STEPS_PER_REGION_HEARTBEAT: u64 = 120;
const REPORT_SECONDS: f64 = 2.0;
/// Each load in a report is off by up to this fraction.
const NOISE: f64 = 0.05;
/// The defaults of a node's load-based splits.
const SPLIT_QPS: f64 = 3000.0;
const SPLIT_SHARE: f64 = 0.2;
const SPLIT_AFTER: Duration = Duration::from_secs(11);
/// The keys of each initial region.
const KEYS: u64 = 1 << 32;

/// The cluster and its load.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    /// The number of cores of each store.
    pub(super) cores: &'static [usize],
    /// Large regions without load, in addition to the one that has all load.
    pub(super) idle_regions: u64,
    pub(super) reads: f64,
    pub(super) writes: f64,
    /// Whether all load is on one key.
    pub(super) is_one_key: bool,
}

#[derive(Clone)]
struct Region {
    meta: metapb::Region,
    keys: std::ops::Range<u64>,
    leader: u64,
    term: u64,
    /// The region's fraction of all load.
    share: f64,
    /// The core of the peer on each store.
    cores: BTreeMap<u64, usize>,
    /// Since when the region has been hot on its leader's core.
    hot_since: Instant,
}

pub(super) struct World {
    pub(super) scheduler: Scheduler,
    setup: Setup,
    now: Instant,
    steps: u64,
    prng: Prng,
    regions: BTreeMap<u64, Region>,
    region_tree: RegionTree,
    commands: Vec<ScheduleCommand>,
    results: BTreeMap<u64, Vec<corepb::MoveResult>>,
    last_id: u64,
}

impl World {
    pub(super) fn new(seed: u64, setup: Setup, config: ScheduleConfig) -> World {
        let now = Instant(1_000_000_000_000);
        let mut world = World {
            scheduler: Scheduler::new(config, now),
            setup,
            now,
            steps: 0,
            prng: Prng::new(seed),
            regions: BTreeMap::new(),
            region_tree: RegionTree::default(),
            commands: Vec::new(),
            results: BTreeMap::new(),
            last_id: 0,
        };
        for index in 0..=setup.idle_regions {
            let stores = (0..3).map(|offset| 1 + (index + offset) % setup.cores.len() as u64);
            let peers = stores.clone().map(|store_id| Peer { store_id, ..Peer::default() }).collect();
            let epoch = metapb::RegionEpoch { conf_ver: 1, version: 1 };
            world.add_region(Region {
                meta: metapb::Region { peers, region_epoch: Some(epoch), ..Default::default() },
                keys: index * KEYS..(index + 1) * KEYS,
                leader: 1 + index % setup.cores.len() as u64,
                term: 6,
                share: if index == 0 { 1.0 } else { 0.0 },
                cores: stores.map(|store| (store, 0)).collect(),
                hot_since: now,
            });
        }
        world
    }

    /// Gives `region` and its peers new ids, and returns the region's.
    fn add_region(&mut self, mut region: Region) -> u64 {
        for id in region.meta.peers.iter_mut().map(|peer| &mut peer.id).chain([&mut region.meta.id]) {
            self.last_id += 1;
            *id = self.last_id;
        }
        self.regions.insert(self.last_id, region);
        self.last_id
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    /// Returns the loads of all cores, by store.
    pub(super) fn core_loads(&self) -> Vec<f64> {
        let cores = self.stores().flat_map(|(store, cores)| (0..cores).map(move |core| (store, core)));
        cores.map(|(store, core)| self.core_load(store, core)).collect()
    }

    /// Returns the load of the busiest core over the mean of all cores.
    pub(super) fn imbalance(&self) -> f64 {
        let loads = self.core_loads();
        loads.iter().copied().fold(0.0, f64::max) * loads.len() as f64 / loads.iter().sum::<f64>()
    }

    /// Returns the number of operators created so far whose name contains `name`.
    pub(super) fn created(&self, name: &str) -> u64 {
        let counts = self.scheduler.controller().counts().iter();
        counts.filter(|((desc, event), _)| *event == "create" && desc.contains(name)).map(|(_, count)| count).sum()
    }

    fn stores(&self) -> impl Iterator<Item = (u64, usize)> + use<> {
        (1..).zip(self.setup.cores.iter().copied())
    }

    /// A leader serves the reads and proposes the writes, which every peer applies.
    fn peer_load(&self, region: &Region, store: u64) -> f64 {
        let as_leader = if region.leader == store { self.setup.reads + self.setup.writes } else { 0.0 };
        region.share * (as_leader + self.setup.writes)
    }

    fn on_core(&self, store: u64, core: usize) -> impl Iterator<Item = &Region> {
        self.regions.values().filter(move |region| region.cores.get(&store) == Some(&core))
    }

    fn core_load(&self, store: u64, core: usize) -> f64 {
        self.on_core(store, core).map(|region| self.peer_load(region, store)).sum()
    }

    fn step(&mut self) {
        (self.now, self.steps) = (self.now + STEP, self.steps + 1);
        let labels = |id| BTreeMap::from([("zone".to_owned(), format!("z{id}"))]);
        let view = |id| StoreView {
            id,
            last_heartbeat: self.now,
            has_reported: true,
            labels: labels(id),
            ..StoreView::default()
        };
        self.scheduler.set_stores(self.stores().map(|(id, _)| (id, view(id))).collect());
        std::mem::take(&mut self.commands).into_iter().for_each(|command| self.execute(&command.message));
        for id in self.regions.keys().copied().collect::<Vec<_>>() {
            self.split_if_hot(id);
            if self.steps % STEPS_PER_REGION_HEARTBEAT == 1 {
                self.report_region(id);
            }
        }
        for (store, cores) in self.stores() {
            if (self.steps + store).is_multiple_of(STEPS_PER_REPORT) {
                self.move_idle_peer(store, cores);
                self.report_cores(store, cores);
            }
        }
        self.commands.extend(self.scheduler.tick(self.now, &self.region_tree, &mut self.prng).commands);
        let wanted = self.scheduler.controller().ids_wanted() as u64;
        self.scheduler.controller_mut().add_ids(self.last_id + 1..=self.last_id + wanted);
        self.last_id += wanted;
    }

    /// Halves a region that has been hot for long enough, and its hot parts, up to four times.
    fn split_if_hot(&mut self, id: u64) {
        let region = self.regions[&id].clone();
        let queries = region.share * (self.setup.reads + self.setup.writes);
        let core_load = || self.core_load(region.leader, region.cores[&region.leader]);
        let core_share = if queries < SPLIT_QPS { 0.0 } else { self.peer_load(&region, region.leader) / core_load() };
        let is_hot = |fraction: f64, share: f64| queries * fraction >= SPLIT_QPS && core_share * fraction > share;
        if self.setup.is_one_key || !is_hot(1.0, SPLIT_SHARE) || self.scheduler.controller().is_running(id) {
            self.regions.entry(id).and_modify(|region| region.hot_since = self.now);
            return;
        }
        if self.now.since(region.hot_since) < SPLIT_AFTER {
            return;
        }
        let mut ids = vec![id];
        for _ in 0..4 {
            let hot: Vec<u64> = ids
                .iter()
                .copied()
                .filter(|id| is_hot(self.regions[id].share / region.share, SPLIT_SHARE / 2.0))
                .collect();
            ids.extend(hot.into_iter().map(|id| self.halve(id)));
        }
        self.scheduler.regions_split(self.now, ids.iter().copied());
        self.scheduler.controller_mut().discard_ids_up_to(self.last_id);
        ids.into_iter().for_each(|id| self.report_region(id));
    }

    /// Splits off the left part, at a key that is only roughly in the middle of the load. Returns its id.
    fn halve(&mut self, id: u64) -> u64 {
        let fraction = 0.4 + 0.2 * self.prng.unit();
        let right = self.regions.get_mut(&id).expect("a region");
        right.meta.region_epoch.get_or_insert_default().version += 1;
        right.hot_since = self.now;
        let middle = right.keys.start.midpoint(right.keys.end);
        let left = Region { keys: right.keys.start..middle, share: right.share * fraction, ..right.clone() };
        (right.keys.start, right.share) = (middle, right.share - left.share);
        self.add_region(left)
    }

    fn report_region(&mut self, id: u64) {
        let region = &self.regions[&id];
        let key = |key: u64| key.to_be_bytes().to_vec().into();
        let meta =
            metapb::Region { start_key: key(region.keys.start), end_key: key(region.keys.end), ..region.meta.clone() };
        let request = pdpb::RegionHeartbeatRequest {
            leader: meta.peers.iter().find(|peer| peer.store_id == region.leader).copied(),
            region: Some(meta),
            // The hot regions are small enough to be merged.
            approximate_size: if region.share > 0.0 { 1 << 20 } else { 100 << 20 },
            approximate_keys: 100,
            term: region.term,
            ..Default::default()
        };
        self.region_tree.heartbeat(&request, 0).expect("the heartbeat is accepted");
        self.commands.extend(self.scheduler.heartbeat(self.now, &self.region_tree, id));
    }

    /// Evens out the region counts of a store's cores by one idle peer.
    fn move_idle_peer(&mut self, store: u64, cores: usize) {
        let mut counts: Vec<_> = (0..cores).map(|core| (self.on_core(store, core).count(), core)).collect();
        counts.sort_unstable();
        let ((fewest, target), (most, source)) = (counts[0], counts[cores - 1]);
        let idle = self.on_core(store, source).find(|region| self.peer_load(region, store) == 0.0);
        if let Some(id) = idle.map(|region| region.meta.id).filter(|_| most >= fewest + 2) {
            self.move_to_core(id, store, target);
        }
    }

    fn move_to_core(&mut self, id: u64, store: u64, core: usize) {
        let region = self.regions.get_mut(&id).expect("a region");
        region.cores.entry(store).and_modify(|current| *current = core);
        if region.leader == store {
            region.hot_since = self.now;
        }
    }

    fn report_cores(&mut self, store_id: u64, cores: usize) {
        let mut prng = self.prng.fork();
        let mut describe = |core: usize| {
            let peer = |region: &Region| corepb::PeerLoad {
                region_id: region.meta.id,
                is_leader: region.leader == store_id,
                queries: (self.peer_load(region, store_id) * REPORT_SECONDS * (1.0 + NOISE * (2.0 * prng.unit() - 1.0)))
                    as u64,
                ..Default::default()
            };
            let mut peers: Vec<_> = self.on_core(store_id, core).map(peer).collect();
            let queries = peers.iter().map(|peer| peer.queries).sum();
            peers.sort_by_key(|peer| std::cmp::Reverse(peer.queries));
            peers.truncate(32);
            corepb::CoreLoad { core: core as u32, queries, peers, ..Default::default() }
        };
        let cores = (0..cores).map(&mut describe).collect();
        let results = self.results.remove(&store_id).unwrap_or_default();
        let request = corepb::CoreHeartbeatRequest {
            header: None,
            store_id,
            interval_ms: 2000,
            cores,
            results,
            split_limits: None,
        };
        for next in self.scheduler.core_heartbeat(self.now, &request).expect("a valid report") {
            self.move_to_core(next.region_id, store_id, next.to_core as usize);
            self.results.entry(store_id).or_default().push(corepb::MoveResult { id: next.id, error: String::new() });
        }
    }

    fn execute(&mut self, command: &pdpb::RegionHeartbeatResponse) {
        assert!(command.merge.is_none(), "PD merges the hot region {}", command.region_id);
        let region = self.regions.get_mut(&command.region_id).expect("a region");
        if command.region_epoch != region.meta.region_epoch {
            return;
        }
        if let Some(to) = command.transfer_leader.as_ref().and_then(|transfer| transfer.peer) {
            (region.leader, region.term, region.hot_since) = (to.store_id, region.term + 1, self.now);
        }
        if let Some(change) = &command.change_peer_v2 {
            region.change_peers(&change.changes);
        }
        self.report_region(command.region_id);
    }
}

impl Region {
    /// Applies a conf change. A joint configuration is left at once.
    fn change_peers(&mut self, changes: &[pdpb::ChangePeer]) {
        for change in changes {
            let peer = change.peer.expect("a peer");
            self.meta.peers.retain(|other| other.id != peer.id);
            let role = match change.change_type() {
                ConfChangeType::AddNode => PeerRole::Voter,
                ConfChangeType::AddLearnerNode => PeerRole::Learner,
                ConfChangeType::RemoveNode => {
                    self.cores.remove(&peer.store_id);
                    continue;
                }
            };
            self.meta.peers.push(Peer { role: role.into(), ..peer });
            self.cores.entry(peer.store_id).or_default();
        }
        self.meta.region_epoch.get_or_insert_default().conf_ver += changes.len() as u64;
    }
}
