//! Schedules replicas and leaders. The module does no I/O: time and randomness are arguments, regions come from the
//! [`RegionTree`], and the output is commands for region leaders.
//!
//! ```text
//!   region heartbeat, tick ─▶ checkers: replica, split, merge ───────┐
//!   tick ───────────────────▶ schedulers: evict-leader, balance-* ───┼─ plan ─▶ controller ─▶ heartbeat response
//!   admin API ──────────────▶ admin operators, scatter ──────────────┘
//! ```
//!
//! - [`view`] is the input, [`placement`] picks stores, [`step`] and [`operator`] describe changes, and [`controller`]
//!   runs at most one operator per region, subject to [`store_limit`].
//! - [`rules`] say where peers belong. [`fit`] assigns a region's peers to its rules, and every planner obeys it.
//! - [`load`] follows the stores' core heartbeats, from which the hot-region and balance-core schedulers plan.
//! - [`range`] evens out single tables on request. [`affinity`] only records which ranges belong together.
//! - No step leaves a region without a healthy quorum, and a region has one conf change at a time.
//! - With fewer live stores than `max-replicas`, the default rule adds no peer, so a one-node cluster is stable.
//! - A tick checks a bounded number of regions, and the next tick continues after them.

pub mod admin_operator;
pub mod affinity;
pub mod balance;
pub mod config;
pub mod controller;
mod core_balance;
pub mod core_operator;
pub mod duration;
mod evacuation;
pub mod fit;
pub mod fixed_config;
mod grant_leader;
mod hot_move;
mod hot_region;
pub mod hot_thresholds;
pub mod influence;
pub mod key_ranges;
mod label_rule;
mod labels;
pub mod load;
pub mod merge;
mod moves;
pub mod operator;
mod patrol;
mod pauses;
pub mod placement;
mod placement_state;
pub mod range;
pub mod replica;
pub mod rules;
pub mod scatter;
mod schedulers;
pub mod slot;
mod spread;
pub mod step;
pub mod store_limit;
pub mod stored;
mod tables;
#[cfg(test)]
mod testing;
mod verdicts;
pub mod view;

pub use admin_operator::{Request, RequestError};
pub use config::ScheduleConfig;
pub use controller::{AdmitError, Controller, ScheduleCommand};
pub use core_operator::CoreMove;
pub use evacuation::EvacuationProgress;
pub use label_rule::{Label, LabelRule, LabelRuleError};
pub use labels::RegionLabels;
pub use operator::{Kind, Operator, Plan, Record};
pub use placement_state::PlacementState;
pub use replica::Repair;
pub use view::{DISCONNECTED_AFTER, StoreView};

use crate::region_tree::{Region, RegionTree};
use base::{Instant, Prng};
use bytes::Bytes;
use merge::Splits;
use patrol::Patrol;
use placement::PlanContext;
use rules::PlacementRules;
use scatter::{Groups, ScatterOptions};
use std::collections::BTreeMap;
use std::time::Duration;
use view::Cluster;

/// Maximum number of operators that `balance-region-scheduler` starts per tick.
const REGION_BATCH: u64 = 4;
/// Minimum interval between ticks, regardless of the configuration. This is PD's default interval.
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Interval between ticks when there is no work.
const TICK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// After a start, balancing and merging wait until this percentage of regions has reported a leader.
const PREPARED_PERCENT: usize = 80;
/// Upper bound of that wait.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(300);

/// The name of the balance-leader scheduler in `pd-ctl`.
pub const BALANCE_LEADER: &str = "balance-leader-scheduler";
/// The name of the balance-region scheduler.
pub const BALANCE_REGION: &str = "balance-region-scheduler";
/// The name of the hot-region scheduler.
pub const HOT_REGION: &str = "balance-hot-region-scheduler";
/// The name of the scheduler that balances the cores of each store.
pub const BALANCE_CORE: &str = "balance-core-scheduler";
/// The name of the scheduler that runs range jobs.
pub const BALANCE_RANGE: &str = "balance-range-scheduler";
/// The name of the evict-leader scheduler. Each instance appends `-{store_id}`.
pub const EVICT_LEADER: &str = "evict-leader-scheduler";
/// The name of the scheduler that moves leaders away from a slow store.
pub const EVICT_SLOW_STORE: &str = "evict-slow-store-scheduler";
/// The name of the grant-leader scheduler. One instance serves all its stores.
pub const GRANT_LEADER: &str = "grant-leader-scheduler";
/// The name of the scatter-range scheduler. Each instance appends `-{range_name}`.
pub const SCATTER_RANGE: &str = "scatter-range-scheduler";

/// The checkers, which examine each region in this order.
#[derive(Clone, Copy, Debug)]
pub enum Checker {
    /// Repairs the number, roles and placement of peers.
    Replica,
    /// Splits at the bounds of placement rules and region label rules.
    Split,
    /// Merges small regions.
    Merge,
}

impl Checker {
    /// Returns the name under which the checker is paused.
    pub fn name(self) -> &'static str {
        match self {
            Checker::Replica => "replica-checker",
            Checker::Split => "split-checker",
            Checker::Merge => "merge-checker",
        }
    }
}

/// Why a region is checked. The search for better isolation can visit every store, so only the patrol runs it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    Heartbeat,
    Patrol,
}

/// Builds a scheduler's view of the cluster. Unlike a method, it leaves the controller free to be borrowed mutably.
macro_rules! cluster {
    ($scheduler:ident, $now:ident, $region_tree:ident) => {
        Cluster {
            now: $now,
            config: &$scheduler.config,
            stores: &$scheduler.stores,
            labels: &$scheduler.labels,
            rules: &$scheduler.rules,
            region_tree: $region_tree,
        }
    };
}

// Declared after the macro, which they use.
mod load_scheduling;
mod range_scheduling;

/// Runs the checkers and schedulers, and owns the operator controller.
#[derive(Debug)]
pub struct Scheduler {
    config: ScheduleConfig,
    stores: BTreeMap<u64, StoreView>,
    labels: RegionLabels,
    rules: PlacementRules,
    controller: Controller,
    splits: Splits,
    groups: Groups,
    hot: hot_region::HotScheduler,
    cores: core_operator::CoreOperators,
    /// When the hot-region and balance-core schedulers last planned.
    load_planned: Instant,
    /// The stores whose cores this tick has yet to balance, the next one last.
    stores_to_balance: Vec<u64>,
    /// The running range job's id and progress.
    range_run: Option<(u64, range::Run)>,
    rotation: range::Rotation,
    /// The end of each pause.
    paused: BTreeMap<String, Instant>,
    started: Instant,
    patrol: Patrol,
    evacuations: evacuation::Evacuations,
    /// The time until the next tick. It doubles while there is no work.
    wait: Duration,
}

/// The result of a tick.
#[derive(Debug)]
pub struct TickOutput {
    /// Commands to send to region leaders.
    pub commands: Vec<ScheduleCommand>,
    /// Time until the next tick.
    pub wait: Duration,
}

impl Scheduler {
    /// Creates a scheduler without stores.
    pub fn new(config: ScheduleConfig, now: Instant) -> Scheduler {
        let mut scheduler = Scheduler {
            wait: config.patrol_region_interval,
            rules: PlacementRules::initial(&config),
            config,
            stores: BTreeMap::new(),
            labels: RegionLabels::default(),
            controller: Controller::default(),
            splits: Splits::new(now),
            groups: Groups::default(),
            hot: Default::default(),
            cores: Default::default(),
            load_planned: now,
            stores_to_balance: Vec::new(),
            range_run: None,
            rotation: range::Rotation::default(),
            paused: BTreeMap::new(),
            started: now,
            patrol: Patrol::default(),
            evacuations: Default::default(),
        };
        scheduler.reset_rotation();
        scheduler
    }

    /// Returns the configuration.
    pub fn config(&self) -> &ScheduleConfig {
        &self.config
    }

    /// Replaces the configuration. The rule `pd/default` follows it.
    pub fn set_config(&mut self, config: ScheduleConfig) {
        if let Some(rules) = self.rules.with_settings(&config) {
            self.set_rules(rules);
        }
        if std::mem::replace(&mut self.config, config).scatter_ranges != self.config.scatter_ranges {
            self.reset_rotation();
        }
    }

    /// Returns the placement rules.
    pub fn rules(&self) -> &PlacementRules {
        &self.rules
    }

    /// Replaces the placement rules. The regions that this affects are checked ahead of the others.
    pub fn set_rules(&mut self, rules: PlacementRules) {
        self.patrol.add_urgent(rules.changed_since(&self.rules));
        self.rules = rules;
    }

    /// Has the regions of some key ranges checked ahead of the others.
    pub fn accelerate(&mut self, ranges: Vec<(Bytes, Bytes)>) {
        self.patrol.add_urgent(ranges);
    }

    /// Returns the stores as last set.
    pub fn stores(&self) -> &BTreeMap<u64, StoreView> {
        &self.stores
    }

    /// Replaces the store views.
    pub fn set_stores(&mut self, stores: BTreeMap<u64, StoreView>) {
        if stores.len() < self.stores.len() {
            self.controller.limits.retain(|store| stores.contains_key(&store));
        }
        self.stores = stores;
    }

    /// Returns the region label rules.
    pub fn labels(&self) -> &RegionLabels {
        &self.labels
    }

    /// Returns the region label rules, to change them.
    pub fn labels_mut(&mut self) -> &mut RegionLabels {
        &mut self.labels
    }

    /// Returns the operator controller.
    pub fn controller(&self) -> &Controller {
        &self.controller
    }

    /// Returns the operator controller, to cancel operators or add peer ids.
    pub fn controller_mut(&mut self) -> &mut Controller {
        &mut self.controller
    }

    /// Handles a region heartbeat. Returns the command to respond with, if any.
    pub fn heartbeat(&mut self, now: Instant, region_tree: &RegionTree, id: u64) -> Option<ScheduleCommand> {
        let cluster = cluster!(self, now, region_tree);
        let region = cluster.region(id)?;
        let command = self.controller.observe(&cluster, region);
        if command.is_some() { command } else { self.check(now, region_tree, id, Trigger::Heartbeat) }
    }

    /// Returns how far the peers of a store that is down or offline have been replaced.
    pub fn evacuation(&self, now: Instant, region_tree: &RegionTree, store: u64) -> Option<EvacuationProgress> {
        let cluster = cluster!(self, now, region_tree);
        self.evacuations.progress(&PlanContext { cluster, controller: &self.controller }, store)
    }

    /// Records that a region no longer exists.
    pub fn region_removed(&mut self, now: Instant, id: u64) {
        self.controller.region_removed(id, now);
    }

    /// Records that these regions took part in a split.
    pub fn regions_split(&mut self, now: Instant, ids: impl IntoIterator<Item = u64>) {
        let ids: Vec<u64> = ids.into_iter().collect();
        ids.iter().for_each(|id| self.splits.record(*id, now));
        self.controller.loads.hold_parts(now, &ids);
    }

    /// Checks the running operators, patrols the next batch of regions and runs the schedulers.
    pub fn tick(&mut self, now: Instant, region_tree: &RegionTree, prng: &mut Prng) -> TickOutput {
        let (mut commands, ids) = self.start_tick(now, region_tree);
        commands.extend(ids.into_iter().filter_map(|id| self.patrol(now, region_tree, id)));
        while self.has_range_work() {
            commands.extend(self.balance_range(now, region_tree, prng));
        }
        let output = self.finish_tick(now, region_tree, prng, commands);
        while self.balance_next_store(now, region_tree) {}
        output
    }

    /// The first part of a [`tick`](Self::tick). Returns the running operators' commands, and the regions to patrol.
    pub fn start_tick(&mut self, now: Instant, region_tree: &RegionTree) -> (Vec<ScheduleCommand>, Vec<u64>) {
        let commands = self.controller.tick(&cluster!(self, now, region_tree));
        self.splits.evict_expired(self.config.split_merge_interval, now);
        self.start_range_tick(now, region_tree);
        let cluster = cluster!(self, now, region_tree);
        // Urgent regions keep their turn while no repair can start.
        let can_repair = !self.config.halt_scheduling
            && self.controller.is_below_limit(&cluster, Kind::Replica)
            && self.controller.ids_wanted() == 0;
        let mut ids = if can_repair { self.patrol.next_urgent(region_tree) } else { Vec::new() };
        ids.extend(self.evacuations.tick(&cluster).into_iter().filter(|_| can_repair));
        ids.extend(self.patrol.next_batch(region_tree));
        (commands, ids)
    }

    /// Checks one region, if it still exists. Returns the first command of a new operator.
    pub fn patrol(&mut self, now: Instant, region_tree: &RegionTree, id: u64) -> Option<ScheduleCommand> {
        self.check(now, region_tree, id, Trigger::Patrol)
    }

    /// Runs all schedulers but balance-range and balance-core. It adds to the unsent `commands` of the tick.
    pub fn finish_tick(
        &mut self,
        now: Instant,
        region_tree: &RegionTree,
        prng: &mut Prng,
        mut commands: Vec<ScheduleCommand>,
    ) -> TickOutput {
        commands.extend(self.schedule(now, region_tree, prng));
        commands.extend(self.schedule_load(now, region_tree, prng));
        let busy = !commands.is_empty()
            || self.patrol.is_busy()
            || self.current_run().is_some()
            || self.controller.ids_wanted() > 0
            || self.controller.operators().next().is_some();
        let interval = self.config.patrol_region_interval.clamp(TICK_INTERVAL_MIN, TICK_INTERVAL_MAX);
        self.wait = if busy { interval } else { (self.wait * 2).clamp(interval, TICK_INTERVAL_MAX) };
        TickOutput { commands, wait: self.wait }
    }

    /// Runs the checkers on one region. Returns the first command of a new operator.
    fn check(&mut self, now: Instant, region_tree: &RegionTree, id: u64, trigger: Trigger) -> Option<ScheduleCommand> {
        let cluster = cluster!(self, now, region_tree);
        let ctx = PlanContext { cluster, controller: &self.controller };
        let region = cluster.region(id).filter(|region| region.leader.is_some() && ctx.is_schedulable(region))?;
        let run = |checker| match checker {
            Checker::Replica if ctx.is_below_limit(Kind::Replica) => {
                let relocate = || (trigger == Trigger::Patrol).then(|| replica::relocate(&ctx, region)).flatten();
                replica::check(&ctx, region).or_else(relocate)
            }
            Checker::Split => self.rules.plan_split(region).or_else(|| self.labels.plan_split(region)),
            Checker::Merge if self.is_prepared(now, region_tree) => merge::check(&ctx, region, &self.splits),
            Checker::Replica | Checker::Merge => None,
        };
        let checkers = [Checker::Replica, Checker::Split, Checker::Merge].into_iter();
        // A joint configuration needs two quorums and refuses splits, so a halt does not keep a region in it.
        let may_run = |checker: &Checker| match checker {
            Checker::Replica if view::is_joint(region) => !self.is_paused(checker.name(), now),
            _ => !self.is_stopped(checker.name(), now),
        };
        let may_grant = || trigger == Trigger::Patrol && !self.is_stopped(GRANT_LEADER, now);
        let grant = || may_grant().then(|| grant_leader::check(&ctx, region)).flatten();
        let plan = checkers.filter(may_run).find_map(run).or_else(grant)?;
        self.start(now, region_tree, plan).ok().flatten()
    }

    fn schedule(&mut self, now: Instant, region_tree: &RegionTree, prng: &mut Prng) -> Vec<ScheduleCommand> {
        let mut commands = Vec::new();
        let evicted = self.config.schedulers.evict_leader.iter().map(|id| (*id, format!("{EVICT_LEADER}-{id}")));
        let slow = self.evicted_slow_store(now).map(|id| (id, EVICT_SLOW_STORE.to_owned()));
        for (store, name) in Vec::from_iter(evicted.chain(slow)) {
            if !self.is_stopped(&name, now) {
                let evict = |ctx: &PlanContext<'_>, prng: &mut Prng| balance::evict_leader(ctx, store, prng);
                let batch = self.config.evict_leader_batch;
                commands.extend(self.run_batch(now, region_tree, (Kind::Leader, batch), prng, evict));
            }
        }
        if !self.is_prepared(now, region_tree) {
            return commands;
        }
        if self.config.schedulers.balance_leader && !self.is_stopped(BALANCE_LEADER, now) {
            let batch = self.config.balance_leader_batch;
            commands.extend(self.run_batch(now, region_tree, (Kind::Leader, batch), prng, balance::balance_leader));
        }
        if self.config.schedulers.balance_region && !self.is_stopped(BALANCE_REGION, now) {
            let batch = (Kind::Region, REGION_BATCH);
            commands.extend(self.run_batch(now, region_tree, batch, prng, balance::balance_region));
        }
        commands
    }

    /// Returns the store of `evict-slow-store-scheduler`. Several slow stores would only exchange their leaders.
    pub fn evicted_slow_store(&self, now: Instant) -> Option<u64> {
        let mut slow = self.stores.values().filter(|store| store.is_slow() && store.is_connected(now));
        slow.next().filter(|_| self.config.schedulers.evict_slow_store && slow.next().is_none()).map(|store| store.id)
    }

    fn run_batch(
        &mut self,
        now: Instant,
        region_tree: &RegionTree,
        (kind, batch): (Kind, u64),
        prng: &mut Prng,
        plan: impl Fn(&PlanContext<'_>, &mut Prng) -> Option<Plan>,
    ) -> Vec<ScheduleCommand> {
        let mut commands = Vec::new();
        for _ in 0..batch {
            let cluster = cluster!(self, now, region_tree);
            let ctx = PlanContext { cluster, controller: &self.controller };
            if !ctx.is_below_limit(kind) {
                break;
            }
            let Some(plan) = plan(&ctx, prng) else { break };
            match self.start(now, region_tree, plan) {
                Ok(command) => commands.extend(command),
                Err(_) => break,
            }
        }
        commands
    }

    /// Returns whether enough regions have reported a leader for the stores' scores to be meaningful.
    fn is_prepared(&self, now: Instant, region_tree: &RegionTree) -> bool {
        region_tree.regions_with_leader() * 100 >= region_tree.len() * PREPARED_PERCENT
            || now.since(self.started) >= PREPARE_TIMEOUT
    }

    /// Returns the best assignment of a region's peers to its rules.
    pub fn fit<'a>(&'a self, now: Instant, region_tree: &'a RegionTree, region: &Region) -> fit::Fit<'a> {
        cluster!(self, now, region_tree).fit(region)
    }

    /// Returns whether a region meets its rules, and if not, whether it can.
    pub fn placement_state(&self, now: Instant, region_tree: &RegionTree, region: &Region) -> PlacementState {
        let cluster = cluster!(self, now, region_tree);
        placement_state::state(&PlanContext { cluster, controller: &self.controller }, region)
    }

    /// Starts an operator for `plan`. Returns its first command if that is due immediately.
    pub fn start(
        &mut self,
        now: Instant,
        region_tree: &RegionTree,
        plan: Plan,
    ) -> Result<Option<ScheduleCommand>, AdmitError> {
        let cluster = cluster!(self, now, region_tree);
        let id = plan.region;
        self.controller.admit(&cluster, plan)?;
        Ok(cluster.region(id).and_then(|region| self.controller.observe(&cluster, region)))
    }

    /// Plans an admin operator.
    pub fn request(
        &self,
        now: Instant,
        region_tree: &RegionTree,
        id: u64,
        request: &Request,
    ) -> Result<Plan, RequestError> {
        let cluster = cluster!(self, now, region_tree);
        admin_operator::plan(&PlanContext { cluster, controller: &self.controller }, id, request)
    }

    /// Scatters one region of a group. Returns the first command, or `None` if none is due.
    pub fn scatter(
        &mut self,
        now: Instant,
        region_tree: &RegionTree,
        id: u64,
        options: ScatterOptions<'_>,
    ) -> Result<Option<ScheduleCommand>, AdmitError> {
        let cluster = cluster!(self, now, region_tree);
        let region = cluster.region(id).ok_or(AdmitError::NoRegion(id))?;
        if self.controller.is_running(id) {
            return Err(AdmitError::Busy(id));
        }
        let scattered = self.groups.plan(&PlanContext { cluster, controller: &self.controller }, region, options);
        let command = match &scattered.plan {
            Some(plan) => self.start(now, region_tree, plan.clone())?,
            None => None,
        };
        self.groups.record(options.group, &scattered, now);
        Ok(command)
    }

    /// Returns the names of the enabled schedulers. balance-range is enabled while it has a job.
    pub fn schedulers(&self) -> Vec<String> {
        let running = &self.config.schedulers;
        let balance = running.switches().into_iter().filter(|(_, is_enabled)| *is_enabled);
        let range = self.range_run.as_ref().map(|_| BALANCE_RANGE);
        let slow = running.evict_slow_store.then_some(EVICT_SLOW_STORE);
        let grant = running.grant_leader.first().map(|_| GRANT_LEADER);
        let single = balance.map(|(name, _)| name).chain(range).chain(slow).chain(grant).map(str::to_owned);
        let evictions = running.evict_leader.iter().map(|store| format!("{EVICT_LEADER}-{store}"));
        let scatters = self.config.scatter_ranges.keys().map(|name| format!("{SCATTER_RANGE}-{name}"));
        single.chain(evictions).chain(scatters).collect()
    }
}
