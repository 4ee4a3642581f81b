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
    pub(crate) refreshed: Notify,
    /// Serializes the changes of this store's gaps.
    pub(crate) recording: Mutex<()>,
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
    let task = Box::pin(coordinator.pd()?.log_task()).await.map_err(pd_error)?.map(Rc::new);
    coordinator.host()?.node.resources.gap_switch.set(task.as_deref().is_some_and(LogTask::is_native));
    state.known.replace(Some(task.clone()));
    state.refreshed.notify();
    Ok(task)
}
