//! The model's nodes, disks and network.

use base::{Instant, Prng};
use bytes::{Bytes, BytesMut};
use pd_core::kv::{Change, Record};
use pd_core::raft::{
    Faults, MemberChange, MemberRecord, MemberRole, Membership, Node, NodeConfig, Output, PersistentState, Snapshot,
    Stage, Write,
};
use pd_core::state::State;
use raftstore::RaftConfig;
use raftstore::eraftpb::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Number of initial members.
const MEMBERS: usize = 3;
/// Maximum number of members at a time. The slot of a removed member may be reused.
const SLOTS: usize = 5;
const GROUP: u64 = 77;
/// Time that the group gets to recover after the last fault.
const RECOVERY_MS: u64 = 8_000;

/// The state that survives a crash.
#[derive(Default)]
struct Disk {
    image: Option<Bytes>,
    records: Vec<Bytes>,
}

/// One member's disk, and its node while it runs.
struct Slot {
    /// The member id; 0 if the slot is free.
    id: u64,
    disk: Disk,
    node: Option<Node>,
    /// The write in flight, and when it finishes.
    writing: Option<(u64, Write)>,
    /// When the member restarts, or resumes after a pause.
    asleep_until: u64,
    /// The time of the member's next Raft tick.
    tick_at: u64,
    leader_term: Option<u64>,
}

#[allow(clippy::large_enum_variant, reason = "messages are the common case")]
enum Packet {
    Raft(Message),
    Snapshot(Snapshot),
}

/// A step of a scripted fault.
enum Step {
    /// Partitions two members from each other.
    Cut(usize, usize),
    /// Partitions two members and restarts the first at the same time.
    CutAndRestart(usize, usize),
}

pub(crate) struct World {
    prng: Prng,
    seed: u64,
    faults: Faults,
    tick_ms: u64,
    /// Whether the membership changes, which it does for odd seeds.
    has_changes: bool,
    slots: Vec<Slot>,
    /// The last allocated member id.
    ids: u64,
    /// Pending membership changes, by proposer slot and proposal id.
    changes: BTreeMap<(usize, u64), MemberChange>,
    conf_changes_done: u64,
    /// The slot reserved for a joining member, and the proposer slot and id of its proposal.
    joiner: Option<(usize, usize, u64)>,
    now_ms: u64,
    /// Packets in flight with their sender and receiver slots, by arrival time and packet number.
    in_flight: BTreeMap<(u64, u64), (usize, usize, Packet)>,
    sent: u64,
    /// The (sender, receiver) slots between which packets are dropped.
    blocked: BTreeSet<(usize, usize)>,
    /// When the network faults end.
    heal_at: u64,
    /// No member proposes before this time.
    quiet_until: u64,
    /// The remaining steps of a scripted fault with their times, last first. No other fault is injected meanwhile.
    plan: Vec<(u64, Step)>,
    proposals: BTreeSet<(usize, u64)>,
    last_proposal_id: u64,
    acknowledged: BTreeSet<u64>,
    snapshots: u64,
    slow_disks: bool,
}

fn key(proposal: u64) -> Bytes {
    Bytes::from(format!("/k/{proposal}"))
}

fn change(proposal: u64) -> Bytes {
    let revision = i64::try_from(proposal).expect("small") + 1;
    let record = Record {
        value: Bytes::from_static(b"v"),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: 0,
    };
    let mut bytes = BytesMut::new();
    Change::Put { key: key(proposal), record }.encode(&mut bytes);
    bytes.freeze()
}

impl World {
    pub(crate) fn new(seed: u64, faults: Faults) -> World {
        let mut prng = Prng::new(seed ^ 0x9D_1E57);
        let slot = |index| Slot {
            id: if index < MEMBERS { index as u64 + 1 } else { 0 },
            disk: Disk::default(),
            node: None,
            writing: None,
            asleep_until: 0,
            tick_at: 0,
            leader_term: None,
        };
        World {
            slots: (0..SLOTS).map(slot).collect(),
            slow_disks: prng.one_in(3),
            prng,
            seed,
            faults,
            tick_ms: tick_ms(seed),
            has_changes: !seed.is_multiple_of(2),
            ids: MEMBERS as u64,
            changes: BTreeMap::new(),
            conf_changes_done: 0,
            joiner: None,
            now_ms: 1_000,
            in_flight: BTreeMap::new(),
            sent: 0,
            blocked: BTreeSet::new(),
            heal_at: 0,
            quiet_until: 0,
            plan: Vec::new(),
            proposals: BTreeSet::new(),
            last_proposal_id: 0,
            acknowledged: BTreeSet::new(),
            snapshots: 0,
        }
    }

    pub(crate) fn counts(&self) -> Counts {
        Counts {
            acknowledged: self.acknowledged.len() as u64,
            snapshots: self.snapshots,
            conf_changes_done: self.conf_changes_done,
        }
    }

    fn occupied(&self) -> Vec<usize> {
        (0..SLOTS).filter(|index| self.slots[*index].id != 0).collect()
    }

    fn slot_of(&self, id: u64) -> Option<usize> {
        (0..SLOTS).find(|index| self.slots[*index].id == id)
    }

    fn now(&self) -> Instant {
        Instant(self.now_ms * 1_000_000)
    }

    /// Advances the world by one millisecond.
    pub(crate) fn step(&mut self, inject_faults: bool) {
        self.now_ms += 1;
        if inject_faults && !self.follow_plan() {
            self.inject_fault();
        }
        if self.now_ms >= self.heal_at {
            self.blocked.clear();
        }
        self.deliver(inject_faults);
        if inject_faults && self.has_changes && self.prng.one_in(500) {
            self.change_members();
        }
        for index in self.occupied() {
            self.run_member(index, inject_faults);
        }
        self.check_leases();
    }

    fn inject_fault(&mut self) {
        if !self.prng.one_in(300) {
            return;
        }
        let occupied = self.occupied();
        let victim = occupied[self.prng.below(occupied.len() as u64) as usize];
        let leader = occupied.iter().copied().find(|index| self.slots[*index].leader_term.is_some()).unwrap_or(victim);
        let others: Vec<usize> = occupied.iter().copied().filter(|index| *index != leader).collect();
        let other = others.get(victim % others.len().max(1)).copied().unwrap_or(victim);
        match self.prng.below(10) {
            0 => self.crash(victim),
            1 => self.crash(leader),
            2 => {
                // The leader is isolated, and another member restarts at the same time.
                others.iter().for_each(|index| self.block(leader, *index));
                let restarted = self.prng.below(others.len().max(1) as u64) as usize;
                others.get(restarted).into_iter().for_each(|index| self.crash(*index));
            }
            3 => {
                self.block(victim, other);
            }
            4 => {
                self.blocked.insert((leader, victim));
                self.heal_at = self.now_ms + self.prng.range(100, 3_000);
            }
            5 => others.iter().for_each(|index| self.block(leader, *index)),
            6 => self.slots[leader].asleep_until = self.now_ms + self.prng.range(50, 2_500),
            7 => occupied.iter().for_each(|index| self.crash(*index)),
            8 if others.len() == 2 => {
                // One follower is cut off from the leader for longer than the election timeout. Then the other
                // follower, which has been rejecting its votes, restarts and forgets the leader.
                let (first, second) = (others[0], others[1]);
                let restart_at = self.now_ms + self.prng.range(1_200, 2_000);
                self.plan = vec![
                    (restart_at, Step::CutAndRestart(second, leader)),
                    (self.now_ms + 300, Step::Cut(leader, first)),
                ];
                self.quiet_until = restart_at + 600;
            }
            _ => {
                let (now, to) = (self.now(), self.slots[victim].id);
                if let Some(node) = self.slots[leader].node.as_mut() {
                    node.transfer_leader(now, (victim != leader).then_some(to));
                }
            }
        }
    }

    /// Proposes at the leader to add, remove or promote a member.
    fn change_members(&mut self) {
        let Some(leader) = self.occupied().into_iter().find(|index| self.slots[*index].leader_term.is_some()) else {
            return;
        };
        let node = self.slots[leader].node.as_ref().expect("the leader runs");
        if self.joiner.is_some_and(|(_, index, _)| index != leader) {
            // The proposer is no longer the leader, so the outcome will not be reported.
            self.joiner = None;
        }
        let membership = node.membership().clone();
        let voters = membership.voters().count() as u64;
        let others: Vec<u64> =
            membership.members().iter().map(|member| member.id).filter(|id| *id != self.slots[leader].id).collect();
        let change = if let Some(id) = node.promotable_learner() {
            MemberChange::Promote { id }
        } else if self.prng.below(6) >= voters && self.joiner.is_none() {
            let Some(free) = (0..SLOTS).find(|index| self.slots[*index].id == 0) else { return };
            self.ids += 1;
            self.joiner = Some((free, leader, self.last_proposal_id + 1));
            let id = self.ids;
            MemberChange::Add { id, name: format!("m{id}"), url: format!("http://m{id}"), joining: true }
        } else if others.is_empty() {
            return;
        } else {
            MemberChange::Remove { id: others[self.prng.below(others.len() as u64) as usize] }
        };
        self.last_proposal_id += 1;
        self.changes.insert((leader, self.last_proposal_id), change.clone());
        self.slots[leader].node.as_mut().expect("the leader runs").propose_change(self.last_proposal_id, &change);
    }

    fn finish_change(&mut self, index: usize, proposal: u64, is_done: bool) {
        // A change that was proposed before a crash has no entry.
        let Some(change) = self.changes.remove(&(index, proposal)) else { return };
        let membership = self.slots[index].node.as_ref().expect("running").membership().clone();
        self.conf_changes_done += u64::from(is_done);
        if let MemberChange::Add { id, .. } = change
            && let Some((free, _, _)) = self.joiner.take_if(|joiner| (joiner.1, joiner.2) == (index, proposal))
            && is_done
        {
            // The new member starts with an empty disk.
            let stored = PersistentState::joining(id, membership);
            let slot = &mut self.slots[free];
            slot.id = id;
            slot.disk = Disk::default();
            slot.asleep_until = self.now_ms + 10;
            slot.node = Some(Node::new(config(self.seed, self.faults), stored).expect("a valid initial state"));
            slot.tick_at = self.now_ms + 50;
        }
    }

    /// Runs the next scripted step if it is due. Returns false if no scripted fault is active.
    fn follow_plan(&mut self) -> bool {
        let Some((due, _)) = self.plan.last() else { return self.now_ms < self.quiet_until };
        if *due <= self.now_ms
            && let Some((_, step)) = self.plan.pop()
        {
            let (Step::Cut(a, b) | Step::CutAndRestart(a, b)) = step;
            self.block(a, b);
            self.heal_at = self.now_ms + 2_500;
            if matches!(step, Step::CutAndRestart(..)) {
                self.crash(a);
                self.slots[a].asleep_until = self.now_ms + 5;
            }
        }
        true
    }

    fn block(&mut self, a: usize, b: usize) {
        if a != b {
            self.blocked.extend([(a, b), (b, a)]);
            self.heal_at = self.now_ms + self.prng.range(100, 3_000);
        }
    }

    /// Crashes a member, losing its unwritten data.
    fn crash(&mut self, index: usize) {
        let wait = if self.prng.one_in(2) { self.prng.range(1, 20) } else { self.prng.range(20, 1_500) };
        let slot = &mut self.slots[index];
        slot.node = None;
        slot.writing = None;
        slot.leader_term = None;
        slot.asleep_until = self.now_ms + wait;
        self.changes.retain(|(proposer, _), _| *proposer != index);
        self.joiner.take_if(|joiner| joiner.1 == index);
    }

    fn start(&mut self, index: usize) {
        let slot = &mut self.slots[index];
        let id = slot.id;
        let stored = match &slot.disk.image {
            // A joiner that persisted nothing would rejoin under a new id. The model just frees its slot.
            None if id > MEMBERS as u64 => return self.free_slot(index),
            None => PersistentState::initial(State::blank(), id, initial_membership()),
            Some(image) => PersistentState::read(Some(image), &slot.disk.records).expect("the disk loads"),
        };
        if stored.stage == Stage::Removed {
            return self.free_slot(index);
        }
        slot.node = Some(Node::new(config(self.seed, self.faults), stored).expect("a valid persisted state"));
        slot.tick_at = self.now_ms + self.prng.range(1, self.tick_ms);
    }

    fn free_slot(&mut self, index: usize) {
        let slot = &mut self.slots[index];
        (slot.id, slot.node, slot.writing, slot.leader_term) = (0, None, None, None);
        slot.disk = Disk::default();
    }

    fn deliver(&mut self, inject_faults: bool) {
        while let Some(entry) = self.in_flight.first_entry().filter(|entry| entry.key().0 <= self.now_ms) {
            let (from, to, packet) = entry.remove();
            if self.blocked.contains(&(from, to)) {
                continue;
            }
            let now = Instant(self.now_ms * 1_000_000);
            let from_id = self.slots[from].id;
            let is_notice = self.slots[to].node.as_ref().is_some_and(|node| node.has_removed(from_id));
            if is_notice && self.now_ms >= self.slots[to].asleep_until {
                // The receiver's rejection tells the sender that it was removed.
                if let Some(node) = self.slots[from].node.as_mut().filter(|node| !node.is_removal_confirmed()) {
                    node.confirm_removal();
                }
                continue;
            }
            let slot = &mut self.slots[to];
            if self.now_ms < slot.asleep_until {
                if slot.node.is_some() {
                    // The packet waits in the paused receiver's socket.
                    self.sent += 1;
                    self.in_flight.insert((slot.asleep_until, self.sent), (from, to, packet));
                }
                continue;
            }
            let Some(node) = slot.node.as_mut() else { continue };
            match packet {
                Packet::Raft(message) => {
                    if inject_faults && self.prng.one_in(50) {
                        node.step(now, message.clone());
                    }
                    node.step(now, message);
                }
                Packet::Snapshot(snapshot) => {
                    self.snapshots += u64::from(snapshot.position.index > node.applied().index);
                    node.install(snapshot);
                }
            }
        }
    }

    fn run_member(&mut self, index: usize, inject_faults: bool) {
        if self.now_ms < self.slots[index].asleep_until {
            return;
        }
        if self.slots[index].node.is_none() {
            self.start(index);
        }
        if self.slots[index].id == 0 {
            return;
        }
        let now = self.now();
        if self.slots[index].writing.as_ref().is_some_and(|(until, _)| *until <= self.now_ms) {
            self.finish_write(index);
        }
        let slot = &mut self.slots[index];
        let node = slot.node.as_mut().expect("just started");
        if node.is_sole_voter() && node.leader_term().is_none() && !node.has_write() {
            node.campaign();
        }
        if slot.tick_at <= self.now_ms {
            node.tick(now);
            if !inject_faults && let Some(id) = node.promotable_learner() {
                node.propose_change(0, &MemberChange::Promote { id });
            }
            slot.tick_at = self.now_ms + self.tick_ms;
            self.check_removed(index);
        }
        let node = self.slots[index].node.as_mut().expect("just started");
        if node.leader_term().is_some() && self.now_ms >= self.quiet_until && self.prng.one_in(25) {
            self.last_proposal_id += 1;
            self.proposals.insert((index, self.last_proposal_id));
            node.propose(self.last_proposal_id, change(self.last_proposal_id));
        }
        self.handle_outputs(index, inject_faults);
        self.check_new_leader(index);
        self.start_write(index);
        let slot = &self.slots[index];
        let node = slot.node.as_ref().expect("running");
        if node.is_removal_confirmed() && slot.writing.is_none() && !node.has_write() {
            self.free_slot(index);
        }
    }

    /// A member without recent leader contact asks another member whether it was removed.
    fn check_removed(&mut self, index: usize) {
        let now = self.now();
        let node = self.slots[index].node.as_ref().expect("running");
        let is_recent = |id| node.last_contact(id).is_some_and(|contact| now.since(contact) < Duration::from_secs(2));
        if !node.is_leaving() && (node.leader_term().is_some() || node.leader().is_some_and(is_recent)) {
            return;
        }
        let (id, other) = (self.slots[index].id, self.prng.below(SLOTS as u64) as usize);
        let is_cut = self.blocked.contains(&(index, other)) || self.blocked.contains(&(other, index));
        let knows = self.slots[other].node.as_ref().is_some_and(|node| node.has_removed(id));
        if knows && !is_cut {
            self.slots[index].node.as_mut().expect("running").confirm_removal();
        }
    }

    fn handle_outputs(&mut self, index: usize, inject_faults: bool) {
        let node = self.slots[index].node.as_mut().expect("running");
        let before = node.applied();
        let outputs = node.poll().expect("committed changes apply");
        assert!(node.applied().index >= before.index, "the applied index never decreases");
        for output in outputs {
            match output {
                Output::Send(message) => {
                    let Some(to) = self.slot_of(message.to) else { continue };
                    let loss = if inject_faults { 40 } else { 0 };
                    if !self.prng.one_in(loss) {
                        let delay =
                            if self.prng.one_in(20) { self.prng.range(20, 300) } else { self.prng.range(1, 10) };
                        self.send(index, to, delay, Packet::Raft(message));
                    }
                }
                Output::Committed(proposal) => {
                    assert!(self.proposals.contains(&(index, proposal)), "only local proposals are acknowledged");
                    self.acknowledged.insert(proposal);
                }
                Output::Rejected(_) => self.slots[index].node.as_mut().expect("running").step_down(),
                // Id 0 is a promotion that `run_member` proposed after the faults ended. It is not tracked.
                Output::ConfChanged(0, _) | Output::ConfChangeDropped(0) => {}
                Output::ConfChanged(proposal, outcome) => self.finish_change(index, proposal, outcome.is_ok()),
                Output::ConfChangeDropped(proposal) => self.finish_change(index, proposal, false),
                Output::SnapshotWanted(to) => {
                    let Some(to) = self.slot_of(to) else { continue };
                    if self.prng.one_in(3) {
                        let snapshot = self.slots[index].node.as_ref().expect("running").snapshot();
                        let delay = self.prng.range(10, 200);
                        self.send(index, to, delay, Packet::Snapshot(snapshot));
                    }
                }
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, delay: u64, packet: Packet) {
        self.sent += 1;
        self.in_flight.insert((self.now_ms + delay, self.sent), (from, to, packet));
    }

    /// Checks that a new leader has all acknowledged writes.
    fn check_new_leader(&mut self, index: usize) {
        let slot = &mut self.slots[index];
        let node = slot.node.as_ref().expect("running");
        let leader_term = node.leader_term();
        if leader_term.is_some() && leader_term != slot.leader_term {
            let lost = self.acknowledged.iter().find(|proposal| node.state().space().get(&key(**proposal)).is_none());
            assert_eq!(lost, None, "member {index} leads term {leader_term:?} without an acknowledged write");
        }
        slot.leader_term = leader_term;
    }

    fn start_write(&mut self, index: usize) {
        let image = self.prng.one_in(30);
        let delay = if self.slow_disks { self.prng.range(1, 60) } else { self.prng.range(1, 4) };
        let slot = &mut self.slots[index];
        if slot.writing.is_none()
            && let Some(write) = slot.node.as_mut().expect("running").start_write(|_| !image)
        {
            slot.writing = Some((self.now_ms + delay, write));
        }
    }

    fn finish_write(&mut self, index: usize) {
        let slot = &mut self.slots[index];
        let (_, write) = slot.writing.take().expect("a write is in flight");
        match write {
            Write::Record(record) => slot.disk.records.push(record),
            Write::Image(image) => {
                slot.disk.image = Some(image.encode());
                slot.disk.records.clear();
            }
        }
        let node = slot.node.as_mut().expect("running");
        node.finish_write();
    }

    /// Checks that at most one member holds a lease.
    fn check_leases(&self) {
        let now = self.now();
        let holds_lease = |index: &usize| {
            // A paused member serves nothing, so its lease does not count.
            let slot = &self.slots[*index];
            self.now_ms >= slot.asleep_until && slot.node.as_ref().is_some_and(|node| node.lease_state().is_valid(now))
        };
        let leaders: Vec<usize> = (0..SLOTS).filter(holds_lease).collect();
        assert!(leaders.len() < 2, "members {leaders:?} hold a lease at the same time");
    }

    fn describe(&self) -> String {
        let line = |slot: &Slot| match &slot.node {
            None => format!("member {} does not run\n", slot.id),
            Some(node) => {
                let voters: Vec<u64> = node.membership().voters().collect();
                let (term, leader, applied) = (node.term(), node.leader(), node.applied().index);
                let (lease, is_removed) = (node.lease_state(), node.is_removal_confirmed());
                format!(
                    "member {} term {term} leader {leader:?} applied {applied} voters {voters:?} of {} \
                     lease {lease:?} removed {is_removed}\n",
                    slot.id,
                    node.membership().members().len(),
                )
            }
        };
        self.slots.iter().filter(|slot| slot.id != 0).map(line).collect()
    }

    /// Stops the faults, and checks that a leader emerges and all members converge.
    pub(crate) fn recover(&mut self) {
        (self.heal_at, self.quiet_until) = (0, 0);
        self.slots.iter_mut().for_each(|slot| slot.asleep_until = slot.asleep_until.min(self.now_ms + 10));
        for _ in 0..RECOVERY_MS {
            self.step(false);
        }
        let now = self.now();
        let serves = |slot: &Slot| slot.node.as_ref().is_some_and(|node| node.lease_state().is_valid(now));
        assert!(self.slots.iter().any(serves), "no leader {RECOVERY_MS} ms after the last fault:\n{}", self.describe());
        let leader = self.slots.iter().find(|slot| serves(slot)).and_then(|slot| slot.node.as_ref());
        let membership = leader.expect("just seen").membership().clone();
        let members = self.occupied();
        let applied = |index: &usize| self.slots[*index].node.as_ref().map(|node| node.applied().index).unwrap_or(0);
        let last = members.iter().map(applied).max().unwrap_or(0);
        for index in &members {
            let slot = &self.slots[*index];
            let node = slot.node.as_ref().expect("all run");
            assert!(membership.find(slot.id).is_some(), "member {} was removed but still runs", slot.id);
            assert_eq!(node.membership().voters().collect::<Vec<_>>(), membership.voters().collect::<Vec<_>>());
            // The leader still proposes, so a member may lag by up to 20 entries.
            assert!(node.applied().index + 20 >= last, "member {} is left behind", slot.id);
            let lost = self.acknowledged.iter().rev().skip(20).find(|n| node.state().space().get(&key(**n)).is_none());
            assert_eq!(lost, None, "a member lacks an acknowledged write");
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) acknowledged: u64,
    /// Installed snapshots.
    pub(crate) snapshots: u64,
    /// Membership changes that were applied and reported.
    pub(crate) conf_changes_done: u64,
}

fn config(seed: u64, faults: Faults) -> NodeConfig {
    // Odd seeds use the server's election settings.
    let raft = match seed % 2 {
        0 => RaftConfig::default(),
        _ => RaftConfig { election_ticks: 8, election_margin_ticks: 2, ..RaftConfig::default() },
    };
    NodeConfig { tick: Duration::from_millis(tick_ms(seed)), raft, keep_bytes: 300, seed, faults }
}

fn tick_ms(seed: u64) -> u64 {
    if seed.is_multiple_of(2) { 100 } else { 50 }
}

fn initial_membership() -> Membership {
    let member = |id| MemberRecord { id, role: MemberRole::Voter, name: format!("m{id}"), url: String::new() };
    Membership::new(GROUP, (1..=MEMBERS as u64).map(member).collect(), Vec::new())
}
