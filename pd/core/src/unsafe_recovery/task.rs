//! One run of an unsafe recovery: hands out the plans of each round, and collects the stores' reports.

use super::output::{FAILED, FINISHED, StageOutput, capped, describe, list};
use super::planner::{Known, Reports, Round, Stage, next_round};
use base::{Instant, UnixTime};
use proto::metapb::Region;
use proto::pdpb::{RecoveryPlan, StoreReport};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long PD waits for a report before it sends the plan again. The store may have restarted.
const RESEND_AFTER: Duration = Duration::from_secs(5);
/// Entries of the progress list, not counting the last.
const STAGES_MAX: usize = 100;

/// A recovery, from its request until the next one.
#[derive(Debug)]
pub struct Task {
    failed: BTreeSet<u64>,
    alive: BTreeSet<u64>,
    known: Known,
    timeout: Duration,
    started: Instant,
    /// Identifies the round in plans and reports.
    step: u64,
    /// The plans that await a report, each with when it was last sent.
    pending: BTreeMap<u64, (RecoveryPlan, Option<Instant>)>,
    reports: Reports,
    stages: Vec<StageOutput>,
    /// The ranges that may have lost writes, and those that have lost all data, by start key.
    rebuilt: BTreeMap<bytes::Bytes, Region>,
    created: BTreeMap<bytes::Bytes, Region>,
    /// The ranges that were rebuilt from a peer with a corrupt SST.
    corrupt: BTreeMap<bytes::Bytes, Region>,
    is_running: bool,
}

impl Task {
    /// Starts a recovery by the `alive` stores. `regions` are those that PD knows. Peers on all other stores count as
    /// lost, whether or not they are among the `failed` ones.
    pub fn start<'a>(
        (failed, alive): (BTreeSet<u64>, BTreeSet<u64>),
        regions: impl Iterator<Item = &'a Region>,
        timeout: Duration,
        (now, time): (Instant, UnixTime),
    ) -> Task {
        let details = vec![format!("Failed stores {}", list(failed.iter().copied()))];
        let mut task = Task {
            known: Known::new(regions, |store| alive.contains(&store)),
            failed,
            alive,
            timeout,
            started: now,
            // A late report for an earlier recovery must not match.
            step: time.0,
            pending: BTreeMap::new(),
            reports: Reports::new(),
            stages: vec![StageOutput::new("Unsafe recovery enters collect report stage", details, time)],
            rebuilt: BTreeMap::new(),
            created: BTreeMap::new(),
            corrupt: BTreeMap::new(),
            is_running: true,
        };
        task.start_round(BTreeMap::new());
        task
    }

    /// Returns whether the recovery has neither finished nor failed.
    pub fn is_running(&self) -> bool {
        self.is_running
    }

    /// Returns whether `store` takes part in the recovery.
    pub fn is_alive(&self, store: u64) -> bool {
        self.alive.contains(&store)
    }

    /// Returns the last entry of a recovery that has ended. For one that is running, returns the entry that a later
    /// leader shows if this one never records another.
    pub fn outcome(&self, time: UnixTime) -> StageOutput {
        match self.stages.last() {
            Some(last) if !self.is_running => last.clone(),
            _ => {
                let details = vec![format!("Failed stores {}", list(self.failed.iter().copied()))];
                StageOutput::new(format!("{FAILED}: the PD leader changed; run the recovery again"), details, time)
            }
        }
    }

    /// Returns the stages so far. While the recovery runs, a last entry tells which reports are missing.
    pub fn show(&self, time: UnixTime) -> Vec<StageOutput> {
        let info = format!("Collecting reports from alive stores({}/{})", self.reports.len(), self.alive.len());
        let status = self.is_running.then(|| StageOutput::new(info, self.report_status(), time));
        self.stages.iter().cloned().chain(status).collect()
    }

    fn report_status(&self) -> Vec<String> {
        vec![
            format!("Stores that have reported to PD: {}", list(self.reports.keys().copied())),
            format!("Stores that have not reported to PD: {}", list(self.pending.keys().copied())),
        ]
    }

    /// Returns whether the recovery is still running after its timeout.
    pub fn is_overdue(&self, now: Instant) -> bool {
        self.is_running && now.since(self.started) >= self.timeout
    }

    /// Ends an overdue recovery. Each store gets one more plan, which is empty and so ends its force leaders.
    pub fn time_out(&mut self, time: UnixTime) {
        let info = format!("{FAILED}: exceeds timeout of {} s; run the recovery again", self.timeout.as_secs());
        self.end(info, self.report_status(), time);
        self.start_round(BTreeMap::new());
    }

    /// Records the report of `store`. The last report of a round starts the next round, or finishes the recovery.
    pub fn report(&mut self, store: u64, report: StoreReport, time: UnixTime, alloc_id: &mut dyn FnMut() -> u64) {
        if !self.is_running || report.step != self.step || self.pending.remove(&store).is_none() {
            return;
        }
        self.reports.insert(store, report);
        if !self.pending.is_empty() {
            return;
        }
        match next_round(&self.reports, &self.known, alloc_id) {
            Some(round) => self.enter(round, time),
            None => self.end(FINISHED.into(), Vec::new(), time),
        }
    }

    /// Returns the plan to send in the response to a heartbeat of `store`.
    pub fn plan_for(&mut self, store: u64, now: Instant) -> Option<RecoveryPlan> {
        if !self.is_running {
            return self.pending.remove(&store).map(|(plan, _)| plan);
        }
        let (plan, sent) = self.pending.get_mut(&store)?;
        sent.is_none_or(|sent| now.since(sent) >= RESEND_AFTER).then(|| {
            *sent = Some(now);
            plan.clone()
        })
    }

    fn enter(&mut self, mut round: Round, time: UnixTime) {
        let stage = StageOutput::of_round(&round, time);
        let is_repeat =
            self.stages.last().is_some_and(|last| (&last.info, &last.actions) == (&stage.info, &stage.actions));
        if !is_repeat && self.stages.len() < STAGES_MAX {
            tracing::warn!(actions = ?stage.actions, "{}", stage.info);
            self.stages.push(stage);
        }
        let by_start = |region: &Region| (region.start_key.clone(), region.clone());
        self.rebuilt.extend(round.rebuilt.iter().map(by_start));
        self.corrupt.extend(round.corrupt.iter().map(by_start));
        self.created.extend(round.plans.values().flat_map(|plan| &plan.creates).map(by_start));
        // A plan without this part would end the force leaders of earlier rounds.
        for store in self.alive.iter().filter(|_| round.stage == Stage::ForceLeader) {
            let force_leader = round.plans.entry(*store).or_default().force_leader.get_or_insert_default();
            force_leader.failed_stores = self.failed.iter().copied().collect();
        }
        self.start_round(round.plans);
    }

    fn start_round(&mut self, mut plans: BTreeMap<u64, RecoveryPlan>) {
        self.step += 1;
        self.reports.clear();
        let mut plan = |store| RecoveryPlan { step: self.step, ..plans.remove(store).unwrap_or_default() };
        self.pending = self.alive.iter().map(|store| (*store, (plan(store), None))).collect();
    }

    fn end(&mut self, info: String, mut details: Vec<String>, time: UnixTime) {
        for (regions, loss) in [
            (&self.created, "lost all data"),
            (&self.rebuilt, "may have lost writes"),
            (&self.corrupt, "has a corrupt SST; restore the keys that cannot be read"),
        ] {
            details.extend(capped(regions.values().map(|region| format!("{} {loss}", describe(region)))));
        }
        tracing::warn!(?details, "{info}");
        self.stages.push(StageOutput::new(info, details, time));
        (self.is_running, self.reports, self.known) = Default::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: UnixTime = UnixTime(1_700_000_000_123_000_000);

    fn start() -> Task {
        Task::start(([3].into(), [1, 2].into()), [].into_iter(), Duration::from_secs(60), (Instant(0), TIME))
    }

    #[test]
    fn a_plan_is_repeated_until_its_own_report_arrives() {
        let mut task = start();
        let step = task.plan_for(1, Instant(0)).expect("a plan").step;
        assert_eq!((task.plan_for(1, Instant(1)), task.plan_for(3, Instant(1))), (None, None));
        task.report(1, StoreReport { step: step - 1, ..StoreReport::default() }, TIME, &mut || 7);
        assert!(task.plan_for(1, Instant(0) + RESEND_AFTER).is_some());
        task.report(1, StoreReport { step, ..StoreReport::default() }, TIME, &mut || 7);
        assert_eq!(task.plan_for(1, Instant(0) + 2 * RESEND_AFTER), None);
        let status = task.show(TIME).pop().expect("an entry");
        assert_eq!(status.info, "Collecting reports from alive stores(1/2)");
        assert_eq!(status.time, "2023-11-14 22:13:20.123");
    }

    #[test]
    fn a_timeout_names_the_silent_stores_and_ends_the_force_leaders() {
        let (mut task, late) = (start(), Instant(0) + Duration::from_secs(60));
        assert!(!task.is_overdue(Instant(0)) && task.is_overdue(late));
        task.time_out(TIME);
        let outcome = task.outcome(TIME);
        assert!(outcome.info.starts_with(FAILED) && !task.is_running() && !task.is_overdue(late));
        assert_eq!(outcome.details[1], "Stores that have not reported to PD: 1, 2");
        assert_eq!(task.plan_for(2, late).map(|plan| plan.force_leader), Some(None));
        assert_eq!(task.plan_for(2, late + RESEND_AFTER), None);
    }
}
