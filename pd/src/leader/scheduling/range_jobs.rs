//! Stores the jobs of the balance-range scheduler, passes the running one to the scheduler, and finishes it.

use super::LeaderState;
use base::{Instant, UnixTime};
use pd_core::kv::Op;
use pd_core::schedule::range::{RangeJob, RangeJobs};
use pd_core::schedule::{Scheduler, stored};
use pd_core::state::State;
use proto::rpc::Status;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Returns the stored jobs, and resumes the running one.
pub(super) fn load(state: &State, scheduler: &mut Scheduler, now: Instant) -> RangeJobs {
    let (mut jobs, prefix) = (RangeJobs::default(), state.keys().range_jobs());
    for (key, record) in state.space().prefix(&prefix) {
        let id = std::str::from_utf8(&key[prefix.len()..]).ok().and_then(|id| id.parse::<u32>().ok());
        let job = stored::decode(&record.value);
        if id.is_none() || job.is_none() {
            tracing::warn!(?key, "ignoring a stored range job that is not valid");
        }
        if let Some(id) = id {
            jobs.restore(id.into(), job);
        }
    }
    run(&jobs, scheduler, now);
    jobs
}

fn run(jobs: &RangeJobs, scheduler: &mut Scheduler, now: Instant) {
    scheduler.set_range_job(now, jobs.running().map(|(id, job)| (id, &job.spec)));
}

/// Returns the jobs by id.
pub(crate) async fn read_jobs(leader_state: &LeaderState) -> Result<BTreeMap<u64, Rc<RangeJob>>, Status> {
    leader_state.read(|_| leader_state.scheduling.range_jobs.borrow().all().clone()).await
}

/// Changes the jobs, and waits for the commit.
pub(crate) async fn change_jobs<T>(
    leader_state: &LeaderState,
    change: impl FnOnce(&mut RangeJobs, UnixTime) -> T,
) -> Result<T, Status> {
    let command = |state: &mut State| {
        let mut jobs = leader_state.scheduling.range_jobs.borrow_mut();
        let outcome = change(&mut jobs, leader_state.clock.now());
        let changed = jobs.take_changed();
        let store = |id: u64| match jobs.all().get(&id) {
            Some(job) => {
                tracing::info!(id, alias = ?job.spec.alias, status = ?job.status, result = ?job.result, "range job");
                Op::put(state.keys().range_job(id), stored::encode(job.as_ref()))
            }
            None => Op::delete(state.keys().range_job(id)),
        };
        state.commit(changed.into_iter().map(store).collect());
        run(&jobs, &mut leader_state.scheduling.scheduler.borrow_mut(), executor::now());
        outcome
    };
    leader_state.write(command).await
}

/// Finishes the running job if it has a result, or if its timeout has passed.
pub(super) async fn finish_job(leader_state: &LeaderState) -> Result<(), Status> {
    let due = leader_state.scheduling.range_jobs.borrow().running().and_then(|(id, job)| {
        Some((id, job.due_result(leader_state.scheduler().range_result(), leader_state.clock.now())?))
    });
    let Some((id, result)) = due else { return Ok(()) };
    // The job may have been cancelled meanwhile.
    change_jobs(leader_state, |jobs, now| _ = jobs.end(id, Some(result), now)).await
}
