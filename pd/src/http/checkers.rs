//! `/checker/{name}`: pauses a checker.

use super::schedulers::set_pauses;
use super::{Failure, Reply, ok};
use crate::leader::LeaderState;
use net::HttpRequest;
use pd_core::schedule::Checker;
use serde_json::json;

/// `GET /checker/{name}`.
pub(super) fn status(leader_state: &LeaderState, name: &str) -> Reply {
    ok(json!({ "paused": leader_state.scheduler().is_paused(find(name)?.name(), executor::now()) }))
}

/// `POST /checker/{name}` with `{"delay": seconds}`; 0 resumes.
pub(super) async fn pause(leader_state: &LeaderState, name: &str, request: &HttpRequest) -> Reply {
    let is_paused = set_pauses(leader_state, vec![find(name)?.name().to_owned()], request).await?;
    ok(json!(if is_paused { "Pause the checker successfully." } else { "Resume the checker successfully." }))
}

fn find(name: &str) -> Result<Checker, Failure> {
    match name {
        // One checker does the work of these four.
        "replica" | "rule" | "learner" | "joint-state" => Ok(Checker::Replica),
        "split" => Ok(Checker::Split),
        "merge" => Ok(Checker::Merge),
        _ => Err(Failure::new(404, "checker not found")),
    }
}
