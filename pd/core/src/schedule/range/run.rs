//! The work on one job, in rounds of two scans of its regions.
//!
//! ```text
//!   count what each store holds ──▶ start useful moves, and adjust the counts ──▶ count again ─ … ─▶ result
//! ```
//!
//! A tick visits a bounded number of regions. Splits, merges and failed operators make the counts inexact, which the
//! next round corrects. A job finishes only after a round in which nothing was under way.

use super::jobs::{JobResult, JobSpec, ScatterRule};
use super::plan::{Candidate, Planned};
use super::shares::{Share, Shares, holders};
use crate::region_tree::Region;
use crate::schedule::controller::{AdmitError, Controller, ScheduleCommand};
use crate::schedule::key_ranges::{KeyRanges, RegionCursor};
use crate::schedule::placement::PlanContext;
use crate::schedule::step::Step;
use crate::schedule::view::{Cluster, DISCONNECTED_AFTER, StoreView};
use base::{Instant, Prng};
use std::collections::BTreeMap;
use std::time::Duration;

/// The regions that a tick visits. A region for which it plans counts `PLAN_VISITS` times.
const VISITS_PER_TICK: u32 = 1024;
const PLAN_VISITS: u32 = 8;
/// No move starts while more than this percentage of the regions has no known leader, as after a change of PD's leader.
const LEADERLESS_PERCENT_MAX: u64 = 10;
/// After this long without a move, a run stops waiting for the moves of its stage, and also tries those of the next.
const STAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The moves that a round considers. A run enters the next stage when a round finds none.
#[derive(Clone, Copy, Debug)]
struct Stage {
    /// Whether moves only go from stores above their even count to stores below it, so that none is undone. Their
    /// regions are drawn at random, so that each part of the ranges is spread.
    is_sampled: bool,
    moves_peers: bool,
}

/// Leader transfers come first, because they copy no data.
static STAGES: [Stage; 4] = [
    Stage { is_sampled: true, moves_peers: false },
    Stage { is_sampled: false, moves_peers: false },
    Stage { is_sampled: true, moves_peers: true },
    Stage { is_sampled: false, moves_peers: true },
];

/// The number of stages that move no peers.
const TRANSFER_STAGES: usize = 2;

#[derive(Debug, Default)]
struct Round {
    cursor: RegionCursor,
    is_counted: bool,
    /// What each store holds once the running operators are done.
    counts: BTreeMap<u64, u64>,
    /// The part of `counts` that the second scan has yet to visit.
    unvisited: BTreeMap<u64, u64>,
    regions: u64,
    leaderless: u64,
    has_moved: bool,
    /// Whether the counts are incomplete, or a move is running or must wait.
    is_waiting: bool,
}

/// The progress of the running job, or of a turn of a scatter-range scheduler.
#[derive(Debug)]
pub(in crate::schedule) struct Run {
    pub(in crate::schedule) result: Option<JobResult>,
    rule: ScatterRule,
    ranges: KeyRanges,
    round: Round,
    /// Derived from the round's counts.
    shares: Shares,
    /// The current stage, and those after it.
    stages: &'static [Stage],
    /// When the stage began, or last had a move.
    progressed: Instant,
    visits_left: u32,
}

impl Run {
    pub(in crate::schedule) fn of_job(spec: &JobSpec, now: Instant) -> Run {
        let stages = if spec.rule == ScatterRule::Leaders { &STAGES[..] } else { &STAGES[TRANSFER_STAGES..] };
        Run::new(spec.rule, spec.ranges.clone(), stages, now)
    }

    /// Unlike a job, a turn of a scatter-range scheduler moves no peer for the sake of a leader.
    pub(super) fn of_turn(rule: ScatterRule, ranges: KeyRanges, now: Instant) -> Run {
        let (transfers, moves) = STAGES.split_at(TRANSFER_STAGES);
        Run::new(rule, ranges, if rule == ScatterRule::Leaders { transfers } else { moves }, now)
    }

    fn new(rule: ScatterRule, ranges: KeyRanges, stages: &'static [Stage], now: Instant) -> Run {
        Run {
            result: None,
            rule,
            ranges,
            round: Round::default(),
            shares: Shares::default(),
            stages,
            progressed: now,
            visits_left: 0,
        }
    }

    /// Allows the visits of a tick. A new PD leader first waits until it knows which stores are alive.
    pub(in crate::schedule) fn start_tick(&mut self, cluster: &Cluster<'_>, is_paused: bool) {
        let is_awaited = |store: &StoreView| {
            store.is_up() && !store.has_reported && cluster.now.since(store.last_heartbeat) < DISCONNECTED_AFTER
        };
        if is_paused || self.result.is_some() || cluster.stores.values().any(is_awaited) {
            (self.round, self.progressed, self.visits_left) = (Round::default(), cluster.now, 0);
        } else {
            (self.shares, self.visits_left) = (Shares::new(cluster, self.rule, &self.round.counts), VISITS_PER_TICK);
        }
    }

    pub(in crate::schedule) fn has_visits_left(&self) -> bool {
        self.visits_left > 0
    }

    /// Visits the next region. Returns the first command of a new operator.
    pub(in crate::schedule) fn visit(
        &mut self,
        cluster: &Cluster<'_>,
        controller: &mut Controller,
        prng: &mut Prng,
    ) -> Option<ScheduleCommand> {
        self.visits_left = self.visits_left.checked_sub(1)?;
        let mut cursor = self.round.cursor.clone();
        let Some(region) = cursor.advance(&self.ranges, cluster.region_tree) else {
            self.round.is_waiting |= cursor.has_holes();
            self.end_scan(cluster);
            return None;
        };
        let steps = controller.operator(region.meta.id).map_or(&[][..], |operator| operator.remaining_steps());
        let holders = holders(self.rule, region, steps);
        let is_moving = steps.iter().any(|step| !matches!(step, Step::Split { .. } | Step::Merge { .. }));
        self.round.is_waiting |= is_moving || region.leader.is_none();
        if !self.round.is_counted {
            holders.iter().for_each(|store| *self.round.counts.entry(*store).or_default() += 1);
            self.round.regions += 1;
            self.round.leaderless += u64::from(region.leader.is_none());
            self.round.cursor = cursor;
            return None;
        }
        let command = match self.start_move(cluster, controller, region, &holders, prng) {
            Ok(command) => command,
            // The next tick continues with the same region.
            Err(AdmitError::Full | AdmitError::NoIds) => {
                (self.round.is_waiting, self.visits_left) = (true, 0);
                return None;
            }
            Err(error) => {
                self.round.is_waiting |= !matches!(error, AdmitError::ReplicasDiffer(_));
                None
            }
        };
        for store in holders {
            self.round.unvisited.entry(store).and_modify(|count| *count = count.saturating_sub(1));
        }
        self.round.cursor = cursor;
        command
    }

    /// Starts the best useful move of a region, if it has one.
    fn start_move(
        &mut self,
        cluster: &Cluster<'_>,
        controller: &mut Controller,
        region: &Region,
        holders: &[u64],
        prng: &mut Prng,
    ) -> Result<Option<ScheduleCommand>, AdmitError> {
        let stage = self.stages[0];
        let unvisited = |source: &Share| self.round.unvisited.get(&source.store).map_or(1, |count| 1.max(*count));
        let is_drawn = |source: &Share| !stage.is_sampled || prng.below(unvisited(source)) < source.surplus();
        let eligible = holders.iter().filter_map(|store| self.shares.of(*store).copied());
        let mut sources: Vec<Share> = eligible.filter(is_drawn).collect();
        sources.sort_by(|a, b| b.relief().total_cmp(&a.relief()));
        for source in sources {
            let targets = self.shares.targets(&source).filter(|target| !stage.is_sampled || target.is_short());
            let targets: Vec<_> = targets.filter_map(|target| cluster.stores.get(&target.store)).collect();
            if targets.is_empty() {
                continue;
            }
            self.visits_left = self.visits_left.saturating_sub(PLAN_VISITS);
            let ctx = PlanContext { cluster: *cluster, controller };
            let candidate = Candidate { ctx, rule: self.rule, region, source: source.store, targets };
            match candidate.plan(stage.moves_peers) {
                Planned::Now(plan, target) => {
                    controller.admit(cluster, plan)?;
                    self.round.counts.entry(source.store).and_modify(|count| *count = count.saturating_sub(1));
                    *self.round.counts.entry(target).or_default() += 1;
                    self.shares = Shares::new(cluster, self.rule, &self.round.counts);
                    (self.round.has_moved, self.progressed) = (true, cluster.now);
                    return Ok(controller.observe(cluster, region));
                }
                Planned::Later => self.round.is_waiting = true,
                Planned::Never => {}
            }
        }
        Ok(None)
    }

    fn end_scan(&mut self, cluster: &Cluster<'_>) {
        let round = std::mem::take(&mut self.round);
        self.shares = Shares::new(cluster, self.rule, &round.counts);
        if round.is_counted {
            self.end_round(&round, cluster.now);
        } else if round.leaderless * 100 > round.regions * LEADERLESS_PERCENT_MAX {
            self.progressed = cluster.now;
        } else if self.shares.are_even() {
            self.result = (!round.is_waiting).then_some(JobResult::Even);
        } else {
            let unvisited = round.counts.clone();
            self.round = Round { cursor: RegionCursor::default(), is_counted: true, unvisited, ..round };
            return;
        }
        self.visits_left = 0;
    }

    fn end_round(&mut self, round: &Round, now: Instant) {
        if round.has_moved {
            return;
        }
        if self.stages.len() == 1 {
            self.result = (!round.is_waiting).then_some(JobResult::Constrained);
        } else if !round.is_waiting || now.since(self.progressed) >= STAGE_TIMEOUT {
            (self.stages, self.progressed) = (&self.stages[1..], now);
        }
    }
}
