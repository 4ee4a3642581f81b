//! The balance-range scheduler, which serves TiDB's `DISTRIBUTE TABLE`. A *job* evens out the leaders, the peers or the
//! learners of some key ranges over the stores.
//!
//! - [`RangeJobs`] is the durable queue. One job runs at a time.
//! - A `Run` works on that job. It derives all that it needs from the regions, so a new PD leader starts another run.
//! - While no job runs, the ranges of the scatter-range schedulers take turns in a `Rotation`.
//! - `shares` compares the stores, and `plan` turns a useful move into an operator.

mod jobs;
mod plan;
mod rotation;
mod run;
mod shares;

pub use jobs::{JobError, JobResult, JobSpec, JobStatus, RangeJob, RangeJobs, ScatterRule};
pub(super) use rotation::Rotation;
pub(super) use run::Run;
