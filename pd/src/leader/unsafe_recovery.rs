//! Starts an unsafe recovery, drives it with store heartbeats, and persists its outcome.

use super::LeaderState;
use super::regions::{drop_lost_regions, regions_removed};
use super::scheduling::ids_allocated;
use pd_core::schedule::DISCONNECTED_AFTER;
use pd_core::state::State;
use pd_core::unsafe_recovery::{StageOutput, Task};
use proto::metapb::{self, StoreState};
use proto::pdpb::{RecoveryPlan, StoreReport};
use proto::rpc::Status;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

/// The stores to remove.
pub(crate) enum FailedStores {
    Named(BTreeSet<u64>),
    /// All stores that are disconnected.
    AutoDetect,
}

/// Why a recovery is not started. All texts but the last are the stock PD's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartRecoveryError {
    #[error("unsafe recovery is running")]
    Running,
    #[error("invalid input no store specified")]
    NoStore,
    #[error("invalid input store {0} doesn't exist")]
    Unknown(u64),
    #[error("invalid input store {0} is up and connected")]
    Connected(u64),
    #[error("invalid input no store would remain; start a node with an empty data directory first")]
    NoSurvivor,
}

/// The last unsafe recovery of this term.
#[derive(Default)]
pub(crate) struct UnsafeRecovery(RefCell<Option<Task>>);

impl UnsafeRecovery {
    /// Returns whether a recovery is running. Scheduling and splits pause meanwhile.
    pub(crate) fn is_running(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(Task::is_running)
    }
}

/// Turns the failed stores into tombstones, and starts the recovery of their regions.
pub(crate) async fn start_recovery(
    leader_state: &LeaderState,
    stores: FailedStores,
    timeout: Duration,
) -> Result<Result<(), StartRecoveryError>, Status> {
    let time = leader_state.clock.now();
    leader_state
        .write(|state| {
            let (failed, alive) = partition_stores(leader_state, state, stores)?;
            tracing::warn!(?failed, ?alive, "starting an unsafe recovery");
            failed.iter().for_each(|store| state.remove_failed_store(*store));
            let region_tree = leader_state.regions.tree();
            let regions = region_tree.iter().map(|region| &region.meta);
            let task = Task::start((failed, alive), regions, timeout, (executor::now(), time));
            save_outcome(state, &task.outcome(time));
            leader_state.unsafe_recovery.0.replace(Some(task));
            Ok(())
        })
        .await
}

/// Returns the stores to remove, and those that must report.
fn partition_stores(
    leader_state: &LeaderState,
    state: &State,
    stores: FailedStores,
) -> Result<(BTreeSet<u64>, BTreeSet<u64>), StartRecoveryError> {
    if leader_state.unsafe_recovery.is_running() {
        return Err(StartRecoveryError::Running);
    }
    let mut members = state.stores();
    members.retain(|store| store.state() != StoreState::Tombstone);
    let is_silent = |store: &&metapb::Store| leader_state.stores.silence(store.id) >= DISCONNECTED_AFTER;
    let silent = || members.iter().filter(is_silent);
    let mut failed = match stores {
        FailedStores::AutoDetect => silent().map(|store| store.id).collect(),
        FailedStores::Named(ids) if ids.is_empty() => return Err(StartRecoveryError::NoStore),
        FailedStores::Named(ids) => ids,
    };
    if let Some(id) = failed.iter().find(|id| state.store(**id).is_none() && !state.is_failed_store(**id)) {
        return Err(StartRecoveryError::Unknown(*id));
    }
    if let Some(store) = members.iter().find(|store| failed.contains(&store.id) && !is_silent(store)) {
        return Err(StartRecoveryError::Connected(store.id));
    }
    // `store delete --force` has declared that these never return.
    failed.extend(silent().filter(|store| store.physically_destroyed).map(|store| store.id));
    let alive: BTreeSet<u64> = members.iter().map(|store| store.id).filter(|id| !failed.contains(id)).collect();
    if alive.is_empty() { Err(StartRecoveryError::NoSurvivor) } else { Ok((failed, alive)) }
}

/// Returns the progress of the current recovery, or the outcome of the last one.
pub(crate) async fn show_recovery(leader_state: &LeaderState) -> Result<Vec<StageOutput>, Status> {
    time_out_recovery(leader_state).await?;
    let time = leader_state.clock.now();
    leader_state
        .read(|state| {
            let saved = || serde_json::from_slice(state.recovery_outcome()?).ok();
            let idle = || StageOutput { info: "No on-going recovery.".into(), ..StageOutput::default() };
            leader_state
                .unsafe_recovery
                .0
                .borrow()
                .as_ref()
                .map_or_else(|| vec![saved().unwrap_or_else(idle)], |task| task.show(time))
        })
        .await
}

/// Fails the recovery if it has exceeded its timeout.
pub(super) async fn time_out_recovery(leader_state: &LeaderState) -> Result<(), Status> {
    let is_overdue = |task: &Task| task.is_overdue(executor::now());
    if !leader_state.unsafe_recovery.0.borrow().as_ref().is_some_and(is_overdue) {
        return Ok(());
    }
    let time = leader_state.clock.now();
    leader_state
        .write(|state| {
            if let Some(task) = leader_state.unsafe_recovery.0.borrow_mut().as_mut().filter(|task| is_overdue(task)) {
                task.time_out(time);
                save_outcome(state, &task.outcome(time));
            }
        })
        .await
}

/// Takes the report of a store heartbeat, and returns the plan for its response.
pub(crate) async fn step_recovery(
    leader_state: &LeaderState,
    store: u64,
    report: Option<StoreReport>,
) -> Result<Option<RecoveryPlan>, Status> {
    if leader_state.unsafe_recovery.0.borrow().is_none() {
        return Ok(None);
    }
    let (time, mut last_id, mut dropped) = (leader_state.clock.now(), 0, None);
    // A plan leaves only once the tombstones and the ids that it uses are committed.
    let step = leader_state.write(|state| {
        let mut recovery = leader_state.unsafe_recovery.0.borrow_mut();
        let task = recovery.as_mut()?;
        if let Some(report) = report.filter(|_| task.is_running()) {
            task.report(store, report, time, &mut || {
                last_id = state.alloc_id(1);
                last_id
            });
            if !task.is_running() {
                save_outcome(state, &task.outcome(time));
                dropped = Some(drop_lost_regions(leader_state, state, task));
            }
        }
        task.plan_for(store, executor::now())
    });
    let plan = step.await?;
    ids_allocated(leader_state, last_id);
    if let Some(dropped) = dropped {
        regions_removed(leader_state, &dropped);
        // Operators that failed earlier must not delay the repair of regions that now have a single copy.
        leader_state.scheduler_mut().controller_mut().clear_cooldowns();
    }
    Ok(plan)
}

fn save_outcome(state: &mut State, outcome: &StageOutput) {
    state.put_recovery_outcome(serde_json::to_vec(outcome).expect("an entry has only string keys"));
}
