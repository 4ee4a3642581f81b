//! Passes PD's unsafe recovery plans to the task that executes them, and that task's reports back.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use proto::pdpb;

/// The exchange between the store heartbeats and the task that executes the plans.
#[derive(Default)]
pub(crate) struct Recovery {
    plan: RefCell<Option<pdpb::RecoveryPlan>>,
    has_plan: executor::Notify,
    /// The step of the plan that is being executed.
    running: Cell<Option<u64>>,
    /// The report that PD has yet to receive.
    report: RefCell<Option<pdpb::StoreReport>>,
}

impl Recovery {
    /// Returns the report to send with the next store heartbeat.
    pub(crate) fn report(&self) -> Option<pdpb::StoreReport> {
        self.report.borrow().clone()
    }

    /// Handles the response to a store heartbeat that carried the report of step `reported`, if any.
    pub(crate) fn on_response(&self, reported: Option<u64>, plan: Option<pdpb::RecoveryPlan>) {
        self.report.borrow_mut().take_if(|report| Some(report.step) == reported);
        // PD repeats a plan that takes long.
        if let Some(plan) = plan.filter(|plan| Some(plan.step) != self.running.get()) {
            self.plan.replace(Some(plan));
            self.has_plan.notify();
        }
    }

    /// Waits for a plan, which counts as running until [`finish`](Self::finish).
    pub(crate) async fn next_plan(&self) -> pdpb::RecoveryPlan {
        loop {
            match self.plan.take().inspect(|plan| self.running.set(Some(plan.step))) {
                Some(plan) => return plan,
                None => self.has_plan.notified().await,
            }
        }
    }

    pub(crate) fn finish(&self, peer_reports: Option<Vec<pdpb::PeerReport>>) {
        if let (Some(step), Some(peer_reports)) = (self.running.take(), peer_reports) {
            self.report.replace(Some(pdpb::StoreReport { peer_reports, step }));
        }
    }

    pub(crate) async fn has_plan_within(&self, limit: Duration) -> bool {
        let _ = executor::timeout(limit, self.has_plan.notified()).await;
        self.plan.borrow().is_some()
    }
}
