//! Stores that execute every command one tick later. PD's region tree is the only copy of their regions, so that the
//! process's memory is PD's. A region reports when it changes, as if it hibernated otherwise.

use super::Outcome;
use base::codec::memcomparable;
use base::{Instant, Prng};
use bytes::Bytes;
use pd_core::region_tree::RegionTree;
use pd_core::schedule::rules::{Bundle, Constraint, ConstraintOp, PlacementRules, Role, Rule};
use pd_core::schedule::store_limit::Rates;
use pd_core::schedule::{ScheduleCommand, ScheduleConfig, Scheduler, StoreView};
use proto::metapb::{Peer, Region, RegionEpoch};
use proto::pdpb::RegionHeartbeatRequest;
use proto::raft_cmdpb::ChangePeerRequest;
use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) const STORES_PER_ZONE: u64 = 40;
pub(crate) const TICK: Duration = Duration::from_millis(100);
const INITIAL_ZONES: u64 = 4;
const STORE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Of each run of this many regions, the first tenth has its own rules.
const REGIONS_PER_POLICY: u64 = 100;
const REGION_BYTES: u64 = 96 << 20;

pub(crate) struct Cluster {
    pub(crate) now: Instant,
    pub(crate) region_tree: RegionTree,
    pub(crate) scheduler: Scheduler,
    stores: BTreeMap<u64, StoreView>,
    stores_reported: Instant,
    lost_zone: Option<u64>,
    commands: Vec<ScheduleCommand>,
    next_id: u64,
    prng: Prng,
}

impl Cluster {
    pub(crate) fn new(regions: u64) -> Outcome<Cluster> {
        let config = ScheduleConfig {
            location_labels: vec!["zone".into(), "host".into()],
            max_store_down_time: Duration::from_secs(60),
            default_store_limit: Rates { add_peer: 200.0, remove_peer: 200.0 },
            ..ScheduleConfig::default()
        };
        let now = Instant(0);
        let mut cluster = Cluster {
            now,
            region_tree: RegionTree::default(),
            scheduler: Scheduler::new(config, now),
            stores: BTreeMap::new(),
            stores_reported: now,
            lost_zone: None,
            commands: Vec::new(),
            next_id: regions + 1,
            prng: Prng::new(1),
        };
        (0..INITIAL_ZONES).for_each(|_| cluster.add_zone());
        cluster.pin_leaders(regions)?;
        (0..regions).try_for_each(|index| cluster.create_region(index, regions))?;
        Ok(cluster)
    }

    fn pin_leaders(&mut self, regions: u64) -> Outcome<()> {
        let mut set = self.scheduler.rules().set().clone();
        for first in (0..regions).step_by(REGIONS_PER_POLICY as usize) {
            let rule = |id: &str, role, count, op| Rule {
                id: id.into(),
                start_key: key(first, regions),
                end_key: key(first + REGIONS_PER_POLICY / 10, regions),
                role,
                count,
                label_constraints: vec![Constraint { key: "zone".into(), op, values: vec!["z0".into()] }],
                location_labels: self.scheduler.config().location_labels.clone(),
                ..Rule::default()
            };
            let rules =
                vec![rule("0", Role::Leader, 1, ConstraintOp::In), rule("1", Role::Voter, 2, ConstraintOp::NotIn)];
            set.set_bundle(Bundle { group_id: format!("table-{first}"), group_index: 1, group_override: true, rules })?;
        }
        let rules = PlacementRules::new(set);
        rules.validate()?;
        self.scheduler.set_rules(rules);
        Ok(())
    }

    /// Creates a region that meets its rules, on random stores.
    fn create_region(&mut self, index: u64, regions: u64) -> Outcome<()> {
        let mut zones: Vec<u64> = (0..INITIAL_ZONES).collect();
        let is_pinned = index % REGIONS_PER_POLICY < REGIONS_PER_POLICY / 10;
        self.prng.shuffle(&mut zones[usize::from(is_pinned)..]);
        let peer = |zone: &u64| {
            self.next_id += 1;
            let store_id = 1 + zone * STORES_PER_ZONE + self.prng.below(STORES_PER_ZONE);
            Peer { id: self.next_id, store_id, ..Peer::default() }
        };
        let region = Region {
            id: index + 1,
            start_key: key(index, regions),
            end_key: key(index + 1, regions),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
            peers: zones[..3].iter().map(peer).collect(),
            ..Region::default()
        };
        self.report(&heartbeat(region.peers.first().copied(), region))
    }

    pub(crate) fn add_zone(&mut self) {
        let first = self.stores.len() as u64 + 1;
        for id in first..first + STORES_PER_ZONE {
            let labels = [("zone".into(), format!("z{}", zone_of(id))), ("host".into(), format!("h{id}"))].into();
            self.stores.insert(id, StoreView { id, labels, has_reported: true, ..StoreView::default() });
        }
        self.report_stores();
    }

    /// Stops a zone's stores. Their regions elect other leaders, and the time until the stores count as down passes.
    pub(crate) fn lose_zone(&mut self, zone: u64) -> Outcome<()> {
        self.lost_zone = Some(zone);
        for id in 1..=self.region_tree.len() as u64 {
            let mut request = self.request(id)?;
            if request.leader.is_some_and(|leader| zone_of(leader.store_id) == zone) {
                let mut peers = request.region.iter().flat_map(|region| &region.peers);
                request.leader = peers.find(|peer| zone_of(peer.store_id) != zone).copied();
                self.report(&request)?;
            }
        }
        self.now = self.now + self.scheduler.config().max_store_down_time;
        self.report_stores();
        Ok(())
    }

    pub(crate) fn live_stores(&self) -> impl Iterator<Item = u64> {
        self.stores.keys().copied().filter(|id| Some(zone_of(*id)) != self.lost_zone)
    }

    fn report_stores(&mut self) {
        let live = self.stores.values_mut().filter(|store| Some(zone_of(store.id)) != self.lost_zone);
        live.for_each(|store| store.last_heartbeat = self.now);
        self.stores_reported = self.now;
        self.scheduler.set_stores(self.stores.clone());
    }

    /// Returns the heartbeat of an unchanged region.
    pub(crate) fn request(&self, id: u64) -> Outcome<RegionHeartbeatRequest> {
        let region = self.region_tree.by_id(id).ok_or("a region has disappeared")?;
        Ok(heartbeat(region.leader, region.meta.clone()))
    }

    pub(crate) fn report(&mut self, request: &RegionHeartbeatRequest) -> Outcome<()> {
        self.region_tree.heartbeat(request, 0)?;
        let id = request.region.as_ref().map_or(0, |region| region.id);
        self.commands.extend(self.scheduler.heartbeat(self.now, &self.region_tree, id));
        let wanted = self.scheduler.controller().ids_wanted() as u64;
        self.allocate(wanted);
        Ok(())
    }

    fn allocate(&mut self, count: u64) {
        self.scheduler.controller_mut().add_ids(self.next_id + 1..=self.next_id + count);
        self.next_id += count;
    }

    pub(crate) fn tick(&mut self) {
        self.commands.extend(self.scheduler.tick(self.now, &self.region_tree, &mut self.prng).commands);
        self.allocate(self.scheduler.controller().ids_wanted() as u64);
    }

    /// Advances the time by one tick, and executes the commands that were sent before.
    pub(crate) fn execute(&mut self) -> Outcome<()> {
        self.now = self.now + TICK;
        if self.now.since(self.stores_reported) >= STORE_HEARTBEAT_INTERVAL {
            self.report_stores();
        }
        for ScheduleCommand { message, .. } in std::mem::take(&mut self.commands) {
            let mut request = self.request(message.region_id)?;
            let Some(region) = request.region.as_mut().filter(|region| region.region_epoch == message.region_epoch)
            else {
                continue;
            };
            if let Some(change) = message.change_peer_v2 {
                let changes =
                    change.changes.iter().map(|one| ChangePeerRequest { change_type: one.change_type, peer: one.peer });
                *region = raftstore::membership::change_peers(region, &changes.collect::<Vec<_>>())?;
            }
            request.leader = message.transfer_leader.and_then(|transfer| transfer.peer).or(request.leader);
            self.report(&request)?;
        }
        Ok(())
    }

    /// Returns the number of operators created so far.
    pub(crate) fn operators(&self) -> u64 {
        let counts = self.scheduler.controller().counts().iter();
        counts.filter(|((_, event), _)| *event == "create").map(|(_, count)| count).sum()
    }
}

fn zone_of(store: u64) -> u64 {
    (store - 1) / STORES_PER_ZONE
}

/// Returns the start of a region, as long as the encoded key of a row in TiDB.
fn key(index: u64, regions: u64) -> Bytes {
    if index == 0 || index >= regions { Bytes::new() } else { memcomparable(format!("t{index:018}").as_bytes()).into() }
}

fn heartbeat(leader: Option<Peer>, region: Region) -> RegionHeartbeatRequest {
    let (region, approximate_size) = (Some(region), REGION_BYTES);
    RegionHeartbeatRequest { region, leader, approximate_size, approximate_keys: 1_000_000, ..Default::default() }
}
