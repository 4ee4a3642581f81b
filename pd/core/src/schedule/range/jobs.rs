//! The queue of range jobs, and the bounded list of those that have ended.

use crate::schedule::key_ranges::KeyRanges;
use base::UnixTime;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

const UNFINISHED_MAX: usize = 256;
const ENDED_MAX: usize = 100;
/// TiDB finds the id of its new job among the unfinished ones, so a job without work lasts this long.
const LIFETIME_MIN_NS: u64 = 1_000_000_000;

/// What a job evens out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say it all")]
pub enum ScatterRule {
    #[serde(rename = "leader-scatter")]
    Leaders,
    /// Voters and learners together.
    #[serde(rename = "peer-scatter")]
    Peers,
    #[serde(rename = "learner-scatter")]
    Learners,
}

/// The state of a job, with PD's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "the names say it all")]
pub enum JobStatus {
    Pending,
    Running,
    Finished,
    Cancelled,
}

/// Why a job has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JobResult {
    /// Each eligible store has its share.
    Even,
    /// Rules, labels or free space allow no further move.
    Constrained,
    /// The timeout has passed.
    Timeout,
}

/// What a user asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct JobSpec {
    /// The user's name for the ranges. TiDB sends `database.table.partitions`.
    pub alias: String,
    pub rule: ScatterRule,
    pub ranges: KeyRanges,
    /// Counted from the job's start.
    pub timeout_ns: u64,
}

/// A job. Its times are Unix nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct RangeJob {
    pub spec: JobSpec,
    pub status: JobStatus,
    pub result: Option<JobResult>,
    pub created_ns: u64,
    pub started_ns: Option<u64>,
    pub ended_ns: Option<u64>,
}

impl RangeJob {
    fn has_ended(&self) -> bool {
        matches!(self.status, JobStatus::Finished | JobStatus::Cancelled)
    }

    /// Returns the result with which a running job must finish at `now`, if any. `found` is that of the scheduler.
    pub fn due_result(&self, found: Option<JobResult>, now: UnixTime) -> Option<JobResult> {
        let is_late = now.0.saturating_sub(self.started_ns?) >= self.spec.timeout_ns;
        let may_end = now.0.saturating_sub(self.created_ns) >= LIFETIME_MIN_NS;
        found.or(is_late.then_some(JobResult::Timeout)).filter(|_| may_end)
    }
}

/// Why a job is not added or cancelled.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum JobError {
    #[error("job already exists: job {0} has the same alias; wait for its end, or cancel it")]
    Exists(u64),
    #[error("{UNFINISHED_MAX} jobs are unfinished; wait for some to end, or cancel them")]
    Full,
    #[error("job {0} not found")]
    NotFound(u64),
    #[error("job {0} has ended, and cannot be cancelled")]
    Ended(u64),
}

/// All jobs. The oldest unfinished one runs.
#[derive(Debug, Default)]
pub struct RangeJobs {
    jobs: BTreeMap<u64, Rc<RangeJob>>,
    last_id: u64,
    changed: BTreeSet<u64>,
}

impl RangeJobs {
    /// Adds a stored job. `None` stands for an unreadable one, whose id is not used again.
    pub fn restore(&mut self, id: u64, job: Option<RangeJob>) {
        self.last_id = self.last_id.max(id);
        self.jobs.extend(job.map(|job| (id, Rc::new(job))));
    }

    /// Returns the jobs by id.
    pub fn all(&self) -> &BTreeMap<u64, Rc<RangeJob>> {
        &self.jobs
    }

    /// Returns the running job and its id.
    pub fn running(&self) -> Option<(u64, &RangeJob)> {
        self.unfinished().find(|(_, job)| job.status == JobStatus::Running)
    }

    /// Returns the ids of the jobs that were added, changed or removed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.changed)
    }

    /// Queues a job, and returns its id.
    pub fn add(&mut self, spec: JobSpec, now: UnixTime) -> Result<u64, JobError> {
        if let Some((id, _)) = self.unfinished().find(|(_, job)| job.spec.alias == spec.alias) {
            return Err(JobError::Exists(id));
        }
        if self.unfinished().count() >= UNFINISHED_MAX {
            return Err(JobError::Full);
        }
        let status = JobStatus::Pending;
        let job = RangeJob { spec, status, result: None, created_ns: now.0, started_ns: None, ended_ns: None };
        self.last_id += 1;
        self.jobs.insert(self.last_id, Rc::new(job));
        self.changed.insert(self.last_id);
        self.advance(now);
        Ok(self.last_id)
    }

    /// Finishes a job with `result`, or cancels it if that is `None`.
    pub fn end(&mut self, id: u64, result: Option<JobResult>, now: UnixTime) -> Result<(), JobError> {
        if self.jobs.get(&id).ok_or(JobError::NotFound(id))?.has_ended() {
            return Err(JobError::Ended(id));
        }
        self.mark_ended(id, result, now);
        self.advance(now);
        Ok(())
    }

    /// Cancels all unfinished jobs.
    pub fn cancel_all(&mut self, now: UnixTime) {
        let ids: Vec<u64> = self.unfinished().map(|(id, _)| id).collect();
        ids.into_iter().for_each(|id| self.mark_ended(id, None, now));
        self.advance(now);
    }

    fn unfinished(&self) -> impl Iterator<Item = (u64, &RangeJob)> {
        self.jobs.iter().filter(|(_, job)| !job.has_ended()).map(|(id, job)| (*id, job.as_ref()))
    }

    fn mark_ended(&mut self, id: u64, result: Option<JobResult>, now: UnixTime) {
        let status = if result.is_some() { JobStatus::Finished } else { JobStatus::Cancelled };
        self.update(id, |job| (job.status, job.result, job.ended_ns) = (status, result, Some(now.0)));
    }

    fn update(&mut self, id: u64, change: impl FnOnce(&mut RangeJob)) {
        if let Some(job) = self.jobs.get_mut(&id) {
            change(Rc::make_mut(job));
            self.changed.insert(id);
        }
    }

    /// Starts the next job, and removes those that ended first. The newest job stays, because it holds the last id.
    fn advance(&mut self, now: UnixTime) {
        let next = self.unfinished().next().filter(|(_, job)| job.status == JobStatus::Pending).map(|(id, _)| id);
        if let Some(id) = next {
            self.update(id, |job| (job.status, job.started_ns) = (JobStatus::Running, Some(now.0)));
        }
        let mut ended: Vec<(u64, u64)> = self.jobs.iter().filter_map(|(id, job)| Some((job.ended_ns?, *id))).collect();
        let surplus = ended.len().saturating_sub(ENDED_MAX);
        ended.sort_unstable();
        for (_, id) in ended.into_iter().filter(|(_, id)| *id != self.last_id).take(surplus) {
            self.jobs.remove(&id);
            self.changed.insert(id);
        }
    }
}
