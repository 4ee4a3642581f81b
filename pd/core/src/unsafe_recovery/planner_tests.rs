//! Runs the planner against a model of stores whose peers stem from random moments of a region history.

use super::planner::{Known, Reports, Round, Stage, next_round};
use base::Prng;
use base::keys::{contains, overlaps};
use bytes::Bytes;
use prost::Message as _;
use proto::metapb::{Peer, PeerRole, Region, RegionEpoch};
use proto::pdpb::{PeerReport, StoreReport};
use proto::raft_serverpb::{PeerState, RaftLocalState, RegionLocalState};
use raftstore::epoch::epoch_of;
use raftstore::eraftpb::HardState;
use raftstore::membership::has_quorum;
use raftstore::unsafe_recovery::demote;
use std::collections::BTreeMap;

const KEYS: u8 = 12;
const STORES: u64 = 6;
const SURVIVORS: [u64; 2] = [1, 2];

/// A peer. Its data is that of moment `time`, or none.
#[derive(Clone, Debug)]
struct Replica {
    store: u64,
    region: Region,
    time: Option<u64>,
    is_forced: bool,
}

struct World {
    prng: Prng,
    last_id: u64,
    replicas: Vec<Replica>,
}

fn key(number: u8) -> Bytes {
    vec![number].into()
}

fn has_key(region: &Region, number: u8) -> bool {
    contains(&region.start_key, &region.end_key, &[number])
}

fn survives(peer: &Peer) -> bool {
    SURVIVORS.contains(&peer.store_id)
}

impl World {
    fn id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns three voters and perhaps a learner, on distinct stores.
    fn peers(&mut self) -> Vec<Peer> {
        let (first, count) = (self.prng.below(STORES), 3 + self.prng.below(2));
        let role = |number| if number < 3 { PeerRole::Voter } else { PeerRole::Learner } as i32;
        let store = |number| (first + number) % STORES + 1;
        (0..count).map(|n| Peer { id: self.id(), store_id: store(n), role: role(n), ..Peer::default() }).collect()
    }

    /// Splits, merges or moves one of `regions`, which are in key order.
    fn change(&mut self, regions: &mut Vec<Region>) {
        let at = self.prng.range(1, KEYS.into()) as u8;
        let index = regions.iter().position(|region| has_key(region, at)).expect("the regions cover all keys");
        let mut epoch = epoch_of(&regions[index]);
        match self.prng.below(4) {
            0 | 1 if regions[index].start_key != key(at) => {
                epoch.version += 1;
                let (id, peers, region_epoch) = (self.id(), self.peers(), Some(epoch));
                let left = Region { id, peers, region_epoch, end_key: key(at), ..regions[index].clone() };
                (regions[index].start_key, regions[index].region_epoch) = (key(at), region_epoch);
                regions.insert(index, left);
            }
            2 if index > 0 => {
                let source = regions.remove(index - 1);
                regions[index - 1] = raftstore::merge::commit(&source, &regions[index - 1]).expect("neighbours");
            }
            _ => {
                epoch.conf_ver += 1;
                (regions[index].peers, regions[index].region_epoch) = (self.peers(), Some(epoch));
            }
        }
    }

    /// Draws a history and the peers that survive it. Returns the final regions.
    fn populate(&mut self) -> Vec<Region> {
        let region_epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
        let mut regions = vec![Region { id: self.id(), peers: self.peers(), region_epoch, ..Region::default() }];
        let last = self.prng.range(1, 25);
        for time in 0..=last {
            self.change(&mut regions);
            for region in &regions {
                // Survivors that are a quorum have taken part in every change.
                let is_current = time == last || !has_quorum(region, survives);
                for peer in region.peers.iter().filter(|peer| survives(peer) && is_current) {
                    if self.prng.one_in(3) {
                        self.place(peer.store_id, region, Some(time));
                    }
                }
            }
        }
        regions
    }

    /// Gives `store` a replica, in place of those that it overlaps.
    fn place(&mut self, store: u64, region: &Region, time: Option<u64>) {
        let is_replaced = |old: &Region| {
            old.id == region.id || overlaps(&old.start_key, &old.end_key, &region.start_key, &region.end_key)
        };
        self.replicas.retain(|old| old.store != store || !is_replaced(&old.region));
        self.replicas.push(Replica { store, region: region.clone(), time, is_forced: false });
    }

    fn reports(&self) -> Reports {
        let report = |replica: &Replica| PeerReport {
            raft_state: Some(RaftLocalState {
                hard_state: HardState { term: 6, ..HardState::default() }.encode_to_vec().into(),
                last_index: replica.time.unwrap_or(0),
            }),
            region_state: Some(RegionLocalState { region: Some(replica.region.clone()), ..Default::default() }),
            is_force_leader: replica.is_forced,
            ..PeerReport::default()
        };
        let of_store = |store| self.replicas.iter().filter(|replica| replica.store == store).map(report).collect();
        SURVIVORS.map(|store| (store, StoreReport { peer_reports: of_store(store), step: 0 })).into()
    }

    fn take(&mut self, store: u64, region: u64) -> Replica {
        let index = self.replicas.iter().position(|replica| (replica.store, replica.region.id) == (store, region));
        self.replicas.swap_remove(index.expect("a plan names only reported peers"))
    }

    /// Executes a round. A store may crash instead, which ends its force leaders.
    #[allow(deprecated, reason = "the planner sends updates")]
    fn execute(&mut self, round: Round) {
        for (store, plan) in round.plans {
            if self.prng.one_in(5) {
                self.replicas.iter_mut().for_each(|replica| replica.is_forced &= replica.store != store);
                continue;
            }
            for region in plan.force_leader.iter().flat_map(|force| &force.enter_force_leaders) {
                let replica = self.take(store, *region);
                self.replicas.push(Replica { is_forced: true, ..replica });
            }
            plan.tombstones.iter().for_each(|region| drop(self.take(store, *region)));
            for request in &plan.demotes {
                let old = self.take(store, request.region_id);
                let own = old.region.peers.iter().find(|peer| peer.store_id == store).expect("a local peer");
                assert!(old.is_forced);
                self.place(store, &demote(&old.region, own.id, &request.failed_voters), old.time);
            }
            let mut time = None;
            for part in &plan.updates {
                if self.replicas.iter().any(|replica| (replica.store, replica.region.id) == (store, part.id)) {
                    time = self.take(store, part.id).time;
                }
                self.place(store, part, time);
            }
            plan.creates.iter().for_each(|region| self.place(store, region, None));
        }
        self.replicas.iter_mut().for_each(|replica| replica.is_forced &= round.stage == Stage::ForceLeader);
        self.send_snapshots();
    }

    /// Brings the learners of rebuilt regions up to date.
    fn send_snapshots(&mut self) {
        for head in self.newest() {
            let is_member = |replica: &Replica| {
                let own = replica.region.peers.iter().find(|peer| peer.store_id == replica.store);
                own.is_some_and(|own| head.region.peers.iter().any(|peer| peer.id == own.id))
            };
            let is_rebuilt = head.region.peers.iter().all(survives);
            for replica in self.replicas.iter_mut().filter(|replica| is_rebuilt && is_member(replica)) {
                (replica.region, replica.time) = (head.region.clone(), head.time);
            }
        }
    }

    /// Returns the newest replica of each region.
    fn newest(&self) -> Vec<Replica> {
        let mut replicas = self.replicas.clone();
        replicas.sort_by_key(|replica| (epoch_of(&replica.region).version, replica.time));
        let by_id: BTreeMap<u64, Replica> = replicas.into_iter().map(|replica| (replica.region.id, replica)).collect();
        by_id.into_values().collect()
    }
}

#[test]
fn the_recovered_regions_cover_all_keys_once_with_the_newest_surviving_data() {
    let mut seen = [0; 4];
    for seed in 0..2000 {
        let mut world = World { prng: Prng::new(seed), last_id: 0, replicas: Vec::new() };
        let known = Known::new(world.populate().iter(), |store| SURVIVORS.contains(&store));
        let before = world.newest();
        for number in 0.. {
            assert!(number < 50, "seed {seed}: the recovery does not end: {:#?}", world.replicas);
            let Some(round) = next_round(&world.reports(), &known, &mut || world.id()) else { break };
            for plan in round.plans.values() {
                #[allow(deprecated, reason = "the planner sends updates")]
                let counts = [plan.demotes.len(), plan.updates.len(), plan.tombstones.len(), plan.creates.len()];
                seen.iter_mut().zip(counts).for_each(|(seen, count)| *seen += count);
            }
            world.execute(round);
        }
        let after = world.newest();
        assert!(world.replicas.iter().all(|replica| !replica.is_forced), "seed {seed}");
        for number in 0..KEYS {
            let has_it = |replica: &&Replica| has_key(&replica.region, number);
            let [owner] = after.iter().filter(has_it).collect::<Vec<_>>()[..] else {
                panic!("seed {seed}: key {number} is not in exactly one region: {after:#?}");
            };
            assert!(has_quorum(&owner.region, survives), "seed {seed}: {owner:#?}");
            let newest = before.iter().filter(has_it).filter_map(|replica| replica.time).max();
            assert_eq!(owner.time, newest, "seed {seed}: key {number}");
        }
    }
    assert!(seen.iter().all(|count| *count > 100), "some kinds of step are rare: {seen:?}");
}

#[test]
fn a_later_term_beats_a_longer_log() {
    let peers = (1..=5).map(|id| Peer { id, store_id: id, ..Peer::default() }).collect();
    let region = Region { id: 9, peers, ..Region::default() };
    let report = |term, last_index| {
        let hard_state = HardState { term, ..HardState::default() }.encode_to_vec().into();
        let peer = PeerReport {
            raft_state: Some(RaftLocalState { hard_state, last_index }),
            region_state: Some(RegionLocalState { region: Some(region.clone()), ..Default::default() }),
            ..PeerReport::default()
        };
        StoreReport { peer_reports: vec![peer], step: 0 }
    };
    let reports = Reports::from([(1, report(7, 20)), (2, report(6, 30))]);
    let round = next_round(&reports, &Known::default(), &mut || 0).expect("a round");
    assert_eq!((round.stage, round.plans.into_keys().collect()), (Stage::ForceLeader, vec![1]));
}

#[test]
fn a_corrupt_survivor_is_chosen_only_for_a_longer_log_and_is_named() {
    let peers = (1..=5).map(|id| Peer { id, store_id: id, ..Peer::default() }).collect();
    let region = Region { id: 9, peers, ..Region::default() };
    let report = |state: PeerState, last_index, is_force_leader| {
        let peer = PeerReport {
            raft_state: Some(RaftLocalState { last_index, ..Default::default() }),
            region_state: Some(RegionLocalState {
                region: Some(region.clone()),
                state: state as i32,
                ..Default::default()
            }),
            is_force_leader,
            ..PeerReport::default()
        };
        StoreReport { peer_reports: vec![peer], step: 0 }
    };
    let round = |last_index, is_forced| {
        let reports =
            [(1, report(PeerState::Normal, 20, false)), (2, report(PeerState::Applying, last_index, is_forced))];
        next_round(&reports.into(), &Known::default(), &mut || 0).expect("a round")
    };
    assert_eq!(Vec::from_iter(round(20, false).plans.into_keys()), [1]);
    assert_eq!(Vec::from_iter(round(21, false).plans.into_keys()), [2]);
    assert_eq!(round(21, true).corrupt.first(), Some(&region));
}
