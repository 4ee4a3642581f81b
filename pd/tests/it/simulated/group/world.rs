//! The simulated machines of the group and its clients, and the faults injected into them.

use super::clients::{self, Observed};
use crate::simulated::empty_world;
use crate::simulated::rpc::http_request;
use base::Prng;
use executor::sim::{Sim, SimNode};
use futures_util::FutureExt as _;
use pd::{GroupError, PdConfig, PdError, PdServer};
use pd_core::raft::Faults;
use std::assert_matches;
use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

/// Number of machines for members, initial or added later.
pub(crate) const SLOTS: usize = 5;

fn initial_members(seed: u64) -> usize {
    if seed % 3 == 2 { 5 } else { 3 }
}

pub(crate) fn address(index: usize) -> String {
    format!("10.0.0.{}:2379", index + 1)
}

pub(crate) fn addresses() -> Vec<String> {
    (0..SLOTS).map(address).collect()
}

/// Returns the name of a slot's member in the given generation.
fn name(index: usize, generation: u32) -> String {
    format!("pd-{index}-{generation}")
}

fn pairs<'a>(hit: &'a [usize], others: &'a [usize]) -> impl Iterator<Item = (usize, usize)> + 'a {
    hit.iter().flat_map(|index| others.iter().map(|other| (*index, *other)))
}

/// The state of one member machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Slot {
    /// Number of earlier members in this slot. Each generation has its own data directory.
    generation: u32,
    /// Whether the slot has a member, as far as that member knows.
    is_occupied: bool,
}

pub(crate) struct World {
    pub(crate) sim: Sim,
    pub(crate) observed: Rc<Observed>,
    members: Vec<SimNode>,
    slots: Rc<RefCell<[Slot; SLOTS]>>,
    clients: Vec<SimNode>,
    faults: Faults,
    /// The member that most recently reported being the leader.
    leader: Rc<Cell<usize>>,
    seed: u64,
    journal_bytes: u64,
    down: RefCell<Vec<usize>>,
}

impl World {
    pub(crate) fn new(seed: u64, faults: Faults) -> World {
        let mut prng = Prng::new(seed);
        let sim = empty_world(seed, &mut prng);
        let node = |kind: &str, index: usize, ip: usize| {
            let ip = format!("10.0.0.{ip}").parse().expect("an address");
            sim.add_node(&format!("{kind}-{index}"), ip)
        };
        let members = (0..SLOTS).map(|index| node("pd", index, index + 1)).collect();
        let slot = |index| Slot { generation: 0, is_occupied: index < initial_members(seed) };
        let clients = (0..2).map(|index| node("client", index, index + 11)).collect();
        // Small journals exercise images, log truncation and snapshots.
        let journal_bytes = if prng.one_in(2) { 256 << 10 } else { 4 << 20 };
        World {
            sim,
            observed: Rc::default(),
            members,
            slots: Rc::new(RefCell::new(std::array::from_fn(slot))),
            clients,
            faults,
            leader: Rc::default(),
            seed,
            journal_bytes,
            down: RefCell::default(),
        }
    }

    pub(crate) fn start_all(&self) {
        self.occupied().into_iter().for_each(|index| self.start(index));
    }

    pub(crate) fn occupied(&self) -> Vec<usize> {
        (0..SLOTS).filter(|index| self.slots.borrow()[*index].is_occupied).collect()
    }

    pub(crate) fn start(&self, index: usize) {
        let (faults, leader, journal_bytes) = (self.faults, Rc::clone(&self.leader), self.journal_bytes);
        let initial_count = initial_members(self.seed);
        let (slots, generation) = (Rc::clone(&self.slots), self.slots.borrow()[index].generation);
        self.sim.start(self.members[index], 1, move |_| {
            let (leader, slots) = (Rc::clone(&leader), Rc::clone(&slots));
            let first = |index: usize| (name(index, 0), format!("http://{}", address(index)));
            let is_first = index < initial_count && generation == 0;
            let initial_cluster = if is_first { (0..initial_count).map(first).collect() } else { Vec::new() };
            let join = if is_first { Vec::new() } else { addresses() };
            Box::pin(async move {
                let mut config = PdConfig {
                    listen: address(index).parse().expect("an address"),
                    data_dir: PathBuf::from(format!("/pd-{generation}")),
                    name: name(index, generation),
                    initial_cluster,
                    join,
                    faults,
                    ..PdConfig::default()
                };
                config.journal.file_bytes = journal_bytes;
                let free_slot = || slots.borrow_mut()[index].is_occupied = false;
                let mut server = loop {
                    match PdServer::start(config.clone()).await {
                        Ok(server) => break server,
                        // The group cannot accept a new member right now.
                        Err(PdError::Join(_)) => executor::sleep(Duration::from_millis(100)).await,
                        Err(PdError::Group(GroupError::Removed)) => return free_slot(),
                        Err(error) => panic!("member {index} does not start: {error}"),
                    }
                };
                {
                    let mut stop = std::pin::pin!(executor::shutdown_signal().fuse());
                    loop {
                        if server.is_leader() {
                            leader.set(index);
                        }
                        futures_util::select_biased! {
                            () = stop => break,
                            error = server.failed().fuse() => {
                                assert_matches!(error, PdError::Removed, "member {index} fails: {error}");
                                return free_slot();
                            }
                            () = executor::sleep(Duration::from_millis(20)).fuse() => {}
                        }
                    }
                }
                server.stop().await.expect("the member stops");
            })
        });
    }

    pub(crate) fn start_clients(&self) {
        for (index, client) in self.clients.iter().enumerate() {
            self.sim.spawn_on(*client, clients::take_timestamps(Rc::clone(&self.observed)));
            self.sim.spawn_on(*client, clients::take_ids(Rc::clone(&self.observed)));
            self.sim.spawn_on(*client, clients::write_keys(Rc::clone(&self.observed), index as u64));
        }
        self.sim.spawn_on(self.clients[0], clients::register_stores(Rc::clone(&self.observed)));
        self.sim.spawn_on(self.clients[1], clients::change_settings(Rc::clone(&self.observed)));
        self.sim.spawn_on(self.clients[0], clients::watch_keys(Rc::clone(&self.observed)));
        self.sim.spawn_on(self.clients[1], clients::read_keys(Rc::clone(&self.observed)));
    }

    /// Injects one fault, and for some kinds also heals it. With five members it may hit two.
    pub(crate) fn inject_fault(&self, prng: &mut Prng) {
        let sim = &self.sim;
        for index in self.down.take() {
            self.start(index);
        }
        let occupied = self.occupied();
        let any = occupied[prng.below(occupied.len() as u64) as usize];
        let leader = Some(self.leader.get()).filter(|index| occupied.contains(index)).unwrap_or(any);
        let kind = prng.below(20);
        let first = if matches!(kind, 1 | 2 | 8 | 17) { any } else { leader };
        let second = if occupied.len() == 5 && prng.one_in(2) { occupied[prng.below(5) as usize] } else { first };
        let (hit, others): (Vec<usize>, Vec<usize>) =
            occupied.iter().partition(|index| [first, second].contains(index));
        match kind {
            0 => self.power_off(&hit),
            1 => hit.iter().for_each(|index| {
                sim.kill_process(self.members[*index]);
                self.start(*index);
            }),
            2 => {
                hit.iter().for_each(|index| sim.kill(self.members[*index]));
                sim.run_for(Duration::from_millis(prng.below(300)));
                hit.iter().for_each(|index| self.start(*index));
            }
            3 => {
                occupied.iter().for_each(|index| sim.kill(self.members[*index]));
                sim.run_for(Duration::from_millis(prng.below(500)));
                self.start_all();
            }
            4 => self.members.iter().for_each(|member| {
                sim.step_clock(*member, prng.below(40_000_000_000) as i64 - 20_000_000_000);
            }),
            5 | 6 => {
                // Partition the leader, and perhaps another member, from the rest. Some clients still reach it.
                pairs(&hit, &others).for_each(|(index, other)| sim.partition(self.members[index], self.members[other]));
                if prng.one_in(2) {
                    hit.iter().for_each(|index| sim.partition(self.members[*index], self.clients[1]));
                }
                sim.run_for(Duration::from_millis(prng.below(4_000)));
                sim.heal_all();
            }
            7 => {
                pairs(&hit, &others)
                    .for_each(|(index, other)| sim.partition_one_way(self.members[other], self.members[index]));
                sim.run_for(Duration::from_millis(prng.below(4_000)));
                sim.heal_all();
            }
            8 => {
                hit.iter().for_each(|index| sim.isolate(self.members[*index]));
                sim.run_for(Duration::from_millis(prng.below(4_000)));
                sim.heal_all();
            }
            9 if prng.one_in(2) => {
                let pause = Duration::from_millis(prng.below(3_000));
                hit.iter().for_each(|index| sim.pause(self.members[*index], pause));
            }
            9 => self.pause_through_election(prng, &hit, &others),
            10 => {
                hit.iter().for_each(|index| sim.step_clock(self.members[*index], 20_000_000_000));
                sim.run_for(Duration::from_millis(prng.below(3_000)));
                self.power_off(&hit);
            }
            11 => {
                let generation = self.slots.borrow()[any].generation;
                let path = if prng.one_in(2) {
                    "/pd/api/v1/leader/resign".to_owned()
                } else {
                    format!("/pd/api/v1/leader/transfer/{}", name(any, generation))
                };
                sim.spawn_on(
                    self.clients[0],
                    async move { drop(http_request(&address(any), "POST", &path, "").await) },
                );
            }
            16 | 17 => self.stall_disks(prng, &hit),
            18 => self.stall_disks(prng, &occupied),
            19 => hit.iter().for_each(|index| sim.step_clock(self.members[*index], -3_600_000_000_000)),
            _ => self.change_members(prng, any, occupied.len()),
        }
    }

    /// Slows down or nearly hangs the disks of `hit` for a while. A member may lose power before its write finishes.
    fn stall_disks(&self, prng: &mut Prng, hit: &[usize]) {
        let delay = Duration::from_millis(100 + prng.below(2_000));
        hit.iter().for_each(|index| self.sim.disk(self.members[*index]).slow(delay));
        self.sim.run_for(Duration::from_millis(prng.below(4_000)));
        hit.iter().for_each(|index| self.sim.disk(self.members[*index]).slow(Duration::ZERO));
        if prng.one_in(4) {
            self.power_off(&hit[..1]);
        }
        self.sim.run_for(delay * 2);
    }

    /// Powers the members off until the next fault.
    fn power_off(&self, hit: &[usize]) {
        hit.iter().for_each(|index| self.sim.kill(self.members[*index]));
        self.down.borrow_mut().extend(hit);
    }

    /// Pauses the leader, and perhaps another member, while the others elect a new leader and serve. It resumes unaware
    /// of that, with pending requests from clients that can reach no other member.
    fn pause_through_election(&self, prng: &mut Prng, hit: &[usize], others: &[usize]) {
        pairs(hit, others).for_each(|(index, other)| self.sim.partition(self.members[index], self.members[other]));
        others.iter().for_each(|other| self.sim.partition(self.clients[1], self.members[*other]));
        let pause = Duration::from_millis(1_500 + prng.below(1_500));
        hit.iter().for_each(|index| self.sim.pause(self.members[*index], pause));
        self.sim.run_for(pause + Duration::from_millis(prng.below(1_500)));
        self.sim.heal_all();
    }

    /// Adds or removes a member, regardless of other faults.
    fn change_members(&self, prng: &mut Prng, any: usize, occupied: usize) {
        let free = (0..SLOTS)
            .find(|index| !self.slots.borrow()[*index].is_occupied && !self.sim.running(self.members[*index]));
        match free {
            Some(index) if prng.below(SLOTS as u64) >= occupied as u64 - 1 => {
                let mut slots = self.slots.borrow_mut();
                slots[index] = Slot { generation: slots[index].generation + 1, is_occupied: true };
                drop(slots);
                self.start(index);
            }
            _ => {
                let path = format!("/pd/api/v1/members/name/{}", name(any, self.slots.borrow()[any].generation));
                let observed = Rc::clone(&self.observed);
                self.sim.spawn_on(self.clients[0], async move {
                    let response = http_request(&address(any), "DELETE", &path, "").await;
                    observed
                        .removed
                        .set(observed.removed.get() + u64::from(response.is_some_and(|(status, _)| status == 200)));
                });
            }
        }
    }

    /// Heals the network and starts all stopped members.
    pub(crate) fn stop_faults(&self) {
        self.sim.heal_all();
        for index in self.occupied() {
            if !self.sim.running(self.members[index]) {
                self.start(index);
            }
        }
        self.down.take();
    }

    /// Checks that all acknowledged writes survive a power failure of all members.
    pub(crate) fn check(&self) {
        self.clients.iter().for_each(|client| self.sim.kill(*client));
        self.occupied().iter().for_each(|index| self.sim.kill(self.members[*index]));
        self.start_all();
        // Let removed members learn of their removal.
        self.sim.run_for(Duration::from_secs(5));
        let (observed, members) = (Rc::clone(&self.observed), self.occupied());
        let done = self.sim.block_on(self.clients[0], clients::check_all(observed, members), Duration::from_secs(60));
        assert!(done.is_some(), "seed {}: the group does not respond", self.seed);
    }
}
