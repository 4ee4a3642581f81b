//! A model cluster that executes PD's commands as stores would: late, unreliably and across leader changes.

use base::{Instant, Prng};
use pd_core::region_tree::RegionTree;
use pd_core::schedule::scatter::ScatterOptions;
use pd_core::schedule::view::StoreView;
use pd_core::schedule::{ScheduleCommand, ScheduleConfig, Scheduler};
use proto::eraftpb::ConfChangeType;
use proto::metapb::{self, Peer, PeerRole, StoreState};
use proto::pdpb::{self, RegionHeartbeatResponse};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Simulated time per step.
const STEP: Duration = Duration::from_secs(1);
const STORE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The region heartbeat interval. Leaders also report after each change.
const REGION_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);
/// Duration of an election.
const ELECTION: Duration = Duration::from_secs(5);
/// A leader reports a peer as down after this long.
const PEER_DOWN: Duration = Duration::from_secs(600);
/// Scheduling counts as finished after this long without a new operator.
const QUIET: Duration = Duration::from_secs(180);

/// A fault injected into the model. Each must make some check fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    IgnoreTransfers,
    IgnoreAdds,
    IgnoreRemovals,
    /// Dead stores keep sending heartbeats.
    DeadStoresSendHeartbeats,
    NoLabels,
    RandomSizes,
    /// The down time and the split-merge interval are cut to one minute.
    ShortTimeouts,
    NoBalance,
}

pub(crate) struct Store {
    pub(crate) alive: bool,
    pub(crate) state: StoreState,
    pub(crate) zone: u64,
    pub(crate) slow_score: u64,
    died: Instant,
    last_heartbeat: Instant,
}

#[derive(Clone)]
pub(crate) struct Region {
    pub(crate) meta: metapb::Region,
    pub(crate) leader: Option<u64>,
    pub(crate) size_mib: u64,
    term: u64,
    /// When the region last lost its leader.
    leaderless_since: Instant,
    /// Peers that are waiting for a snapshot, and when it arrives.
    pending: BTreeMap<u64, Instant>,
    /// The time of the region's next heartbeat.
    next_report: Instant,
}

pub(crate) struct World {
    pub(crate) now: Instant,
    pub(crate) prng: Prng,
    pub(crate) stores: BTreeMap<u64, Store>,
    pub(crate) regions: BTreeMap<u64, Region>,
    pub(crate) region_tree: RegionTree,
    pub(crate) scheduler: Scheduler,
    /// One in this many messages is lost; 0 for none.
    pub(crate) loss: u64,
    /// Each region has a spontaneous election once in this many steps; 0 for never.
    pub(crate) leader_churn: u64,
    pub(crate) fault: Option<Fault>,
    pub(crate) commands_sent: u64,
    next_id: u64,
    /// The time of the scheduler's next tick.
    next_tick: Instant,
    in_flight: Vec<(Instant, ScheduleCommand)>,
    operators_created: u64,
    last_created: Instant,
}

/// The result of a check, with a description of the failure.
pub(crate) type Checked = Result<(), String>;

impl World {
    /// Creates store 1 with `count` single-peer regions of `size_mib`.
    pub(crate) fn new(seed: u64, count: u64, size_mib: u64, config: ScheduleConfig, fault: Option<Fault>) -> World {
        let start = Instant(1_000_000_000_000);
        let mut config = config;
        if fault == Some(Fault::ShortTimeouts) {
            config.max_store_down_time = Duration::from_secs(60);
            config.split_merge_interval = Duration::from_secs(60);
        }
        if fault == Some(Fault::NoBalance) {
            config.schedulers.balance_leader = false;
        }
        let mut world = World {
            now: start,
            prng: Prng::new(seed),
            stores: BTreeMap::new(),
            regions: BTreeMap::new(),
            region_tree: RegionTree::default(),
            scheduler: Scheduler::new(config, start),
            loss: 0,
            leader_churn: 0,
            fault,
            commands_sent: 0,
            next_id: 10_000,
            next_tick: start,
            in_flight: Vec::new(),
            operators_created: 0,
            last_created: start,
        };
        world.join(1, 1);
        let key =
            |index: u64| if index == 0 || index == count { Vec::new() } else { format!("{index:05}").into_bytes() };
        for index in 0..count {
            let peer = Peer { id: 1_000 + index, store_id: 1, ..Peer::default() };
            let meta = metapb::Region {
                id: 1 + index,
                start_key: key(index).into(),
                end_key: key(index + 1).into(),
                region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
                peers: vec![peer],
                ..metapb::Region::default()
            };
            let region = Region {
                meta,
                leader: Some(peer.id),
                size_mib,
                term: 6,
                leaderless_since: start,
                pending: BTreeMap::new(),
                next_report: start,
            };
            world.regions.insert(1 + index, region);
        }
        world
    }

    pub(crate) fn join(&mut self, id: u64, zone: u64) {
        let store =
            Store { alive: true, state: StoreState::Up, zone, slow_score: 1, died: self.now, last_heartbeat: self.now };
        self.stores.insert(id, store);
    }

    pub(crate) fn kill(&mut self, id: u64) {
        let now = self.now;
        let store = self.stores.get_mut(&id).expect("a store");
        (store.alive, store.died) = (false, now);
    }

    pub(crate) fn revive(&mut self, id: u64) {
        self.stores.get_mut(&id).expect("a store").alive = true;
    }

    pub(crate) fn configure(&mut self, change: impl FnOnce(&mut ScheduleConfig)) {
        let mut config = self.scheduler.config().clone();
        change(&mut config);
        self.scheduler.set_config(config);
    }

    pub(crate) fn pause(&mut self, name: &str, time: Duration) {
        let period = base::UnixTime(self.now.0)..base::UnixTime((self.now + time).0);
        self.configure(|config| config.pauses.extend([(name.to_owned(), period)]));
        self.scheduler.load_pauses(self.now, base::UnixTime(self.now.0));
    }

    /// Replaces PD's leader by one that knows only the settings, the rules and the regions' metadata.
    pub(crate) fn change_pd_leader(&mut self) {
        let rules = pd_core::schedule::rules::PlacementRules::new(self.scheduler.rules().set().clone());
        self.scheduler = Scheduler::new(self.scheduler.config().clone(), self.now);
        self.scheduler.set_rules(rules);
        self.scheduler.load_pauses(self.now, base::UnixTime(self.now.0));
        for region in std::mem::take(&mut self.region_tree).iter() {
            self.region_tree.report(&region.meta).expect("the regions do not overlap");
        }
        self.operators_created = 0;
    }

    pub(crate) fn run_for(&mut self, time: Duration) -> Checked {
        let end = self.now + time;
        while self.now < end {
            self.step()?;
        }
        Ok(())
    }

    /// Runs until no operator is running and none was created for `QUIET`.
    pub(crate) fn run_until_quiet(&mut self, longest: Duration) -> Checked {
        let end = self.now + longest;
        self.last_created = self.now;
        while self.now.since(self.last_created) < QUIET || self.scheduler.controller().operators().next().is_some() {
            self.step()?;
            if self.now >= end {
                return Err(format!("scheduling does not terminate: {:?}", self.scheduler.controller().counts()));
            }
        }
        // The influence is the pending effect of the running operators on each store.
        let influence = &self.scheduler.controller().influence;
        if influence.is_empty() { Ok(()) } else { Err(format!("influence remains without operators: {influence:?}")) }
    }

    /// Scatters every region, as one group.
    pub(crate) fn scatter(&mut self) -> Checked {
        let ids: Vec<u64> = self.regions.keys().copied().collect();
        for id in ids {
            let command = loop {
                match self.scheduler.scatter(self.now, &self.region_tree, id, ScatterOptions::of("all")) {
                    Ok(command) => break command,
                    Err(pd_core::schedule::AdmitError::NoIds | pd_core::schedule::AdmitError::Busy(_)) => {
                        self.step()?
                    }
                    Err(refused) => return Err(format!("region {id} is not scattered: {refused}")),
                }
            };
            command.into_iter().for_each(|command| self.send(command));
        }
        Ok(())
    }

    /// Returns the number of operators created so far with `name`, or of all if `name` is empty.
    pub(crate) fn created(&self, name: &str) -> u64 {
        let counts = self.scheduler.controller().counts().iter();
        counts
            .filter(|((desc, event), _)| *event == "create" && (name.is_empty() || *desc == name))
            .map(|(_, n)| n)
            .sum()
    }

    fn step(&mut self) -> Checked {
        self.now = self.now + STEP;
        self.heartbeat_stores();
        self.elect();
        self.deliver()?;
        self.report();
        if self.now >= self.next_tick {
            let output = self.scheduler.tick(self.now, &self.region_tree, &mut self.prng);
            self.next_tick = self.now + output.wait;
            output.commands.into_iter().for_each(|command| self.send(command));
        }
        let wanted = self.scheduler.controller().ids_wanted() as u64;
        if wanted > 0 {
            self.scheduler.controller_mut().add_ids(self.next_id..self.next_id + wanted);
            self.next_id += wanted;
        }
        let created = self.created("");
        if created > self.operators_created {
            (self.operators_created, self.last_created) = (created, self.now);
        }
        Ok(())
    }

    fn heartbeat_stores(&mut self) {
        let (now, fault) = (self.now, self.fault);
        let mut views = BTreeMap::new();
        for (id, store) in &mut self.stores {
            if store.alive && now.since(store.last_heartbeat) >= STORE_HEARTBEAT_INTERVAL {
                store.last_heartbeat = now;
            }
            let mut labels = BTreeMap::new();
            if fault != Some(Fault::NoLabels) {
                labels.insert("zone".to_owned(), format!("z{}", store.zone));
            }
            let last_heartbeat =
                if fault == Some(Fault::DeadStoresSendHeartbeats) { now } else { store.last_heartbeat };
            let (capacity, available) = (1 << 40, 1 << 39);
            let view = StoreView {
                id: *id,
                state: store.state,
                last_heartbeat,
                silent_before: Duration::ZERO,
                has_reported: true,
                labels,
                capacity,
                available,
                slow_score: store.slow_score,
                ..StoreView::default()
            };
            views.insert(*id, view);
        }
        self.scheduler.set_stores(views);
    }

    fn is_alive(&self, peer: &Peer) -> bool {
        self.stores.get(&peer.store_id).is_some_and(|store| store.alive && store.state != StoreState::Tombstone)
    }

    /// Returns whether the voters have a live quorum; in a joint configuration, both sets of voters.
    fn has_quorum(&self, peers: &[Peer], pending: &BTreeMap<u64, Instant>) -> bool {
        let majority = |roles: [PeerRole; 2]| {
            let voters: Vec<&Peer> = peers.iter().filter(|peer| roles.contains(&peer.role())).collect();
            let eligible = voters.iter().filter(|peer| self.is_alive(peer) && !pending.contains_key(&peer.id)).count();
            eligible * 2 > voters.len()
        };
        majority([PeerRole::Voter, PeerRole::DemotingVoter]) && majority([PeerRole::Voter, PeerRole::IncomingVoter])
    }

    fn elect(&mut self) {
        let ids: Vec<u64> = self.regions.keys().copied().collect();
        for id in ids {
            let region = &self.regions[&id];
            let leader = region.meta.peers.iter().find(|peer| Some(peer.id) == region.leader);
            let lost = leader.is_none_or(|leader| !self.is_alive(leader));
            let churns = self.prng.one_in(self.leader_churn);
            let quorum = self.has_quorum(&region.meta.peers, &region.pending);
            let eligible = |peer: &&Peer| {
                peer.role() != PeerRole::Learner && self.is_alive(peer) && !region.pending.contains_key(&peer.id)
            };
            let eligible: Vec<Peer> = region.meta.peers.iter().filter(eligible).copied().collect();
            let waited = self.now.since(region.leaderless_since) >= ELECTION;
            let (now, chosen) = (self.now, self.prng.pick(&eligible).copied());
            let region = self.regions.get_mut(&id).expect("a region");
            if lost && region.leader.is_some() {
                (region.leader, region.leaderless_since) = (None, now);
            } else if quorum && (churns || (region.leader.is_none() && waited)) {
                region.leader = chosen.map(|peer| peer.id);
                region.term += 1;
                region.next_report = now;
            }
        }
    }

    fn report(&mut self) {
        let due: Vec<u64> =
            self.regions.iter().filter(|(_, region)| region.next_report <= self.now).map(|(id, _)| *id).collect();
        for id in due {
            let now = self.now;
            let lost = self.prng.one_in(self.loss);
            let random_size = (self.fault == Some(Fault::RandomSizes)).then(|| self.prng.range(1, 2_000));
            let region = self.regions.get_mut(&id).expect("a region");
            region.next_report = now + REGION_HEARTBEAT_INTERVAL;
            region.pending.retain(|_, until| *until > now);
            if let Some(next) = region.pending.values().min() {
                region.next_report = region.next_report.min(*next);
            }
            let region = &self.regions[&id];
            let Some(leader) = region.meta.peers.iter().find(|peer| Some(peer.id) == region.leader) else { continue };
            if lost {
                continue;
            }
            let down = region.meta.peers.iter().filter_map(|peer| {
                let store = self.stores.get(&peer.store_id).filter(|store| !store.alive)?;
                let silent = now.since(store.died);
                let down_seconds = silent.as_secs();
                (silent >= PEER_DOWN).then_some(pdpb::PeerStats { peer: Some(*peer), down_seconds })
            });
            let pending = region.meta.peers.iter().filter(|peer| region.pending.contains_key(&peer.id));
            let request = pdpb::RegionHeartbeatRequest {
                region: Some(region.meta.clone()),
                leader: Some(*leader),
                down_peers: down.collect(),
                pending_peers: pending.copied().collect(),
                approximate_size: random_size.unwrap_or(region.size_mib) << 20,
                approximate_keys: 100,
                term: region.term,
                ..Default::default()
            };
            let Ok(update) = self.region_tree.heartbeat(&request, 0) else { continue };
            update.overlapped.iter().for_each(|removed| self.scheduler.region_removed(now, *removed));
            if let Some(command) = self.scheduler.heartbeat(now, &self.region_tree, id) {
                self.send(command);
            }
        }
    }

    fn send(&mut self, command: ScheduleCommand) {
        self.commands_sent += 1;
        if !self.prng.one_in(self.loss) {
            let delay = Duration::from_millis(self.prng.below(3_000));
            self.in_flight.push((self.now + delay, command));
        }
    }

    fn deliver(&mut self) -> Checked {
        let now = self.now;
        let (due, later) = std::mem::take(&mut self.in_flight).into_iter().partition(|(at, _)| *at <= now);
        self.in_flight = later;
        let due: Vec<(Instant, ScheduleCommand)> = due;
        due.into_iter().try_for_each(|(_, command)| self.execute(&command.message))
    }

    fn execute(&mut self, command: &RegionHeartbeatResponse) -> Checked {
        let Some(region) = self.regions.get(&command.region_id) else { return Ok(()) };
        let is_leader = region.leader.is_some() && command.target_peer.map(|peer| peer.id) == region.leader;
        let fresh = command.region_epoch == region.meta.region_epoch;
        if !is_leader || !fresh || !self.has_quorum(&region.meta.peers, &region.pending) {
            return Ok(());
        }
        let id = command.region_id;
        if let Some(change) = &command.change_peer_v2 {
            return self.change_peers(id, &change.changes);
        }
        if let Some(to) = command.transfer_leader.as_ref().and_then(|transfer| transfer.peer) {
            self.transfer(id, &to);
        }
        if let Some(target) = command.merge.as_ref().and_then(|merge| merge.target.as_ref()) {
            self.merge(id, target.id)?;
        }
        command.split_region.iter().flat_map(|split| &split.keys).for_each(|key| self.split(id, key));
        Ok(())
    }

    /// Gives the keys below `key` to a new region.
    pub(crate) fn split(&mut self, id: u64, key: &bytes::Bytes) {
        let region = self.regions.get_mut(&id).expect("a region");
        region.meta.region_epoch.as_mut().expect("an epoch").version += 1;
        region.next_report = self.now;
        let mut left = region.clone();
        (left.meta.id, left.meta.end_key, region.meta.start_key) = (self.next_id, key.clone(), key.clone());
        self.scheduler.regions_split(self.now, [id, self.next_id]);
        self.regions.insert(self.next_id, left);
        self.next_id += 1;
    }

    fn transfer(&mut self, id: u64, to: &Peer) {
        let (now, alive) = (self.now, self.is_alive(to));
        let region = self.regions.get_mut(&id).expect("a region");
        let votes = region.meta.peers.iter().any(|peer| peer.id == to.id && peer.role() != PeerRole::Learner);
        if alive && votes && !region.pending.contains_key(&to.id) && self.fault != Some(Fault::IgnoreTransfers) {
            region.leader = Some(to.id);
            region.term += 1;
            region.next_report = now;
        }
    }

    /// Ignores the changes that a store would reject. A change that loses the quorum fails the check.
    fn change_peers(&mut self, id: u64, changes: &[pdpb::ChangePeer]) -> Checked {
        let snapshot = self.now + Duration::from_millis(500 + self.prng.below(20_000));
        let now = self.now;
        let region = &self.regions[&id];
        let mut peers = region.meta.peers.clone();
        let mut pending = region.pending.clone();
        let joint = |peer: &Peer| matches!(peer.role(), PeerRole::IncomingVoter | PeerRole::DemotingVoter);
        let is_joint = peers.iter().any(joint);
        let mut count = changes.len() as u64;
        match changes {
            [] => {
                let leader = peers.iter().find(|peer| Some(peer.id) == region.leader);
                if leader.is_some_and(|leader| leader.role() == PeerRole::DemotingVoter) {
                    return Ok(());
                }
                count = peers.iter().filter(|peer| joint(peer)).count() as u64;
                for peer in &mut peers {
                    match peer.role() {
                        PeerRole::IncomingVoter => peer.set_role(PeerRole::Voter),
                        PeerRole::DemotingVoter => peer.set_role(PeerRole::Learner),
                        _ => {}
                    }
                }
            }
            _ if is_joint => return Ok(()),
            [change] => {
                let peer = change.peer.expect("a change has a peer");
                let known = peers.iter().position(|known| known.store_id == peer.store_id);
                match (change.change_type(), known) {
                    (ConfChangeType::AddLearnerNode, None) if self.fault != Some(Fault::IgnoreAdds) => {
                        if peer.id == 0 {
                            return Err(format!("region {id}: a new peer has no id"));
                        }
                        peers.push(peer);
                        pending.insert(peer.id, snapshot);
                    }
                    (ConfChangeType::AddLearnerNode, Some(index))
                        if peers[index].id == peer.id && region.leader != Some(peer.id) =>
                    {
                        peers[index].set_role(PeerRole::Learner);
                    }
                    (ConfChangeType::AddNode, Some(index)) if peers[index].id == peer.id => {
                        peers[index].set_role(PeerRole::Voter);
                    }
                    (ConfChangeType::RemoveNode, Some(index))
                        if peers[index].id == peer.id
                            && region.leader != Some(peer.id)
                            && self.fault != Some(Fault::IgnoreRemovals) =>
                    {
                        peers.remove(index);
                    }
                    _ => return Ok(()),
                }
            }
            changes => {
                for change in changes {
                    let peer = change.peer.expect("a change has a peer");
                    let Some(known) = peers.iter_mut().find(|known| known.id == peer.id) else { return Ok(()) };
                    match change.change_type() {
                        ConfChangeType::AddNode => known.set_role(PeerRole::IncomingVoter),
                        ConfChangeType::AddLearnerNode => known.set_role(PeerRole::DemotingVoter),
                        ConfChangeType::RemoveNode => {
                            return Err(format!("region {id}: a joint change removes a peer"));
                        }
                    }
                }
            }
        }
        if !self.has_quorum(&peers, &pending) {
            return Err(format!("region {id} has lost its quorum: {peers:?} by {changes:?}"));
        }
        let region = self.regions.get_mut(&id).expect("a region");
        (region.meta.peers, region.pending, region.next_report) = (peers, pending, now);
        region.meta.region_epoch.as_mut().expect("an epoch").conf_ver += count;
        Ok(())
    }

    fn merge(&mut self, source: u64, target: u64) -> Checked {
        let Some(other) = self.regions.get(&target) else { return Ok(()) };
        let stores =
            |region: &Region| -> BTreeSet<u64> { region.meta.peers.iter().map(|peer| peer.store_id).collect() };
        let region = &self.regions[&source];
        if stores(region) != stores(other) {
            return Err(format!("regions {source} and {target} are to be merged from different stores"));
        }
        let in_front = region.meta.end_key == other.meta.start_key && !region.meta.end_key.is_empty();
        let behind = other.meta.end_key == region.meta.start_key && !other.meta.end_key.is_empty();
        if !in_front && !behind {
            return Err(format!("regions {source} and {target} are not adjacent"));
        }
        let removed = self.regions.remove(&source).expect("a region");
        let (now, version) = (self.now, |region: &Region| region.meta.region_epoch.map_or(0, |epoch| epoch.version));
        let region = self.regions.get_mut(&target).expect("a region");
        let newer = version(&removed).max(version(region)) + 1;
        if in_front {
            region.meta.start_key = removed.meta.start_key;
        } else {
            region.meta.end_key = removed.meta.end_key;
        }
        region.meta.region_epoch.as_mut().expect("an epoch").version = newer;
        region.size_mib += removed.size_mib;
        region.next_report = now;
        Ok(())
    }
}
