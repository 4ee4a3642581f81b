//! Scatters groups of regions over the stores.

use super::LeaderState;
use super::operators::{fetch_ids, push};
use pd_core::schedule::AdmitError;
use pd_core::schedule::scatter::ScatterOptions;
use proto::rpc::Status;
use std::time::Duration;

/// The maximum number of regions per request.
const REGIONS_MAX: usize = 100_000;
/// The default and the maximum number of attempts.
const ROUNDS: u64 = 5;
const ROUNDS_MAX: u64 = 20;
/// The delay before retrying regions that have another operator.
const ROUND_WAIT: Duration = Duration::from_millis(100);
/// The number of regions after which the task yields.
const YIELD_EVERY: usize = 32;

/// The result of scattering.
pub(crate) struct ScatterResult {
    /// The percentage of regions that have an operator or need none.
    pub(crate) percentage: u64,
    /// The ids of the other regions.
    pub(crate) failed: Vec<u64>,
}

/// Scatters the regions of a group, retrying those that have another operator.
pub(crate) async fn scatter_regions(
    leader_state: &LeaderState,
    ids: &[u64],
    options: ScatterOptions<'_>,
    rounds: u64,
) -> Result<ScatterResult, Status> {
    if ids.len() > REGIONS_MAX {
        return Err(Status::resource_exhausted(format!("cannot scatter more than {REGIONS_MAX} regions at once")));
    }
    let rounds = if rounds == 0 { ROUNDS } else { rounds.min(ROUNDS_MAX) };
    let mut remaining: Vec<u64> = ids.to_vec();
    let mut failed = Vec::new();
    for round in 0..rounds {
        if round > 0 {
            executor::sleep(ROUND_WAIT).await;
        }
        super::refresh_stores(leader_state);
        let mut busy = Vec::new();
        for (at, id) in remaining.into_iter().enumerate() {
            match scatter_one(leader_state, id, options).await {
                Ok(()) => {}
                Err(AdmitError::NoRegion(_)) if leader_state.regions.tree().by_id(id).is_none() => failed.push(id),
                Err(_) => busy.push(id),
            }
            if at % YIELD_EVERY == YIELD_EVERY - 1 {
                executor::yield_now().await;
            }
        }
        remaining = busy;
        if remaining.is_empty() {
            break;
        }
    }
    failed.extend(remaining);
    let done = ids.len() - failed.len();
    Ok(ScatterResult { percentage: (done * 100).checked_div(ids.len()).unwrap_or(100) as u64, failed })
}

/// Scatters one region of a group, allocating ids if necessary.
pub(crate) async fn scatter_one(
    leader_state: &LeaderState,
    region: u64,
    options: ScatterOptions<'_>,
) -> Result<(), AdmitError> {
    let scatter =
        || leader_state.scheduler_mut().scatter(executor::now(), &leader_state.regions.tree(), region, options);
    let mut outcome = scatter();
    if outcome == Err(AdmitError::NoIds) {
        let _ = fetch_ids(leader_state).await;
        outcome = scatter();
    }
    if let Some(step) = outcome? {
        push(leader_state, &step).await;
    }
    Ok(())
}
