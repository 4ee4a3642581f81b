//! The maintenance lock, with which operators take turns at work that stops nodes. PD itself does not obey it.
//!
//! The cluster has one lock for all types of tasks. It does not expire.

use super::State;
use crate::kv::Op;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;
/// The maximum size of a task's type, id and description together.
const TASK_BYTES_MAX: usize = 64 << 10;

/// The holder of the lock, in the JSON of PD's REST API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct MaintenanceTask {
    #[serde(rename = "type")]
    pub kind: String,
    pub id: String,
    /// In Unix seconds.
    pub start_timestamp: u64,
    pub description: String,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    task: MaintenanceTask,
}

/// Why the lock is not taken, freed or shown. The first three texts are PD's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum MaintenanceError {
    #[error("Another maintenance task is already running")]
    Taken(MaintenanceTask),
    #[error("Task ID does not match the current task")]
    OtherId(MaintenanceTask),
    #[error("No maintenance task is running for this type")]
    NotFound,
    #[error("a maintenance task needs a type and an id, and may have {TASK_BYTES_MAX} bytes with its description")]
    Invalid,
    #[error("the maintenance lock has an unknown format; free it through a PD leader of the release that took it")]
    Unreadable,
}

impl State {
    /// Returns the task that holds the lock.
    pub fn maintenance_task(&self) -> Result<Option<MaintenanceTask>, MaintenanceError> {
        let Some(value) = self.space.value(&self.keys.maintenance()) else { return Ok(None) };
        match serde_json::from_slice(value) {
            Ok(Stored { format: FORMAT, task }) => Ok(Some(task)),
            _ => Err(MaintenanceError::Unreadable),
        }
    }

    /// Returns the task that holds the lock, if it has the type `kind`.
    pub fn maintenance_task_of(&self, kind: &str) -> Result<MaintenanceTask, MaintenanceError> {
        self.maintenance_task()?.filter(|task| task.kind == kind).ok_or(MaintenanceError::NotFound)
    }

    /// Takes the lock. As in PD, even its holder cannot take it again.
    pub fn start_maintenance(&mut self, task: MaintenanceTask) -> Result<(), MaintenanceError> {
        let bytes = task.kind.len() + task.id.len() + task.description.len();
        if task.kind.is_empty() || task.id.is_empty() || bytes > TASK_BYTES_MAX {
            return Err(MaintenanceError::Invalid);
        }
        if let Some(holder) = self.maintenance_task()? {
            return Err(MaintenanceError::Taken(holder));
        }
        let json = serde_json::to_vec(&Stored { format: FORMAT, task }).expect("a task serializes to JSON");
        self.commit(vec![Op::put(self.keys.maintenance(), json)]);
        Ok(())
    }

    /// Frees the lock if the task with this type and id holds it.
    pub fn end_maintenance(&mut self, kind: &str, id: &str) -> Result<(), MaintenanceError> {
        let holder = self.maintenance_task_of(kind)?;
        if holder.id != id {
            return Err(MaintenanceError::OtherId(holder));
        }
        self.commit(vec![Op::delete(self.keys.maintenance())]);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT_1: &str = r#"{"format":1,"task":{"type":"tikv","id":"7","start_timestamp":9,"description":"a disk"}}"#;

    #[test]
    fn format_1_is_stable_and_an_unknown_format_keeps_the_lock() {
        let task =
            MaintenanceTask { kind: "tikv".into(), id: "7".into(), start_timestamp: 9, description: "a disk".into() };
        let mut state = State::create(base::ClusterId(1));
        state.start_maintenance(task.clone()).expect("the lock is free");
        let key = b"/pd/1/basalt/maintenance";
        assert_eq!(state.space.value(key).expect("a value"), FORMAT_1);
        assert_eq!(state.maintenance_task(), Ok(Some(task.clone())));
        assert!(state.is_reserved(key));

        state.commit(vec![Op::put(key.to_vec(), FORMAT_1.replace(":1,", ":2,"))]);
        assert_eq!(state.start_maintenance(task), Err(MaintenanceError::Unreadable));
        assert_eq!(state.end_maintenance("tikv", "7"), Err(MaintenanceError::Unreadable));
    }
}
