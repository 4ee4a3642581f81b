//! Operators: sequences of steps that change one region.

use super::step::Step;
use base::Instant;
use bytes::Bytes;
use proto::metapb::RegionEpoch;
use proto::pdpb::{CheckPolicy, OperatorStatus};
use std::time::Duration;

/// Timeout of an operator that only transfers the leadership.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
const REGION_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum number of keys in a checker's split operator.
const SPLIT_KEYS_MAX: usize = 64;

/// A step counts as ignored once it was sent this many times, over `IGNORED_AFTER`, without an effect.
const SENDS_MAX: u32 = 6;
const IGNORED_AFTER: Duration = Duration::from_secs(20);

/// The purpose of an operator. Each kind has its own schedule limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Kind {
    /// Transfers a leader.
    Leader,
    /// Moves a peer for balance.
    Region,
    /// Repairs the number or the placement of peers.
    Replica,
    /// Merges a region into its neighbour.
    Merge,
    /// Splits a region.
    Split,
    /// Moves a region's peers to stores that have fewer peers of its scatter group.
    Scatter,
    /// Moves a hot leader or peer.
    #[strum(serialize = "hot-region")]
    Hot,
    /// Moves a peer to another core of its store.
    Core,
}

impl Kind {
    /// Returns PD's name for the kind.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// An operator that has not been admitted yet.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Plan {
    pub region: u64,
    /// PD's name for the operator.
    pub desc: &'static str,
    pub kind: Kind,
    /// Whether an administrator requested it. Admin operators bypass the schedule and store limits.
    pub is_admin: bool,
    /// Whether its peers count against the store limits, and thereby delay other operators.
    pub is_charged: bool,
    /// The future merge target, if this plan moves a peer to one of that region's stores.
    pub colocate_with: Option<u64>,
    pub steps: Vec<Step>,
}

impl Plan {
    /// Creates a plan of a checker or a scheduler.
    pub fn new(region: u64, desc: &'static str, kind: Kind, steps: Vec<Step>) -> Plan {
        Plan { region, desc, kind, is_admin: false, is_charged: true, colocate_with: None, steps }
    }

    /// Creates a checker's plan that splits a region at the first of `keys`, or returns `None` if there are none.
    pub fn split_at<'a>(region: u64, desc: &'static str, keys: impl Iterator<Item = &'a Bytes>) -> Option<Plan> {
        let keys: Vec<Bytes> = keys.take(SPLIT_KEYS_MAX).cloned().collect();
        let split = (!keys.is_empty()).then_some(Step::Split { policy: CheckPolicy::Usekey, keys })?;
        Some(Plan::new(region, desc, Kind::Split, vec![split]))
    }

    /// Returns the target region if the plan has a merge step.
    pub fn merge_target(&self) -> Option<u64> {
        self.steps.iter().find_map(|step| match step {
            Step::Merge { target } => Some(*target),
            _ => None,
        })
    }
}

/// The state of a merge's source region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeState {
    /// The source is unchanged.
    NotStarted,
    /// The source has applied PrepareMerge and waits for its target.
    Prepared,
    /// The source has split, had a conf change or rolled the merge back, so the target may no longer be valid.
    Aborted,
}

/// A running plan.
#[derive(Clone, Debug)]
pub struct Operator {
    /// The plan.
    pub plan: Plan,
    /// The region's epoch at the start.
    pub epoch: RegionEpoch,
    /// The region's size in MiB at the start, at least 1. Planners count it towards the stores that gain or lose a
    /// peer.
    pub load_mib: u64,
    /// When the operator started.
    pub created: Instant,
    /// When the operator times out.
    pub deadline: Instant,
    /// When the current step times out.
    pub step_deadline: Instant,
    /// When the current step was last sent.
    pub sent: Option<Instant>,
    /// How often the current step was sent since the epoch or the leader last changed.
    send_count: u32,
    /// When the first of these `send_count` sends happened.
    first_sent: Instant,
    /// The region's epoch and its leader's store at the last send.
    sent_to: Option<(RegionEpoch, u64)>,
    /// The index of the current step.
    current: usize,
    /// How much the finished steps have raised `conf_ver`.
    applied_conf_changes: u64,
}

impl Operator {
    /// Starts an operator at its first step.
    pub fn new(plan: Plan, epoch: RegionEpoch, load_mib: u64, now: Instant) -> Operator {
        let timeout = if plan.steps.iter().all(is_leader_transfer) { LEADER_TIMEOUT } else { REGION_TIMEOUT };
        let mut operator = Operator {
            plan,
            epoch,
            load_mib,
            created: now,
            deadline: now + timeout,
            step_deadline: now,
            sent: None,
            send_count: 0,
            first_sent: now,
            sent_to: None,
            current: 0,
            applied_conf_changes: 0,
        };
        operator.start_step(now);
        operator
    }

    /// Returns the current step, or `None` if all are done.
    pub fn step(&self) -> Option<&Step> {
        self.plan.steps.get(self.current)
    }

    /// Returns the unfinished steps.
    pub fn remaining_steps(&self) -> &[Step] {
        &self.plan.steps[self.current.min(self.plan.steps.len())..]
    }

    /// Advances to the next step.
    pub fn advance(&mut self, now: Instant) {
        self.applied_conf_changes += self.step().map_or(0, Step::conf_changes);
        self.current += 1;
        self.start_step(now);
    }

    fn start_step(&mut self, now: Instant) {
        self.sent = None;
        self.sent_to = None;
        self.step_deadline = now + self.step().map_or(Duration::ZERO, Step::timeout);
    }

    /// Returns whether `conf_ver` has risen by more than the finished steps and the current one explain.
    pub fn is_stale(&self, conf_ver: u64) -> bool {
        let expected = self.applied_conf_changes + self.step().map_or(0, Step::conf_changes);
        conf_ver > self.epoch.conf_ver + expected
    }

    /// Derives the state of the current merge step from the source's epoch. PrepareMerge raises both `version` and
    /// `conf_ver` by one, and RollbackMerge raises `version` again.
    pub fn merge_state(&self, epoch: RegionEpoch) -> MergeState {
        let conf_changes = epoch.conf_ver.checked_sub(self.epoch.conf_ver + self.applied_conf_changes);
        match (epoch.version.checked_sub(self.epoch.version), conf_changes) {
            (Some(0), Some(0)) => MergeState::NotStarted,
            (Some(1), Some(1)) if self.sent.is_some() => MergeState::Prepared,
            _ => MergeState::Aborted,
        }
    }

    /// Records that the current step was sent to the leader on `store`, at `epoch`.
    pub fn record_send(&mut self, epoch: RegionEpoch, store: u64, now: Instant) {
        if self.sent_to != Some((epoch, store)) {
            (self.sent_to, self.send_count, self.first_sent) = (Some((epoch, store)), 0, now);
        }
        self.send_count += 1;
        self.sent = Some(now);
    }

    /// Returns whether the leader has ignored the current step for too long. Every executed step changes either the
    /// epoch or the leader.
    pub fn is_ignored(&self, epoch: RegionEpoch, store: u64, now: Instant) -> bool {
        let same = self.sent_to == Some((epoch, store));
        same && self.send_count >= SENDS_MAX && now.since(self.first_sent) >= IGNORED_AFTER
    }

    /// Returns whether the operator or its current step has timed out.
    pub fn is_timed_out(&self, now: Instant) -> bool {
        now >= self.deadline || now >= self.step_deadline
    }

    /// Restarts both timeouts, because the current step makes progress.
    pub fn extend(&mut self, now: Instant) {
        self.step_deadline = now + self.step().map_or(Duration::ZERO, Step::timeout);
        self.deadline = self.step_deadline + REGION_TIMEOUT;
    }

    /// Formats the operator as PD does.
    pub fn describe(&self, now: Instant) -> String {
        let steps: Vec<String> =
            self.plan.steps.iter().enumerate().map(|(index, step)| format!("{index}:{{{step}}}")).collect();
        format!(
            "{} {{{}}} (kind:{}{}, region:{}({}, {}), runs:{}, currentStep:{}, size:{}, steps:[{}])",
            self.plan.desc,
            self.plan.steps.first().map_or_else(String::new, ToString::to_string),
            self.plan.kind.name(),
            if self.plan.is_admin { ",admin" } else { "" },
            self.plan.region,
            self.epoch.version,
            self.epoch.conf_ver,
            super::duration::print(Duration::from_secs(now.since(self.created).as_secs())),
            self.current,
            self.load_mib,
            steps.join(", "),
        )
    }
}

fn is_leader_transfer(step: &Step) -> bool {
    matches!(step, Step::TransferLeader { .. })
}

/// The record of a finished operator.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Record {
    pub region: u64,
    /// PD's name of the operator.
    pub desc: &'static str,
    pub kind: Kind,
    pub status: OperatorStatus,
    pub finished: Instant,
    /// The operator in PD's format, followed by the reason if it did not succeed.
    pub text: String,
}
