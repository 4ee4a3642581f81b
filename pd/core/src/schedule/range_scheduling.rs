//! Runs the balance-range and scatter-range schedulers, and keeps the others away from their regions.

use super::key_ranges::KeyRanges;
use super::placement::PlanContext;
use super::range::{JobResult, JobSpec, Rotation, Run};
use super::view::Cluster;
use super::{BALANCE_RANGE, SCATTER_RANGE, ScheduleCommand, Scheduler};
use crate::region_tree::{Region, RegionTree};
use base::{Instant, Prng};

impl PlanContext<'_> {
    /// Returns whether the running range job or a scatter-range scheduler places a region.
    pub fn is_distributed(&self, region: &Region) -> bool {
        self.controller.distributed.overlaps(region) || self.controller.scattered.overlaps(region)
    }

    /// Returns whether the schedulers that balance the whole cluster may move a region.
    pub fn may_balance(&self, region: &Region) -> bool {
        self.cluster.labels.may_balance(region) && !self.is_distributed(region)
    }
}

impl Scheduler {
    /// Sets the range job to work on, with its id. The operators of the previous job run to their end.
    pub fn set_range_job(&mut self, now: Instant, job: Option<(u64, &JobSpec)>) {
        if self.range_run.as_ref().map(|(id, _)| *id) != job.map(|(id, _)| id) {
            self.range_run = job.map(|(id, spec)| (id, Run::of_job(spec, now)));
            self.rotation = Rotation::default();
            self.controller.distributed = job.map(|(_, spec)| spec.ranges.clone()).unwrap_or_default();
        }
    }

    /// Starts the turns of the scatter-range schedulers anew, after a change of their ranges.
    pub(super) fn reset_rotation(&mut self) {
        let ranges = Vec::from_iter(self.config.scatter_ranges.values().cloned());
        self.controller.scattered = KeyRanges::try_from(ranges).unwrap_or_default();
        self.rotation = Rotation::default();
    }

    /// Allows this tick's visits of the range job, or else of the scatter-range scheduler whose turn it is.
    pub(super) fn start_range_tick(&mut self, now: Instant, region_tree: &RegionTree) {
        let (cluster, is_stopped) = (cluster!(self, now, region_tree), self.is_stopped(BALANCE_RANGE, now));
        if let Some((_, run)) = &mut self.range_run {
            run.start_tick(&cluster, is_stopped);
            return;
        }
        let mut rotation = std::mem::take(&mut self.rotation);
        let is_stopped = |name: &str| self.is_stopped(&format!("{SCATTER_RANGE}-{name}"), now);
        rotation.advance(now, &self.config.scatter_ranges, is_stopped);
        rotation.run.iter_mut().for_each(|run| run.start_tick(&cluster, false));
        self.rotation = rotation;
    }

    /// Returns the run of the range job or of a scatter-range scheduler.
    pub(super) fn current_run(&self) -> Option<&Run> {
        self.range_run.as_ref().map(|(_, run)| run).or(self.rotation.run.as_ref())
    }

    /// Returns the result of the range job, once it has nothing left to do.
    pub fn range_result(&self) -> Option<JobResult> {
        self.range_run.as_ref()?.1.result
    }

    /// Returns whether this tick should call [`balance_range`](Self::balance_range) again.
    pub fn has_range_work(&self) -> bool {
        self.current_run().is_some_and(Run::has_visits_left)
    }

    /// Visits one region of the current run. Returns the first command of a new operator.
    pub fn balance_range(
        &mut self,
        now: Instant,
        region_tree: &RegionTree,
        prng: &mut Prng,
    ) -> Option<ScheduleCommand> {
        let cluster = cluster!(self, now, region_tree);
        let run = self.range_run.as_mut().map(|(_, run)| run).or(self.rotation.run.as_mut())?;
        run.visit(&cluster, &mut self.controller, prng)
    }
}
