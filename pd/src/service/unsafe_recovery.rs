//! Starts an unsafe recovery, drives it with store heartbeats, and persists its outcome.

use super::LeaderState;
use pd_core::schedule::DISCONNECTED_AFTER;
use pd_core::state::State;
use pd_core::unsafe_recovery::{StageOutput, Task, has_quorum};
use proto::metapb::{self, StoreState};
use proto::pdpb::{RecoveryPlan, StoreReport};
use proto::rpc::Status;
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

impl LeaderState {
    /// Returns whether a recovery is running. Scheduling and splits pause meanwhile.
    pub(crate) fn is_recovering(&self) -> bool {
        self.recovery.borrow().as_ref().is_some_and(Task::is_running)
    }

    /// Turns the failed stores into tombstones, and starts the recovery of their regions.
    pub(crate) async fn start_recovery(
        &self,
        stores: FailedStores,
        timeout: Duration,
    ) -> Result<Result<(), StartRecoveryError>, Status> {
        let time = self.now();
        self.write(|state| {
            let (failed, alive) = self.partition_stores(state, stores)?;
            tracing::warn!(?failed, ?alive, "starting an unsafe recovery");
            failed.iter().for_each(|store| state.remove_failed_store(*store));
            let region_tree = self.region_tree.borrow();
            let regions = region_tree.iter().map(|region| &region.meta);
            let task = Task::start((failed, alive), regions, timeout, (executor::now(), time));
            save_outcome(state, &task.outcome(time));
            self.recovery.replace(Some(task));
            Ok(())
        })
        .await
    }

    /// Returns the stores to remove, and those that must report.
    fn partition_stores(
        &self,
        state: &State,
        stores: FailedStores,
    ) -> Result<(BTreeSet<u64>, BTreeSet<u64>), StartRecoveryError> {
        if self.is_recovering() {
            return Err(StartRecoveryError::Running);
        }
        let mut members = state.stores();
        members.retain(|store| store.state() != StoreState::Tombstone);
        let is_silent =
            |store: &&metapb::Store| self.store_stats.borrow().silence(store.id, executor::now()) >= DISCONNECTED_AFTER;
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
    pub(crate) async fn show_recovery(&self) -> Result<Vec<StageOutput>, Status> {
        self.time_out_recovery().await?;
        let time = self.now();
        self.read(|state| {
            let saved = || serde_json::from_slice(state.recovery_outcome()?).ok();
            let idle = || StageOutput { info: "No on-going recovery.".into(), ..StageOutput::default() };
            self.recovery.borrow().as_ref().map_or_else(|| vec![saved().unwrap_or_else(idle)], |task| task.show(time))
        })
        .await
    }

    /// Fails the recovery if it has exceeded its timeout.
    pub(super) async fn time_out_recovery(&self) -> Result<(), Status> {
        let is_overdue = |task: &Task| task.is_overdue(executor::now());
        if !self.recovery.borrow().as_ref().is_some_and(is_overdue) {
            return Ok(());
        }
        let time = self.now();
        self.write(|state| {
            if let Some(task) = self.recovery.borrow_mut().as_mut().filter(|task| is_overdue(task)) {
                task.time_out(time);
                save_outcome(state, &task.outcome(time));
            }
        })
        .await
    }

    /// Takes the report of a store heartbeat, and returns the plan for its response.
    pub(super) async fn step_recovery(
        &self,
        store: u64,
        report: Option<StoreReport>,
    ) -> Result<Option<RecoveryPlan>, Status> {
        if self.recovery.borrow().is_none() {
            return Ok(None);
        }
        let (time, mut last_id, mut dropped) = (self.now(), 0, None);
        // A plan leaves only once the tombstones and the ids that it uses are committed.
        let step = self.write(|state| {
            let mut recovery = self.recovery.borrow_mut();
            let task = recovery.as_mut()?;
            if let Some(report) = report.filter(|_| task.is_running()) {
                task.report(store, report, time, &mut || {
                    last_id = state.alloc_id(1);
                    last_id
                });
                if !task.is_running() {
                    save_outcome(state, &task.outcome(time));
                    dropped = Some(self.drop_lost_regions(state, task));
                }
            }
            task.plan_for(store, executor::now())
        });
        let plan = step.await?;
        self.ids_allocated(last_id);
        if let Some(dropped) = dropped {
            self.regions_removed(&dropped);
            // Operators that failed earlier must not delay the repair of regions that now have a single copy.
            self.scheduler_mut().controller_mut().clear_cooldowns();
        }
        Ok(plan)
    }

    /// Forgets the regions that have no quorum after a recovery. Their successors may have older epochs or terms.
    fn drop_lost_regions(&self, state: &mut State, task: &Task) -> Vec<u64> {
        let mut region_tree = self.region_tree.borrow_mut();
        let lost = region_tree.iter().filter(|region| !has_quorum(&region.meta, |peer| task.is_alive(peer.store_id)));
        let lost: Vec<u64> = lost.map(|region| region.meta.id).collect();
        for id in &lost {
            region_tree.remove(*id);
            state.drop_region(*id);
        }
        lost
    }
}

fn save_outcome(state: &mut State, outcome: &StageOutput) {
    state.put_recovery_outcome(serde_json::to_vec(outcome).expect("an entry has only string keys"));
}
