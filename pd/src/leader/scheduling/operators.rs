//! Starts operators, supplies the ids of their new peers, and sends their steps to the stores.

use super::refresh_stores;
use crate::leader::LeaderState;
use pd_core::schedule::{AdmitError, CoreMove, Plan, Request, RequestError, ScheduleCommand};
use proto::pdpb::RegionHeartbeatResponse;
use proto::rpc::Status;
use std::collections::BTreeSet;

/// The reason a requested operator was not started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AddOperatorError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Refused(#[from] AdmitError),
    #[error("store {store}, which leads region {region}, has no heartbeat stream")]
    NoStream { region: u64, store: u64 },
    #[error("unsafe recovery is running")]
    Recovering,
}

/// Returns the operator step to send in response to a region's heartbeat.
pub(crate) fn step_for(leader_state: &LeaderState, region: u64) -> Option<RegionHeartbeatResponse> {
    if leader_state.unsafe_recovery.is_running() {
        return None;
    }
    let region_tree = leader_state.regions.tree();
    let step = leader_state.scheduler_mut().heartbeat(executor::now(), &region_tree, region)?;
    Some(RegionHeartbeatResponse { header: leader_state.header(), ..step.message })
}

/// Sends operator steps. A lost step is sent again on the region's next heartbeat, or after a few seconds.
pub(super) async fn push_all(
    leader_state: &LeaderState,
    steps: impl IntoIterator<Item = ScheduleCommand>,
    unreachable: &mut BTreeSet<u64>,
) {
    // The lease may end between two slices. An unsent step is repeated like a lost one.
    for step in steps.into_iter().take_while(|_| leader_state.is_serving()) {
        if !unreachable.contains(&step.store) && !push(leader_state, &step).await {
            unreachable.insert(step.store);
        }
    }
}

pub(super) async fn push(leader_state: &LeaderState, step: &ScheduleCommand) -> bool {
    let message = RegionHeartbeatResponse { header: leader_state.header(), ..step.message.clone() };
    !leader_state.unsafe_recovery.is_running() && leader_state.streams.send(step.store, &message).await
}

/// Allocates ids for new peers if the controller needs them.
pub(super) async fn fetch_ids(leader_state: &LeaderState) -> Result<(), Status> {
    let wanted = leader_state.scheduler().controller().ids_wanted();
    if wanted > 0 {
        let count = u32::try_from(wanted).unwrap_or(1);
        let last = leader_state.write(|state| state.alloc_id(count)).await?;
        leader_state.scheduler_mut().controller_mut().add_ids(last + 1 - u64::from(count)..=last);
    }
    Ok(())
}

/// Starts an operator requested by an administrator and sends its first step at once.
///
/// # Errors
/// [`AddOperatorError`] if the request is invalid or rejected. A split is cancelled if its region's leader is
/// unreachable; other operators wait for the next heartbeat.
pub(crate) async fn add_operator(
    leader_state: &LeaderState,
    region: u64,
    request: &Request,
) -> Result<(), AddOperatorError> {
    refresh_stores(leader_state);
    add_operator_of_batch(leader_state, region, request).await
}

/// Like [`add_operator`], for a caller that has refreshed the view of the stores.
pub(super) async fn add_operator_of_batch(
    leader_state: &LeaderState,
    region: u64,
    request: &Request,
) -> Result<(), AddOperatorError> {
    if leader_state.unsafe_recovery.is_running() {
        return Err(AddOperatorError::Recovering);
    }
    let plan = leader_state.scheduler().request(executor::now(), &leader_state.regions.tree(), region, request)?;
    let Some(step) = start_operator(leader_state, plan).await? else { return Ok(()) };
    if !push(leader_state, &step).await && matches!(request, Request::Split(..)) {
        leader_state.scheduler_mut().controller_mut().cancel(region, executor::now());
        return Err(AddOperatorError::NoStream { region, store: step.store });
    }
    Ok(())
}

/// Starts an operator, allocating ids for its new peers if necessary.
async fn start_operator(leader_state: &LeaderState, plan: Plan) -> Result<Option<ScheduleCommand>, AdmitError> {
    let start = |plan| leader_state.scheduler_mut().start(executor::now(), &leader_state.regions.tree(), plan);
    match start(plan.clone()) {
        Err(AdmitError::NoIds) => {
            let _ = fetch_ids(leader_state).await;
            start(plan)
        }
        other => other,
    }
}

/// Starts a core operator requested by an administrator.
pub(crate) fn add_core_operator(leader_state: &LeaderState, plan: CoreMove) -> Result<(), AddOperatorError> {
    let mut scheduler = leader_state.scheduler_mut();
    scheduler.check_core_move(&leader_state.regions.tree(), &plan)?;
    Ok(scheduler.start_core_move(executor::now(), plan)?)
}
