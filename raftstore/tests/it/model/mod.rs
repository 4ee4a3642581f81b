//! Checks Raft's invariants on random runs. Messages are dropped, duplicated and reordered, writes become durable late
//! or never, and peers crash and restart.
//!
//! `SEED=n` runs one seed. Every failure prints its seed.

mod invariants;

use crate::harness;
use crate::harness::node::Outcome;
use crate::harness::{Cluster, region};
use base::{PeerId, Prng};
use bytes::Bytes;
use invariants::History;
use raftstore::{Input, RaftConfig};

const SEEDS: u64 = 200;
const STEPS: usize = 3000;

#[test]
fn random_runs_keep_raft_invariants() {
    if let Some(seed) = std::env::var_os("SEED") {
        let seed = seed.to_str().and_then(|text| text.parse().ok()).expect("SEED is a number");
        println!("{:?}", Run::new(seed).run());
        return;
    }
    let mut sum = Coverage::default();
    for seed in 0..SEEDS {
        let caught = std::panic::catch_unwind(|| Run::new(seed).run());
        match caught {
            Ok(coverage) => sum.add(&coverage),
            Err(panic) => {
                println!("failed with SEED={seed}");
                std::panic::resume_unwind(panic);
            }
        }
    }
    println!("{SEEDS} seeds: {sum:?}");
    // Make sure that the runs cover the interesting cases.
    assert!(sum.applied > 20 * SEEDS && sum.crashes > SEEDS && sum.leaders > 2 * SEEDS, "{sum:?}");
    assert!(sum.stale > 0 && sum.fetches > 0 && sum.reads > 0 && sum.compactions > 0, "{sum:?}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in 1000..1010 {
        let (a, b) = (Run::new(seed).run(), Run::new(seed).run());
        assert_eq!(a, b, "seed {seed}");
    }
}

/// Counts of the events in a run.
#[derive(Debug, Default, PartialEq, Eq)]
struct Coverage {
    applied: u64,
    stale: u64,
    crashes: u64,
    leaders: u64,
    fetches: u64,
    reads: u64,
    compactions: u64,
    /// A hash of all sent messages, in order.
    hash: u64,
}

impl Coverage {
    fn add(&mut self, other: &Coverage) {
        self.applied += other.applied;
        self.stale += other.stale;
        self.crashes += other.crashes;
        self.leaders += other.leaders;
        self.fetches += other.fetches;
        self.reads += other.reads;
        self.compactions += other.compactions;
        self.hash = base::hash::fold(self.hash, other.hash);
    }
}

struct Run {
    prng: Prng,
    cluster: Cluster,
    ids: Vec<u64>,
    next_proposal: u64,
    history: History,
    coverage: Coverage,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut prng = Prng::new(seed);
        let voters: Vec<u64> = (1..=*prng.pick(&[1, 3, 3, 5]).expect("not empty")).collect();
        let learners = if prng.one_in(4) { vec![voters.len() as u64 + 1] } else { vec![] };
        let config = if prng.one_in(2) { RaftConfig::arbitrary(&mut prng) } else { RaftConfig::default() };
        let region = region(&voters, &learners);
        Run {
            cluster: Cluster::new(&region, &config, seed),
            ids: voters.into_iter().chain(learners).collect(),
            prng,
            next_proposal: 1,
            history: History::default(),
            coverage: Coverage::default(),
        }
    }

    fn run(mut self) -> Coverage {
        let faults = self.prng.below(4);
        for _ in 0..STEPS {
            self.step(faults);
            self.check();
        }
        self.converge();
        self.coverage
    }

    fn random_peer(&mut self) -> u64 {
        *self.prng.pick(&self.ids).expect("a cluster has peers")
    }

    /// Runs one random step. `faults` is the run's fault level, from 0 (none) to 3.
    fn step(&mut self, faults: u64) {
        let id = self.random_peer();
        match self.prng.below(100) {
            0..=14 => self.cluster.input(id, Input::Tick),
            15..=59 => self.deliver(faults),
            60..=74 => {
                let count = 1 + self.prng.below(3) as usize;
                self.cluster.persist(id, count);
            }
            75..=84 => drop(self.cluster.apply(id)),
            85..=93 => self.propose(),
            94 => self.read(id),
            95 => self.cluster.node(id).flush(),
            96 => self.compact(),
            _ if self.prng.below(4) >= faults => self.cluster.input(id, Input::Tick),
            97 => self.crash_or_restart(id),
            98 => self.isolate_or_heal(id),
            _ => {
                let to = PeerId(self.random_peer());
                self.cluster.input(id, Input::TransferLeader { to });
            }
        }
    }

    fn deliver(&mut self, faults: u64) {
        let waiting = self.cluster.net.len() as u64;
        if waiting == 0 {
            return;
        }
        // Usually pick one of the oldest messages, and occasionally any message.
        let at = if self.prng.one_in(20) { self.prng.below(waiting) } else { self.prng.below(waiting.min(4)) };
        if faults > 0 && self.prng.one_in(10) {
            self.cluster.net.remove(at as usize);
        } else if faults > 0 && self.prng.one_in(20) {
            let message = self.cluster.net[at as usize].clone();
            self.cluster.deliver_message(message);
        } else {
            self.cluster.deliver_at(at as usize);
        }
    }

    /// Proposes at the leader, or occasionally at a random peer.
    fn propose(&mut self) {
        let id = match self.cluster.leader() {
            Some(leader) if !self.prng.one_in(10) => leader,
            _ => self.random_peer(),
        };
        if self.cluster.nodes[&id].peer.is_none() {
            return;
        }
        let size = self.prng.below(200) as usize;
        let data = format!("{}:{}", self.next_proposal, "x".repeat(size));
        let input = Input::Propose { id: self.next_proposal, data: data.into(), context: Bytes::new() };
        self.next_proposal += 1;
        self.cluster.input(id, input);
    }

    fn read(&mut self, id: u64) {
        if self.cluster.nodes[&id].peer.is_some() {
            let newest = self.history.applied.last_key_value().map_or(0, |(index, _)| *index);
            self.history.reads.insert(self.next_proposal, newest);
            let read = self.next_proposal;
            self.next_proposal += 1;
            self.cluster.input(id, Input::ReadIndex { id: read });
        }
    }

    /// Compacts only entries that every peer has flushed, because the harness sends no snapshots.
    fn compact(&mut self) {
        let min_flushed = self.cluster.nodes.values().map(|node| node.disk.flushed.index).min();
        let index = min_flushed.expect("a cluster has peers");
        let id = self.random_peer();
        let before = self.cluster.nodes[&id].disk.truncated;
        self.cluster.node(id).compact(index);
        self.cluster.flush_outbox(id);
        self.coverage.compactions += u64::from(self.cluster.nodes[&id].disk.truncated != before);
    }

    fn crash_or_restart(&mut self, id: u64) {
        let durable = self.prng.below(3) as usize;
        let node = self.cluster.node(id);
        if node.peer.is_some() {
            node.crash(durable);
            self.coverage.crashes += 1;
        } else {
            let no_vote_ticks = self.prng.below(3) as u32;
            self.cluster.node(id).restart(no_vote_ticks);
            self.cluster.flush_outbox(id);
            if self.prng.one_in(2) {
                self.cluster.input(id, Input::Campaign);
            }
        }
    }

    fn isolate_or_heal(&mut self, id: u64) {
        if !self.cluster.isolated.remove(&id) {
            self.cluster.isolated.insert(id);
        }
    }

    /// Stops the faults, then checks that the group elects a leader, commits a proposal and converges.
    fn converge(&mut self) {
        self.cluster.isolated.clear();
        for id in self.ids.clone() {
            if self.cluster.nodes[&id].peer.is_none() {
                self.cluster.node(id).restart(0);
                self.cluster.flush_outbox(id);
            }
        }
        let mut proposed = None;
        for round in 0..2000 {
            self.settle_checked();
            for id in self.ids.clone() {
                self.cluster.input(id, Input::Tick);
            }
            if round % 20 == 19 && proposed.is_none_or(|id: u64| self.outcome(id) != Some(Outcome::Applied)) {
                proposed = self.propose_last();
            }
            if self.has_converged() && proposed.is_some_and(|id| self.outcome(id) == Some(Outcome::Applied)) {
                return self.check_outcomes();
            }
        }
        let states: Vec<String> =
            self.cluster.nodes.iter().map(|(id, node)| harness::text::state(*id, node.peer.as_ref())).collect();
        panic!("the group did not converge: {states:#?}");
    }

    fn propose_last(&mut self) -> Option<u64> {
        let leader = self.cluster.leader()?;
        self.next_proposal += 1;
        let input = Input::Propose {
            id: self.next_proposal,
            data: Bytes::from(format!("{}:last", self.next_proposal)),
            context: Bytes::new(),
        };
        self.cluster.input(leader, input);
        Some(self.next_proposal)
    }

    fn settle_checked(&mut self) {
        self.cluster.settle();
        self.check();
        self.check_logs();
    }

    fn outcome(&self, proposal: u64) -> Option<Outcome> {
        self.cluster.nodes.values().find_map(|node| node.outcomes.get(&proposal).copied())
    }

    fn has_converged(&self) -> bool {
        let mut applied = self.cluster.nodes.values().map(|node| node.applied);
        let first = applied.next().expect("a cluster has peers");
        self.history.applied.last_key_value().is_some_and(|(index, _)| *index == first.index)
            && applied.all(|position| position == first)
    }
}
