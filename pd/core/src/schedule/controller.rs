//! The operator controller: runs at most one operator per region, within the configured limits.
//!
//! ```text
//!   plan ──admit──▶ step 0 ──▶ step 1 ─ … ─▶ success
//!                     │ a region heartbeat either shows the step as done or gets it as its response
//!                     └──▶ cancelled (region changed, or no progress), timed out, or replaced by an admin operator
//! ```

use super::influence::Influence;
use super::key_ranges::KeyRanges;
use super::load::Loads;
use super::operator::{Kind, MergeState, Operator, Plan, Record};
use super::step::{Progress, Step};
use super::store_limit::{LimitType, Limits, cost};
use super::view::{Cluster, StoreView, is_joint};
use crate::region_tree::Region;
use base::Instant;
use proto::pdpb::{OperatorStatus, RegionHeartbeatResponse};
use raftstore::verdict::Verdicts;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Maximum number of running operators, including admin operators.
const OPERATORS_MAX: usize = 4096;
const RECORDS_MAX: usize = 1024;
/// A step is sent again after this long unless a heartbeat shows it as done, as in PD.
const RESEND_INTERVAL: Duration = Duration::from_secs(5);
const CHECKS_PER_TICK: usize = 256;
/// How long a region is not scheduled after its operator has failed.
const COOLDOWN_AFTER_CANCEL: Duration = Duration::from_secs(10);
const COOLDOWN_AFTER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long two regions are excluded from balancing after each move that co-locates them for a merge.
const COLOCATION_HOLD: Duration = Duration::from_secs(600);
/// The number of peer ids that are allocated at once.
const ID_BATCH: usize = 64;

/// A heartbeat response for the store that has a region's leader.
#[derive(Clone, Debug, PartialEq)]
pub struct ScheduleCommand {
    /// The store.
    pub store: u64,
    /// The response, without its header.
    pub message: RegionHeartbeatResponse,
}

/// Why a plan is not admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum AdmitError {
    #[error("region {0} not found, or it has no leader")]
    NoRegion(u64),
    /// The region is part of a running operator.
    #[error("region {0} already has an operator")]
    Busy(u64),
    /// The schedule limit of this kind of operator is reached.
    #[error("too many operators of this kind are running")]
    Full,
    #[error("store {0} has reached its limit")]
    StoreLimit(u64),
    /// No peer ids are available. More are being allocated.
    #[error("no ids for new peers are available yet; retry")]
    NoIds,
    #[error("the replicas of region {0} differ; follow the advice of `basalt ctl health` first")]
    ReplicasDiffer(u64),
    #[error("the operator cannot run: {0}")]
    Impossible(&'static str),
}

/// Tracks the running and the recently finished operators.
#[derive(Debug, Default)]
pub struct Controller {
    running: BTreeMap<u64, Operator>,
    /// Maps the target of each running merge to its source.
    merge_targets: BTreeMap<u64, u64>,
    by_kind: BTreeMap<Kind, u64>,
    /// The pending effect of the running operators on each store.
    pub influence: Influence,
    /// The store limits.
    pub limits: Limits,
    /// The load of the stores.
    pub loads: Loads,
    /// The key ranges whose replicas differ.
    pub verdicts: Verdicts,
    /// The key ranges of the running range job.
    pub distributed: KeyRanges,
    /// The key ranges of the scatter-range schedulers.
    pub scattered: KeyRanges,
    records: VecDeque<Record>,
    /// Until when each region is not scheduled because its operator has failed.
    cooldowns: BTreeMap<u64, Instant>,
    /// Until when each region is excluded from balancing because it is being co-located for a merge.
    colocating: BTreeMap<u64, Instant>,
    /// The pool of allocated ids for new peers.
    ids: VecDeque<u64>,
    /// The highest id that was added to the pool or allocated elsewhere.
    last_id: u64,
    wants_ids: bool,
    /// The region id at which the next tick continues to check operators.
    check_cursor: u64,
    counts: BTreeMap<(&'static str, &'static str), u64>,
}

impl Controller {
    /// Returns whether `region` can be scheduled: it has no operator and is not in a cooldown.
    pub fn is_schedulable(&self, region: u64, now: Instant) -> bool {
        !self.is_running(region) && self.cooldowns.get(&region).is_none_or(|until| *until <= now)
    }

    /// Ends all cooldowns.
    pub fn clear_cooldowns(&mut self) {
        self.cooldowns.clear();
    }

    /// Returns whether the peers of `region` and of a neighbour are being moved to the same stores for a merge.
    /// Balancing must skip the region, or balancing and the merge checker would undo each other's moves forever.
    pub fn is_colocating(&self, region: u64, now: Instant) -> bool {
        self.colocating.get(&region).is_some_and(|until| *until > now)
    }

    /// Returns whether `region` has a running operator or is the target of a running merge.
    pub fn is_running(&self, region: u64) -> bool {
        self.running.contains_key(&region) || self.merge_targets.contains_key(&region)
    }

    /// Returns whether the schedule limit allows another operator of `kind`.
    pub fn is_below_limit(&self, cluster: &Cluster<'_>, kind: Kind) -> bool {
        let config = cluster.config;
        let limit = match kind {
            Kind::Leader => config.leader_schedule_limit,
            Kind::Region => config.region_schedule_limit,
            Kind::Replica => config.replica_schedule_limit,
            Kind::Merge => config.merge_schedule_limit,
            Kind::Hot => config.hot_region_schedule_limit,
            Kind::Split | Kind::Scatter | Kind::Core => OPERATORS_MAX as u64,
        };
        self.running.len() < OPERATORS_MAX && self.by_kind.get(&kind).copied().unwrap_or(0) < limit
    }

    /// Starts an operator for `plan`.
    pub fn admit(&mut self, cluster: &Cluster<'_>, mut plan: Plan) -> Result<(), AdmitError> {
        let found = cluster.region(plan.region).filter(|region| region.leader.is_some());
        let region = found.ok_or(AdmitError::NoRegion(plan.region))?;
        super::verdicts::restrict(&self.verdicts, cluster, region, &mut plan).map_err(AdmitError::ReplicasDiffer)?;
        self.check_conflicts(cluster, &plan, region)?;
        if self.running.len() >= OPERATORS_MAX || (!plan.is_admin && !self.is_below_limit(cluster, plan.kind)) {
            return Err(AdmitError::Full);
        }
        self.check_limits(cluster, &plan, region)?;
        self.assign_peer_ids(&mut plan)?;
        if let Some(Progress::Failed(reason)) =
            plan.steps.first().map(|step| step.progress(cluster, region, region.version()))
        {
            return Err(AdmitError::Impossible(reason));
        }
        self.finish(plan.region, OperatorStatus::Replace, "replaced by another operator", cluster.now);
        let charged = plan.steps.iter().filter(|_| plan.is_charged);
        for (store, limit_type) in charged.filter_map(|step| charged_limit(cluster, step)) {
            let rates = cluster.config.rates(store);
            self.limits.take(cluster.now, store, limit_type, rates, cost(region.size_mib()));
        }
        let (load_mib, epoch) = (region.load_mib(), region.meta.region_epoch.unwrap_or_default());
        plan.steps.iter().for_each(|step| self.influence.add_step(step, load_mib));
        if let Some(target) = plan.merge_target() {
            self.merge_targets.insert(target, plan.region);
        }
        if let Some(target) = plan.colocate_with {
            self.colocating.extend([plan.region, target].map(|id| (id, cluster.now + COLOCATION_HOLD)));
        }
        *self.by_kind.entry(plan.kind).or_default() += 1;
        self.count(plan.desc, "create");
        self.running.insert(plan.region, Operator::new(plan, epoch, load_mib, cluster.now));
        Ok(())
    }

    /// Checks that the plan's regions have no operator, or one that the plan may replace.
    fn check_conflicts(&self, cluster: &Cluster<'_>, plan: &Plan, region: &Region) -> Result<(), AdmitError> {
        if self.merge_targets.contains_key(&plan.region) {
            return Err(AdmitError::Busy(plan.region));
        }
        if let Some(target) = plan.merge_target() {
            if self.is_running(target) {
                return Err(AdmitError::Busy(target));
            }
            if cluster.region(target).is_none() {
                return Err(AdmitError::NoRegion(target));
            }
        }
        let Some(running) = self.running.get(&plan.region) else { return Ok(()) };
        let same_split = plan.kind == Kind::Split && running.plan.kind == Kind::Split;
        let outranks = plan.is_admin && !running.plan.is_admin && !is_joint(region);
        if same_split || outranks { Ok(()) } else { Err(AdmitError::Busy(plan.region)) }
    }

    fn check_limits(&self, cluster: &Cluster<'_>, plan: &Plan, region: &Region) -> Result<(), AdmitError> {
        if plan.is_admin {
            return Ok(());
        }
        for (store, limit_type) in plan.steps.iter().filter_map(|step| charged_limit(cluster, step)) {
            let rates = cluster.config.rates(store);
            if !self.limits.is_available(cluster.now, store, limit_type, rates, cost(region.size_mib())) {
                return Err(AdmitError::StoreLimit(store));
            }
        }
        Ok(())
    }

    fn assign_peer_ids(&mut self, plan: &mut Plan) -> Result<(), AdmitError> {
        let new_peer_store = |step: &Step| match step {
            Step::AddLearner(peer) if peer.id == 0 => Some(peer.store_id),
            _ => None,
        };
        let stores: Vec<u64> = plan.steps.iter().filter_map(new_peer_store).collect();
        if stores.len() > self.ids.len() {
            self.wants_ids = true;
            return Err(AdmitError::NoIds);
        }
        let ids = self.ids.drain(..stores.len());
        let id_by_store: BTreeMap<u64, u64> = stores.iter().copied().zip(ids).collect();
        plan.steps.iter_mut().for_each(|step| step.assign_peer_ids(|store| id_by_store.get(&store).copied()));
        Ok(())
    }

    /// Returns how many peer ids the caller should allocate.
    pub fn ids_wanted(&self) -> usize {
        if self.wants_ids { ID_BATCH } else { 0 }
    }

    /// Adds newly allocated ids to the pool. They arrive after their commit, so a later allocation may have overtaken
    /// them. They are then dropped, because the ids of a region's new peers must ascend.
    pub fn add_ids(&mut self, ids: impl IntoIterator<Item = u64>) {
        self.ids.extend(ids.into_iter().filter(|id| *id > self.last_id));
        self.last_id = self.last_id.max(self.ids.back().copied().unwrap_or(0));
        self.wants_ids = false;
    }

    /// Discards pooled ids up to `last`, which was allocated elsewhere. A store that has destroyed a peer rejects peers
    /// of the same region with a lower id.
    pub fn discard_ids_up_to(&mut self, last: u64) {
        self.ids.retain(|id| *id > last);
        self.last_id = self.last_id.max(last);
    }

    /// Advances a region's operator after a heartbeat. Returns the command for the current step if one is due.
    pub fn observe(&mut self, cluster: &Cluster<'_>, region: &Region) -> Option<ScheduleCommand> {
        let (id, now) = (region.meta.id, cluster.now);
        loop {
            let operator = self.running.get_mut(&id)?;
            let Some(step) = operator.step() else {
                self.finish(id, OperatorStatus::Success, "", now);
                return None;
            };
            if operator.is_stale(region.conf_ver()) {
                self.finish(id, OperatorStatus::Cancel, "the region had a conf change outside this operator", now);
                return None;
            }
            let is_merge = matches!(step, Step::Merge { .. });
            let merging = operator.merge_state(region.meta.region_epoch.unwrap_or_default());
            if is_merge && merging == MergeState::Aborted {
                self.finish(id, OperatorStatus::Cancel, "the region changed, or the merge was rolled back", now);
                return None;
            }
            match step.progress(cluster, region, operator.epoch.version) {
                Progress::Done => {
                    self.influence.remove_step(step, operator.load_mib);
                    operator.advance(now);
                }
                Progress::Failed(reason) => {
                    self.finish(id, OperatorStatus::Cancel, reason, now);
                    return None;
                }
                Progress::Wait(_) => return None,
                // A split is sent only once, so that it cannot take effect unexpectedly later.
                Progress::Ready if operator.sent.is_some() && matches!(step, Step::Split { .. }) => return None,
                Progress::Ready => {
                    let message = step.to_response(cluster, region)?;
                    let (store, epoch) = (region.leader?.store_id, region.meta.region_epoch.unwrap_or_default());
                    // A merge source that has applied PrepareMerge shows no progress while it waits for its target.
                    // That does not count as ignoring the step; only the step's timeout ends the wait.
                    let is_prepared = is_merge && merging == MergeState::Prepared;
                    if !is_prepared && operator.is_ignored(epoch, store, now) {
                        self.finish(id, OperatorStatus::Cancel, "the leader did not execute the step", now);
                        return None;
                    }
                    operator.record_send(epoch, store, now);
                    return Some(ScheduleCommand { store, message });
                }
            }
        }
    }

    /// Times out late operators and resends unfinished steps. Checks a bounded number of operators; the next call
    /// continues after them.
    pub fn tick(&mut self, cluster: &Cluster<'_>) -> Vec<ScheduleCommand> {
        let now = cluster.now;
        self.cooldowns.retain(|_, until| *until > now);
        self.colocating.retain(|_, until| *until > now);
        let ids: Vec<u64> = self.running.range(self.check_cursor..).map(|(id, _)| *id).take(CHECKS_PER_TICK).collect();
        self.check_cursor = ids.last().filter(|_| ids.len() == CHECKS_PER_TICK).map_or(0, |last| last + 1);
        let mut commands = Vec::new();
        for id in ids {
            let Some(region) = cluster.region(id) else {
                self.region_removed(id, now);
                continue;
            };
            let Some(operator) = self.running.get_mut(&id) else { continue };
            if operator.is_timed_out(now)
                && operator.step().is_some_and(|step| step.awaits_running_snapshot(cluster, region))
            {
                operator.extend(now);
            } else if operator.is_timed_out(now) {
                self.finish(id, OperatorStatus::Timeout, "the deadline passed", now);
            } else if operator.sent.is_none_or(|sent| now.since(sent) >= RESEND_INTERVAL) {
                commands.extend(self.observe(cluster, region));
            }
        }
        commands
    }

    /// Finishes the operators that involve a region that no longer exists, such as a merged source.
    pub fn region_removed(&mut self, id: u64, now: Instant) {
        if let Some(operator) = self.running.get(&id) {
            match operator.step() {
                Some(Step::Merge { .. }) => self.finish(id, OperatorStatus::Success, "", now),
                _ => self.finish(id, OperatorStatus::Cancel, "a split or a merge has changed the region", now),
            }
        }
        if let Some(source) = self.merge_targets.get(&id).copied() {
            self.finish(source, OperatorStatus::Cancel, "the merge target no longer exists", now);
        }
    }

    /// Cancels a region's operator for an administrator. Returns false if there is none.
    pub fn cancel(&mut self, region: u64, now: Instant) -> bool {
        let found = self.running.contains_key(&region);
        self.finish(region, OperatorStatus::Cancel, "requested by an administrator", now);
        found
    }

    fn finish(&mut self, id: u64, status: OperatorStatus, reason: &str, now: Instant) {
        let Some(operator) = self.running.remove(&id) else { return };
        operator.remaining_steps().iter().for_each(|step| self.influence.remove_step(step, operator.load_mib));
        if let Some(target) = operator.plan.merge_target() {
            self.merge_targets.remove(&target);
        }
        if let Some(count) = self.by_kind.get_mut(&operator.plan.kind) {
            *count -= 1;
        }
        match status {
            // A split is sent only once, and may find no key, so its timeout says little about the region.
            OperatorStatus::Timeout if operator.plan.kind != Kind::Split => {
                self.cooldowns.insert(id, now + COOLDOWN_AFTER_TIMEOUT);
            }
            OperatorStatus::Timeout | OperatorStatus::Cancel => {
                self.cooldowns.insert(id, now + COOLDOWN_AFTER_CANCEL);
            }
            _ => {}
        }
        let Plan { desc, kind, .. } = operator.plan;
        let text = operator.describe(now);
        self.add_record(Record { region: id, desc, kind, status, finished: now, text }, reason);
    }

    /// Counts and keeps a finished operator. A `reason` is appended to its text.
    pub(super) fn add_record(&mut self, mut record: Record, reason: &str) {
        let event = match record.status {
            OperatorStatus::Success => "finish",
            OperatorStatus::Timeout => "timeout",
            OperatorStatus::Replace => "replace",
            _ => "cancel",
        };
        self.count(record.desc, event);
        if !reason.is_empty() {
            record.text = format!("{} {event}: {reason}", record.text);
        }
        if self.records.len() >= RECORDS_MAX {
            self.records.pop_front();
        }
        self.records.push_back(record);
    }

    pub(super) fn count(&mut self, desc: &'static str, event: &'static str) {
        *self.counts.entry((desc, event)).or_default() += 1;
    }

    /// Returns a region's running operator.
    pub fn operator(&self, region: u64) -> Option<&Operator> {
        self.running.get(&region)
    }

    /// Returns all running operators, by region id.
    pub fn operators(&self) -> impl Iterator<Item = &Operator> {
        self.running.values()
    }

    /// Returns the finished operators, oldest first.
    pub fn records(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.records.iter()
    }

    /// Returns the event counts by operator name and event.
    pub fn counts(&self) -> &BTreeMap<(&'static str, &'static str), u64> {
        &self.counts
    }
}

/// The limit on removals protects a store that stays in service. A drain obeys only a limit set for its store alone.
fn charged_limit(cluster: &Cluster<'_>, step: &Step) -> Option<(u64, LimitType)> {
    let is_exempt = |store: &StoreView| {
        let has_own_limit =
            cluster.config.rates(store.id).remove_peer != cluster.config.default_store_limit.remove_peer;
        store.is_down(cluster.now, cluster.config) || !(store.is_up() || has_own_limit)
    };
    match step {
        Step::RemovePeer(peer) if cluster.stores.get(&peer.store_id).is_some_and(is_exempt) => None,
        Step::AddLearner(peer) => Some((peer.store_id, LimitType::Add)),
        Step::RemovePeer(peer) => Some((peer.store_id, LimitType::Remove)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::placement::new_peer;
    use super::super::testing::{NOW, TestCluster, heartbeat, peer, voter};
    use super::*;
    use proto::metapb::{Peer, PeerRole};

    fn make_up(store: u64) -> Plan {
        let new = new_peer(store);
        Plan::new(1, "make-up-replica", Kind::Replica, vec![Step::AddLearner(new), Step::Promote(new)])
    }

    fn observe(env: &mut TestCluster) -> Option<ScheduleCommand> {
        env.with(|controller, cluster| controller.observe(cluster, cluster.region(1).expect("a region")))
    }

    fn last_status(env: &TestCluster) -> OperatorStatus {
        env.controller.records().next_back().expect("a record").status
    }

    #[test]
    fn ids_that_a_later_allocation_has_overtaken_are_not_used() {
        let mut controller = Controller::default();
        controller.discard_ids_up_to(20);
        for batch in [10..13, 40..42, 30..33] {
            controller.add_ids(batch);
        }
        assert_eq!(controller.ids, [40, 41]);
    }

    #[test]
    fn new_peer_id_exceeds_all_ids_allocated_elsewhere() {
        let mut env = TestCluster::new(3);
        env.region(1, &[voter(1)]);
        env.controller.discard_ids_up_to(1_050);
        env.with(|controller, cluster| controller.admit(cluster, make_up(2))).expect("admitted");
        let command = observe(&mut env).expect("a command");
        let new = command.message.change_peer_v2.expect("a change").changes[0].peer.expect("a peer");
        assert_eq!(new.id, 1_051);
    }

    #[test]
    fn steps_are_resent_until_a_heartbeat_shows_them_done() {
        let mut env = TestCluster::new(3);
        env.region(1, &[voter(1)]);
        env.with(|controller, cluster| controller.admit(cluster, make_up(2))).expect("admitted");
        assert_eq!(env.controller.influence.load_mib(2), 5);
        let command = observe(&mut env).expect("a command");
        assert_eq!(observe(&mut env), Some(command.clone()), "resent because the region is unchanged");
        let new = command.message.change_peer_v2.expect("a change").changes[0].peer.expect("a peer");
        assert_eq!((new.id, new.store_id, new.role()), (1_000, 2, PeerRole::Learner));
        let mut waiting = heartbeat(1, ("", ""), 2, &[voter(1), new]);
        waiting.pending_peers = vec![new];
        env.report(waiting);
        assert_eq!(observe(&mut env), None, "the learner is waiting for its snapshot");
        env.region(2, &[voter(1), new]);
        let command = observe(&mut env).expect("the promotion");
        assert_eq!(command.message.region_epoch.map(|epoch| epoch.conf_ver), Some(2));
        env.region(3, &[voter(1), Peer { role: PeerRole::Voter.into(), ..new }]);
        assert_eq!(observe(&mut env), None);
        assert!(last_status(&env) == OperatorStatus::Success && env.controller.influence.is_empty());
    }

    #[test]
    fn split_is_sent_once_and_times_out_quickly() {
        let mut env = TestCluster::new(1);
        env.region(1, &[voter(1)]);
        let split = || Step::Split { policy: proto::pdpb::CheckPolicy::Scan, keys: Vec::new() };
        let plan = || Plan { is_admin: true, ..Plan::new(1, "split", Kind::Split, vec![split()]) };
        env.with(|controller, cluster| controller.admit(cluster, plan())).expect("admitted");
        assert!(observe(&mut env).is_some_and(|command| command.message.split_region.is_some()));
        assert_eq!(observe(&mut env), None);
        env.with(|controller, cluster| controller.admit(cluster, plan())).expect("replaces the first split");
        assert!(observe(&mut env).is_some());
        env.now = NOW + Duration::from_secs(10);
        assert_eq!(env.with(|controller, cluster| controller.tick(cluster)), []);
        assert_eq!(last_status(&env), OperatorStatus::Timeout);
        assert!(env.controller.is_schedulable(1, env.now + COOLDOWN_AFTER_CANCEL), "a missing replica would wait");
    }

    #[test]
    fn unexpected_conf_change_cancels_the_operator() {
        let mut env = TestCluster::new(4);
        env.region(1, &[voter(1)]);
        env.with(|controller, cluster| controller.admit(cluster, make_up(2))).expect("admitted");
        env.region(3, &[voter(1), voter(4)]);
        assert_eq!(observe(&mut env), None);
        assert_eq!(last_status(&env), OperatorStatus::Cancel);
        assert!(!env.controller.is_schedulable(1, NOW), "the region is in its cooldown");
        assert!(env.controller.is_schedulable(1, NOW + COOLDOWN_AFTER_CANCEL));
    }

    #[test]
    fn a_learner_may_take_as_long_as_its_snapshot_runs() {
        let mut env = TestCluster::new(3);
        env.region(1, &[voter(1)]);
        env.with(|controller, cluster| controller.admit(cluster, make_up(2))).expect("admitted");
        let Some(&Step::AddLearner(learner)) = env.controller.running[&1].step() else { panic!("no learner") };
        let mut report = heartbeat(1, ("", ""), 2, &[voter(1), learner]);
        report.pending_peers.push(learner);
        env.report(report);
        let runs = [(600, 1), (1200, 1), (1800, 0)].map(|(after, snapshots)| {
            env.now = NOW + Duration::from_secs(after);
            env.stores.values_mut().for_each(|store| (store.last_heartbeat, store.snapshots) = (env.now, snapshots));
            env.with(|controller, cluster| controller.tick(cluster));
            env.controller.running.contains_key(&1)
        });
        assert_eq!((runs, last_status(&env)), ([true, true, false], OperatorStatus::Timeout));
    }

    #[test]
    fn tick_resends_steps_and_times_out_operators() {
        let mut env = TestCluster::new(3);
        env.region(1, &[voter(1)]);
        env.with(|controller, cluster| controller.admit(cluster, make_up(2))).expect("admitted");
        assert!(observe(&mut env).is_some());
        let mut tick = |after: u64| {
            env.now = NOW + Duration::from_secs(after);
            env.stores.values_mut().for_each(|store| store.last_heartbeat = env.now);
            env.with(|controller, cluster| controller.tick(cluster)).len()
        };
        assert_eq!([tick(4), tick(5), tick(6), tick(10), tick(600)], [0, 1, 0, 1, 0]);
        assert!(last_status(&env) == OperatorStatus::Timeout && env.controller.influence.is_empty());
    }

    #[test]
    fn ignored_step_is_cancelled_before_its_timeout() {
        let mut env = TestCluster::new(3);
        env.region(1, &[voter(1)]);
        env.with(|controller, cluster| controller.admit(cluster, make_up(2))).expect("admitted");
        let is_sent = |env: &mut TestCluster, after: u64| {
            env.now = NOW + Duration::from_secs(after);
            env.stores.values_mut().for_each(|store| store.last_heartbeat = env.now);
            observe(env).is_some()
        };
        assert!((0..=5).all(|time| is_sent(&mut env, time)), "many sends in a short time do not cancel it");
        // An epoch change resets the count, because the leader may accept the step afterwards.
        env.region(2, &[voter(1)]);
        assert!((0..=5).all(|time| is_sent(&mut env, 20 + time)));
        assert!(is_sent(&mut env, 39));
        assert!(!is_sent(&mut env, 40));
        assert_eq!(last_status(&env), OperatorStatus::Cancel);
        let text = &env.controller.records().next_back().expect("a record").text;
        assert!(text.contains("the leader did not execute the step"), "{text}");
        assert!(!env.controller.is_schedulable(1, env.now), "the region is in its cooldown");
    }

    fn voters() -> [proto::metapb::Peer; 3] {
        [voter(1), voter(2), voter(3)]
    }

    /// Returns adjacent regions 1 and 2 with an operator that merges 1 into 2.
    fn about_to_merge() -> TestCluster {
        let mut env = TestCluster::new(3);
        env.report(heartbeat(1, ("", "m"), 1, &voters()));
        env.report(heartbeat(2, ("m", ""), 1, &voters()));
        let merge = Plan::new(1, "merge", Kind::Merge, vec![Step::Merge { target: 2 }]);
        env.with(|controller, cluster| controller.admit(cluster, merge)).expect("admitted");
        env
    }

    #[test]
    fn unsent_merge_is_cancelled_when_the_range_changes() {
        let mut env = about_to_merge();
        let mut split = heartbeat(1, ("k", "m"), 1, &voters());
        let epoch = proto::metapb::RegionEpoch { conf_ver: 1, version: 2 };
        split.region.as_mut().expect("a region").region_epoch = Some(epoch);
        env.report(split);
        assert_eq!(observe(&mut env), None);
        assert_eq!(last_status(&env), OperatorStatus::Cancel);
    }

    /// Reports each `(seconds, (conf_ver, version))` for a merge source. Returns whether the operator survives each.
    fn merge_through(reports: &[(u64, (u64, u64))]) -> Vec<bool> {
        let mut env = about_to_merge();
        assert!(observe(&mut env).is_some());
        let step = |(after, (conf_ver, version)): &(u64, (u64, u64))| {
            env.now = NOW + Duration::from_secs(*after);
            env.stores.values_mut().for_each(|store| store.last_heartbeat = env.now);
            let mut report = heartbeat(1, ("", "m"), *conf_ver, &voters());
            let epoch = proto::metapb::RegionEpoch { conf_ver: *conf_ver, version: *version };
            report.region.as_mut().expect("a region").region_epoch = Some(epoch);
            env.report(report);
            env.with(|controller, cluster| controller.tick(cluster));
            observe(&mut env);
            env.controller.operator(1).is_some()
        };
        reports.iter().map(step).collect()
    }

    #[test]
    fn prepared_source_waits_and_other_changes_cancel_the_merge() {
        let prepared: Vec<_> = (1..60).map(|n| (n * 10, (2, 2))).collect();
        assert_eq!(merge_through(&prepared), [true; 59], "a prepared source keeps waiting");
        assert_eq!(merge_through(&[(10, (2, 2)), (600, (2, 2))]), [true, false], "the step times out");
        assert_eq!(merge_through(&[(10, (2, 2)), (20, (2, 3))]), [true, false], "the merge was rolled back");
        assert_eq!(merge_through(&[(10, (1, 2))]), [false], "the source has split");
        assert_eq!(merge_through(&[(10, (2, 1))]), [false], "the source had a conf change");
    }

    #[test]
    fn admin_operators_replace_others_and_bypass_limits() {
        let mut env = TestCluster::new(4);
        env.region(1, &[voter(1), voter(2), voter(3)]);
        let transfer = |to, is_admin| Plan {
            is_admin,
            ..Plan::new(1, "move", Kind::Leader, vec![Step::TransferLeader { from: 1, to: voter(to) }])
        };
        let mut admit = |plan| env.with(|controller, cluster| controller.admit(cluster, plan));
        assert_eq!(admit(Plan { region: 9, ..transfer(2, false) }), Err(AdmitError::NoRegion(9)));
        assert_eq!(admit(transfer(4, false)), Err(AdmitError::Impossible("the transferee is not a voter")));
        assert_eq!(admit(transfer(2, false)), Ok(()));
        assert_eq!(admit(transfer(3, false)), Err(AdmitError::Busy(1)));
        assert_eq!(admit(transfer(3, true)), Ok(()), "an admin operator replaces an ordinary one");
        assert_eq!(admit(transfer(2, true)), Err(AdmitError::Busy(1)), "it does not replace another admin operator");
        assert_eq!(last_status(&env), OperatorStatus::Replace);
        env.controller.cancel(1, NOW);
        env.config.leader_schedule_limit = 0;
        env.config.default_store_limit.add_peer = 0.0;
        let mut admit = |plan| env.with(|controller, cluster| controller.admit(cluster, plan));
        assert_eq!(admit(transfer(2, false)), Err(AdmitError::Full));
        assert_eq!(admit(make_up(4)), Err(AdmitError::StoreLimit(4)));
        assert_eq!(admit(transfer(2, true)), Ok(()), "admin operators bypass the limits");
    }

    #[test]
    fn merge_reserves_both_regions_and_finishes_when_the_source_is_removed() {
        let mut env = TestCluster::new(3);
        let peers = [voter(1), voter(2), voter(3)];
        env.report(heartbeat(1, ("", "m"), 1, &peers));
        env.report(heartbeat(2, ("m", ""), 1, &peers));
        let merge = |region, target| Plan::new(region, "merge", Kind::Merge, vec![Step::Merge { target }]);
        let mut admit = |plan| env.with(|controller, cluster| controller.admit(cluster, plan));
        assert_eq!(admit(merge(1, 2)), Ok(()));
        assert_eq!(admit(merge(2, 1)), Err(AdmitError::Busy(2)));
        let target = observe(&mut env).and_then(|command| command.message.merge).and_then(|merge| merge.target);
        assert_eq!(target.map(|target| target.id), Some(2));
        env.controller.region_removed(1, NOW);
        assert_eq!(last_status(&env), OperatorStatus::Success);
        assert!(env.controller.is_schedulable(2, NOW));
    }

    #[test]
    fn no_step_loses_the_healthy_quorum() {
        let mut env = TestCluster::new(4);
        env.region(1, &[voter(1), voter(2), voter(3), peer(4, PeerRole::Learner)]);
        env.stores.get_mut(&3).expect("a store").has_reported = false;
        let learner = peer(4, PeerRole::Learner);
        let progress = |env: &TestCluster, step: Step| {
            let cluster = env.cluster();
            step.progress(&cluster, cluster.region(1).expect("a region"), 1)
        };
        let is_sent = |env: &TestCluster, step| progress(env, step) == Progress::Ready;
        let swap = |old| Step::EnterJoint { promote: vec![learner], demote: vec![voter(old)] };
        assert!(is_sent(&env, swap(3)) && is_sent(&env, swap(2)), "two of three are healthy either way");
        assert!(!is_sent(&env, Step::RemovePeer(voter(2))), "one of two would be left");
        assert!(is_sent(&env, Step::RemovePeer(voter(3))));
        assert_eq!(progress(&env, Step::RemovePeer(voter(1))), Progress::Failed("the peer to remove is the leader"));
        assert_eq!(progress(&env, swap(1)), Progress::Failed("the peer to demote is the leader"));
        env.stores.get_mut(&4).expect("a store").has_reported = false;
        assert!(!is_sent(&env, swap(3)) && !is_sent(&env, Step::Promote(learner)));
    }

    #[test]
    fn the_limit_on_removals_holds_up_neither_repair_nor_a_drain() {
        let mut env = TestCluster::new(1);
        let is_limited = |env: &TestCluster| charged_limit(&env.cluster(), &Step::RemovePeer(voter(1))).is_some();
        assert!(is_limited(&env));
        env.stores.get_mut(&1).expect("a store").state = proto::metapb::StoreState::Offline;
        assert!(!is_limited(&env));
        env.config.store_limit.entry(1).or_default().remove_peer = 2.0;
        assert!(is_limited(&env), "the store has a limit of its own");
        env.now = NOW + env.config.max_store_down_time;
        assert!(!is_limited(&env));
    }
}
