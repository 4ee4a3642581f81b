//! The settings that belong to a member's process and not to the cluster, such as its log level.

use super::{Failure, Reply, json_body, ok};
use crate::config::PdConfig;
use net::{HttpRequest, HttpResponse};
use serde_json::{Value, json};

/// The name of the log level in `POST /config`.
pub(super) const LOG_LEVEL: &str = "log.level";

/// `POST /admin/log` with a level as a JSON string. It changes the log of the member that receives it.
pub(crate) fn post_log_level(config: &PdConfig, request: &HttpRequest) -> HttpResponse {
    let change = || -> Reply {
        set_log_level(config, &json_body(request)?)?;
        ok(json!("The log level is updated."))
    };
    change().unwrap_or_else(Failure::into_response)
}

/// Applies to this follower the log level in a `POST /config` that the leader has accepted.
pub(crate) fn follow_log_level(config: &PdConfig, request: &HttpRequest) {
    if request.method == "POST"
        && request.path.trim_end_matches('/') == "/pd/api/v1/config"
        && let Some(level) = super::inputs::field(&request.body, LOG_LEVEL)
        && let Err(failure) = set_log_level(config, &level)
    {
        tracing::warn!(reason = failure.text, "failed to change the log level");
    }
}

pub(super) fn set_log_level(config: &PdConfig, level: &Value) -> Result<(), Failure> {
    let process = config.process.as_ref().ok_or_else(|| Failure::bad_request("this member has no log of its own"))?;
    process.set_log_level(level).map_err(Failure::bad_request)
}

/// Adds the items of the process's configuration that `document` lacks.
pub(super) fn complete(config: &PdConfig, mut document: Value) -> Value {
    if let Some(Value::Object(items)) = config.process.as_ref().map(|process| process.document())
        && let Some(known) = document.as_object_mut()
    {
        for (name, value) in items {
            known.entry(name).or_insert(value);
        }
    }
    document
}
