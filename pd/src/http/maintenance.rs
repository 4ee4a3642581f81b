//! `/pd/api/v2/maintenance`: takes, shows and frees the maintenance lock.

use super::encoding::segment_text;
use super::{Failure, Reply, ok};
use crate::leader::LeaderState;
use net::{HttpRequest, HttpResponse};
use pd_core::state::{MaintenanceError, MaintenanceTask, State};
use serde_json::json;

pub(super) async fn route(leader_state: &LeaderState, request: &HttpRequest, path: &[&str]) -> Reply {
    let path: Vec<String> = path.iter().copied().map(segment_text).collect();
    let outcome = match (request.method.as_str(), &path[..]) {
        ("GET", []) => match leader_state.read(State::maintenance_task).await?.transpose() {
            Some(task) => task.map(|task| json!([task])),
            None => return Err(Failure::new(404, "No maintenance task is running")),
        },
        ("GET", [kind]) => leader_state.read(|state| state.maintenance_task_of(kind)).await?.map(|task| json!(task)),
        ("PUT", [kind, id]) => {
            let task = MaintenanceTask {
                kind: kind.clone(),
                id: id.clone(),
                start_timestamp: executor::unix_time().seconds(),
                description: String::from_utf8_lossy(&request.body).into_owned(),
            };
            let started = leader_state.write(|state| state.start_maintenance(task)).await?;
            started.map(|()| json!("Maintenance task started successfully."))
        }
        ("DELETE", [kind, id]) => {
            let ended = leader_state.write(|state| state.end_maintenance(kind, id)).await?;
            ended.map(|()| json!("Maintenance task deleted successfully."))
        }
        _ => return Err(Failure::not_found()),
    };
    outcome.map_or_else(|error| refuse(&error), ok)
}

fn refuse(error: &MaintenanceError) -> Reply {
    match error {
        MaintenanceError::Taken(holder) | MaintenanceError::OtherId(holder) => {
            Ok(HttpResponse::json(409, json!({ "error": error.to_string(), "existing_task": holder }).to_string()))
        }
        MaintenanceError::NotFound => Err(Failure::new(404, error)),
        MaintenanceError::Invalid => Err(Failure::bad_request(error)),
        MaintenanceError::Unreadable => Err(Failure::new(500, error)),
    }
}
