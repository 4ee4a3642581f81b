//! The node's copy of the log backup task.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use executor::Notify;
use futures_util::lock::Mutex;
use pd_client::LogTask;

use super::Coordinator;
use super::metrics::LogBackupMetrics;
use crate::error::{NodeError, pd_error};

#[derive(Default)]
pub(crate) struct LogTaskState {
    /// `None` until PD has responded.
    known: RefCell<Option<Option<Rc<LogTask>>>>,
    /// Keeps an earlier read from replacing a later one.
    reading: Mutex<()>,
    /// After this time, another task may have begun without this node.
    pub(crate) trusted_until: Cell<base::Instant>,
    pub(crate) refreshed: Notify,
    /// Serializes the changes of this store's gaps.
    pub(crate) recording: Mutex<()>,
    /// The number of those in PD, as of their last change.
    pub(crate) gap_count: Cell<usize>,
    /// Has a clone for each request that waits for a checkpoint.
    pub(crate) urgency: Rc<()>,
    pub(crate) flushes_requested: Cell<u64>,
    /// The value of `flushes_requested` at the start of the last finished flush.
    pub(crate) flushes_served: Cell<u64>,
    pub(crate) metrics: LogBackupMetrics,
}

impl LogTaskState {
    pub(crate) fn is_known(&self) -> bool {
        self.known.borrow().is_some()
    }

    pub(crate) fn task(&self) -> Option<Rc<LogTask>> {
        self.known.borrow().clone().flatten()
    }
}

/// Reads the task from PD.
pub(crate) async fn refresh(coordinator: &Coordinator) -> Result<Option<Rc<LogTask>>, NodeError> {
    let state = &coordinator.log_task;
    let _turn = state.reading.lock().await;
    let asked_at = executor::now();
    let task = Box::pin(coordinator.pd()?.log_task()).await.map_err(pd_error)?.map(Rc::new);
    state.trusted_until.set(asked_at + shard::GapSwitch::LEASE);
    let is_native = task.as_deref().is_some_and(LogTask::is_native);
    coordinator.host()?.node.resources.gap_switch.switch_on_at(if is_native {
        asked_at
    } else {
        state.trusted_until.get()
    });
    state.known.replace(Some(task.clone()));
    state.refreshed.notify();
    Ok(task)
}
