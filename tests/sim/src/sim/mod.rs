//! A whole cluster in the simulator: a placement driver of one member or several, one node or several on the engine's twin, clients, and faults.
//!
//! A run is a function of its seed. It ends after at least [`Plan::operations`] operations and [`Plan::duration`] of
//! virtual time, with a check of every key, of the histories of all hot keys, and of all replicas. Panics name what is wrong; the seed replays it.

mod balance_scenario;
mod cluster;
mod durability;
mod engines;
mod failure_scenarios;
mod faults;
mod hot_keys;
pub mod injected_bugs;
mod invariants;
mod leader;
mod liveness_scenarios;
mod log_corruption;
mod multi_step_faults;
mod operators;
mod partial_failures;
mod pd_group;
mod scenarios;
mod sst_corruption;
mod txn;
mod workload;

use std::time::Duration;

use base::Prng;
use shard::InjectedBug;

pub use cluster::World;
pub use engines::start_calm_node;
pub use faults::{Fault, OLD_SEEDS};
pub use scenarios::STORIES;

/// What a run is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Focus {
    /// Everything.
    Any,
    /// Leaders that are cut off, stopped for a while or handed over, while clients read from all who take themselves for one.
    Leaders,
    /// Crashes of one node, a majority or all, one soon after the other.
    Crashes,
    /// Members that come and go, while nodes crash and are cut off.
    Members,
    /// Nothing: no fault, no order, and nobody who balances. See [`World::run_quietly`].
    Quiet,
}

/// How long and how hard a run is.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// Client operations at least.
    pub operations: u64,
    /// Virtual time at least.
    pub duration: Duration,
    /// Faults at least.
    pub faults: u64,
    /// Nodes.
    pub nodes: usize,
    /// PD members at the start.
    pub pd_members: usize,
    /// The placement driver merges small regions.
    pub merges: bool,
    /// Clients run transactions, and nothing else.
    pub txn: bool,
    /// Which faults are drawn, and what clients do most.
    pub focus: Focus,
    /// Nothing but this fault, if there is one.
    pub only: Option<Fault>,
    /// A mistake that the node makes on purpose, which the run must find.
    pub planted: Option<InjectedBug>,
}

impl Default for Plan {
    fn default() -> Self {
        Plan {
            operations: 2000,
            duration: Duration::from_secs(60),
            faults: 3,
            nodes: 1,
            pd_members: 1,
            merges: false,
            txn: false,
            focus: Focus::Any,
            only: None,
            planted: None,
        }
    }
}

impl Plan {
    /// What `seed` draws: three nodes or five, one PD member or three, how long the run is, what it is about, and whether
    /// small regions merge.
    pub fn drawn(seed: u64) -> Plan {
        let mut prng = Prng::new(base::hash::fold(seed, 0x91A2));
        let nodes = if prng.one_in(4) { 5 } else { 3 };
        let focus = [Focus::Any, Focus::Any, Focus::Leaders, Focus::Crashes, Focus::Members][prng.below(5) as usize];
        let seconds = [15, 15, 30, 60][prng.below(4) as usize];
        let (operations, duration) = (seconds * 30, Duration::from_secs(seconds));
        let merges = prng.one_in(2);
        let pd_members = if seed >= OLD_SEEDS && prng.one_in(2) { 3 } else { 1 };
        Plan { nodes, pd_members, focus, operations, duration, merges, ..Plan::default() }
    }

    /// The same with transactions, each of which takes as long as ten operations.
    pub fn of_transactions(self) -> Plan {
        Plan { txn: true, operations: self.operations / 3, duration: self.duration / 2, ..self }
    }
}

/// What a run did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Hash over every scheduling decision, message and disk operation.
    pub event_hash: u64,
    /// Client operations.
    pub operations: u64,
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// Writes with an attempt whose outcome the client does not know.
    pub unknown: u64,
    /// Orders that the placement driver took.
    pub orders: u64,
    /// Faults that were injected.
    pub faults: u64,
    /// Times that the node was killed or stopped and started again.
    pub restarts: u64,
    /// Regions at the end.
    pub regions: u64,
    /// Their replicas.
    pub replicas: u64,
    /// Regions that had a leader and are gone: they have merged into others.
    pub merged: u64,
    /// Acknowledged writes that were looked for on the disks.
    pub looked_for: u64,
    /// Replicas whose log was damaged.
    pub damaged: u64,
    /// Keys whose history was too hard to judge.
    pub undecided: u64,
    /// Transactions whose clients know that they have committed.
    pub committed: u64,
    /// Transactions whose clients know that they never will.
    pub aborted: u64,
    /// Transactions whose end their clients do not know.
    pub in_doubt: u64,
    /// Requests of transactions that came once more, and late.
    pub late: u64,
    /// Snapshots of all accounts.
    pub audits: u64,
    /// Write skew that was found: snapshot isolation allows it.
    pub skews: u64,
    /// Times that garbage was given free while transactions ran.
    pub collections: u64,
    /// Steps of the simulator.
    pub steps: u64,
}

/// Runs one seed.
///
/// # Panics
/// If an acknowledged write is lost, a read returns what was never written, the calls on a key have no order that explains
/// their answers, transactions show an anomaly that snapshot isolation does not allow, two peers lead in one term or share
/// keys of a node, replicas stay different, or the cluster does not come back.
pub fn run(seed: u64, plan: Plan) -> Report {
    World::new(seed, plan).run()
}
