//! A whole simulated cluster: PD members, nodes on the simulated engine, clients, and faults.
//!
//! A run is a function of its seed. It lasts at least [`Plan::operations`] operations and [`Plan::duration`] of virtual
//! time, then checks every key, the histories of the hot keys, and all replicas. A violation causes a panic.

pub mod backup_client;
mod backup_scenario;
mod balance_scenario;
mod change_feeds;
mod cluster;
mod comparison;
mod durability;
mod encryption;
mod engines;
mod failure_scenarios;
mod faults;
mod features;
mod gc_hold_scenario;
mod gc_holds;
pub mod health;
mod hibernation_scenarios;
mod hot_keys;
mod import_scenarios;
mod imports;
pub mod injected_bugs;
mod invariants;
mod leader;
mod light_load_scenarios;
mod liveness_scenarios;
mod log_backup;
mod log_corruption;
mod log_disk;
mod lost_files;
mod many_cores_scenarios;
mod mirror;
pub mod mixed;
mod multi_step_faults;
mod node_config;
mod odd_replica;
mod odd_replica_scenarios;
mod operators;
mod partial_failures;
mod pd_group;
mod pd_recovery_scenarios;
mod quorum_loss;
mod quorum_loss_scenario;
mod raw_model;
mod readiness_scenarios;
mod repair_scenarios;
mod rules;
mod scenarios;
mod sst_corruption;
mod stale_peer_scenario;
mod throttling;
mod txn;
mod wakeup_queue_scenarios;
mod wide_area;
mod workload;

use std::time::Duration;

use base::Prng;
use base::codec::memcomparable;
use shard::InjectedBug;

use crate::client::KeyCodec;

pub use cluster::Cluster;
pub use engines::start_fault_free_node;
pub use faults::Fault;
pub use features::{Feature, Features};
pub use import_scenarios::{FileLoss, Sequel};
pub use many_cores_scenarios::Activity;
pub use mirror::{copy_to_a_slow_standby, follow_a_tikv_that_cannot_split, follow_a_tikv_under_writes_of_r_keys};
pub use quorum_loss::run_quorum_loss;
pub use repair_scenarios::RepairLayout;
pub use scenarios::BUGS_WITH_SCENARIO;
pub use txn::{AfterGrant, Granted};

/// The kind of faults and client behaviour that a run emphasizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Focus {
    /// All faults.
    Any,
    /// Leaders are partitioned, paused or transferred, while clients read from current and deposed leaders.
    Leaders,
    /// One node, a majority or all nodes crash in quick succession.
    Crashes,
    /// Peers are added and removed while nodes crash and are partitioned.
    Membership,
    /// No faults, no operators and no PD balancing. See [`Cluster::run_fault_free`].
    FaultFree,
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// Minimum number of client operations.
    pub operations: u64,
    /// Minimum virtual time.
    pub duration: Duration,
    /// Minimum number of faults.
    pub faults: u64,
    /// Number of storage nodes.
    pub nodes: usize,
    /// Initial number of PD members.
    pub pd_members: usize,
    /// Whether PD merges small regions.
    pub merges: bool,
    /// Whether the placement rules change during the run. Needs at least three nodes.
    pub rules: bool,
    /// Whether clients run transactions instead of raw operations.
    pub txn: bool,
    /// Whether the raw workload includes imports.
    pub imports: bool,
    /// The features of a [mixed] run. Empty in other runs.
    pub features: Features,
    /// Selects the fault weights and the client mix.
    pub focus: Focus,
    /// If set, the only fault that is injected.
    pub only_fault: Option<Fault>,
    /// A bug that is enabled on the nodes or PD, and that the run must detect.
    pub injected_bug: Option<InjectedBug>,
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
            rules: false,
            txn: false,
            imports: false,
            features: Features::default(),
            focus: Focus::Any,
            only_fault: None,
            injected_bug: None,
        }
    }
}

impl Plan {
    /// Draws a plan from `seed`: three or five nodes, one or three PD members, the duration, the focus, and merges.
    pub fn random(seed: u64) -> Plan {
        let mut prng = Prng::new(base::hash::fold(seed, 0x91A2));
        let nodes = if prng.one_in(4) { 5 } else { 3 };
        let focus = [Focus::Any, Focus::Any, Focus::Leaders, Focus::Crashes, Focus::Membership][prng.below(5) as usize];
        let seconds = [15, 15, 30, 60][prng.below(4) as usize];
        let (operations, duration) = (seconds * 30, Duration::from_secs(seconds));
        let merges = prng.one_in(2);
        let pd_members = if prng.one_in(2) { 3 } else { 1 };
        Plan { nodes, pd_members, focus, operations, duration, merges, ..Plan::default() }
    }

    fn has(&self, feature: Feature) -> bool {
        self.features.has(feature)
    }

    fn is_mixed(&self) -> bool {
        self.features != Features::default()
    }

    /// Returns whether the raw workload runs.
    fn has_raw(&self) -> bool {
        if self.is_mixed() { self.has(Feature::Raw) } else { !self.txn }
    }

    fn codec(&self) -> KeyCodec {
        if self.has(Feature::ApiV2) { KeyCodec::V2 } else { KeyCodec::V1 }
    }

    /// Returns in how many attempts clients cancel one, or 0.
    fn cancel_one_in(&self) -> u64 {
        if self.has(Feature::Cancellation) { 15 } else { 0 }
    }

    /// Draws a region bound among the keys of the workloads.
    fn draw_bound(&self, prng: &mut Prng) -> Vec<u8> {
        let mut bounds = Vec::new();
        if self.has_raw() {
            bounds.push(self.codec().region_key(format!("key-{:05}", prng.below(150)).as_bytes()));
        }
        if self.has(Feature::Raw) {
            bounds.push(self.codec().region_key(format!("own-{}-{:03}", prng.below(2), prng.below(12)).as_bytes()));
        }
        if self.txn {
            bounds.push(memcomparable(format!("t{:02}-", prng.below(100)).as_bytes()));
        }
        if self.has(Feature::Tables) {
            bounds.push(memcomparable(&txn::draw_table_key(self, prng)));
        }
        bounds.swap_remove(prng.below(bounds.len() as u64) as usize)
    }

    /// Switches the plan to transactions. Lowers the minimums, because a transaction takes as long as ten operations.
    pub fn with_transactions(self) -> Plan {
        Plan { txn: true, operations: self.operations / 3, duration: self.duration / 2, ..self }
    }
}

/// The statistics of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Hash over every scheduling decision, message and disk operation.
    pub event_hash: u64,
    /// Client operations.
    pub operations: u64,
    /// Acknowledged writes.
    pub acknowledged: u64,
    /// Writes with an attempt whose outcome the client does not know.
    pub unknown: u64,
    /// Acknowledged imports.
    pub imported: u64,
    /// Operators that PD accepted.
    pub operators: u64,
    /// Injected faults.
    pub faults: u64,
    /// Node restarts.
    pub restarts: u64,
    /// Regions at the end.
    pub regions: u64,
    /// Replicas at the end.
    pub replicas: u64,
    /// Regions that had a leader and were later merged into others.
    pub merged: u64,
    /// Acknowledged writes that were checked for durability.
    pub durability_checks: u64,
    /// Replicas that were lost to log corruption.
    pub corrupt_replicas: u64,
    /// Keys whose linearizability check hit the step limit.
    pub undecided: u64,
    /// Transactions that their clients saw commit.
    pub committed: u64,
    /// Transactions that their clients saw abort.
    pub aborted: u64,
    /// Transactions whose outcome their clients do not know.
    pub in_doubt: u64,
    /// Duplicates of transactional requests that were sent after a delay.
    pub delayed_copies: u64,
    /// Snapshot reads of all accounts.
    pub audits: u64,
    /// Instances of write skew, which snapshot isolation allows.
    pub write_skews: u64,
    /// Advances of the GC safe point while transactions ran.
    pub gc_rounds: u64,
    /// Steps of the simulator.
    pub steps: u64,
}

/// Runs one seed.
///
/// # Panics
/// If an acknowledged write is lost, a read returns a value that was never written, a key's history is not
/// linearizable, transactions violate snapshot isolation, a term has two leaders, two peers on a node overlap, replicas
/// do not converge, or the cluster does not recover.
pub fn run(seed: u64, plan: Plan) -> Report {
    Cluster::new(seed, plan).run()
}
