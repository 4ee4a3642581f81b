//! Decides whether the changes that bypass a log backup are recorded.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::Instant;

/// Whether imports and range deletions must be recorded as gaps of a log backup.
#[derive(Default)]
pub struct GapSwitch(Mutex<Operations>);

#[derive(Default)]
struct Operations {
    needs_records_from: Option<Instant>,
    started: u64,
    running: BTreeSet<u64>,
}

/// An import or range deletion that is running.
pub(crate) struct Operation<'a> {
    switch: &'a GapSwitch,
    number: u64,
    pub(crate) needs_record: bool,
}

impl GapSwitch {
    /// How long a node relies on PD's answer that there is no task. A log can thus begin without a node that is away.
    pub const LEASE: Duration = Duration::from_secs(20);

    /// Makes the operations that start at `time` or later ask for a record.
    pub fn switch_on_at(&self, time: Instant) {
        self.operations().needs_records_from = Some(time);
    }

    /// Waits for the operations that are running now, which a new task has not recorded.
    pub async fn wait_for_running(&self) {
        let last = self.operations().started;
        while self.operations().running.first().is_some_and(|first| *first <= last) {
            executor::sleep(Duration::from_millis(50)).await;
        }
    }

    pub(crate) fn start(&self) -> Operation<'_> {
        let operations = &mut *self.operations();
        operations.started += 1;
        operations.running.insert(operations.started);
        let needs_record = operations.needs_records_from.is_some_and(|time| time <= executor::now());
        Operation { switch: self, number: operations.started, needs_record }
    }

    fn operations(&self) -> MutexGuard<'_, Operations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.switch.operations().running.remove(&self.number);
    }
}
