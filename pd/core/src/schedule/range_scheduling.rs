//! Runs the job of the balance-range scheduler, and keeps the other schedulers away from its regions.

use super::placement::PlanContext;
use super::range::{JobResult, JobSpec, Run};
use super::view::Cluster;
use super::{ScheduleCommand, Scheduler};
use crate::region_tree::{Region, RegionTree};
use base::{Instant, Prng};

impl PlanContext<'_> {
    /// Returns whether the running range job places a region.
    pub fn is_distributed(&self, region: &Region) -> bool {
        self.controller.distributed.overlaps(region)
    }

    /// Returns whether the schedulers that balance the whole cluster may move a region.
    pub fn may_balance(&self, region: &Region) -> bool {
        self.cluster.labels.may_balance(region) && !self.is_distributed(region)
    }
}

impl Scheduler {
    /// Sets the range job to work on, with its id. The operators of the previous job run to their end.
    pub fn set_range_job(&mut self, now: Instant, job: Option<(u64, &JobSpec)>) {
        if self.range_run.as_ref().map(|run| run.job) != job.map(|(id, _)| id) {
            self.range_run = job.map(|(id, spec)| Run::new(id, spec, now));
            self.controller.distributed = job.map(|(_, spec)| spec.ranges.clone()).unwrap_or_default();
        }
    }

    /// Returns the result of the range job, once it has nothing left to do.
    pub fn range_result(&self) -> Option<JobResult> {
        self.range_run.as_ref()?.result
    }

    /// Returns whether this tick should call [`balance_range`](Self::balance_range) again.
    pub fn has_range_work(&self) -> bool {
        self.range_run.as_ref().is_some_and(Run::has_visits_left)
    }

    /// Visits one region of the range job. Returns the first command of a new operator.
    pub fn balance_range(
        &mut self,
        now: Instant,
        region_tree: &RegionTree,
        prng: &mut Prng,
    ) -> Option<ScheduleCommand> {
        let cluster = cluster!(self, now, region_tree);
        self.range_run.as_mut()?.visit(&cluster, &mut self.controller, prng)
    }
}
