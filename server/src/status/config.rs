//! The routes that show and change the configuration.

use std::rc::Rc;

use net::input::Query;
use net::{HttpRequest, HttpResponse};
use serde_json::{Map, Value};

use crate::ConfigChange;
use crate::settings::{ChangeError, Configurator};

/// Returns `None` for the path of another route.
pub(super) async fn route(configurator: &Rc<Configurator>, request: &HttpRequest) -> Option<HttpResponse> {
    let not_allowed = |methods: &str| Some(HttpResponse::text(405, format!("only {methods} supported\n")));
    let change = match (request.method.as_str(), request.path.as_str()) {
        ("GET", "/config") => return Some(HttpResponse::json(200, configurator.current().document())),
        ("GET", "/config/overrides") => return Some(HttpResponse::json(200, configurator.current().overrides())),
        ("POST", "/config" | "/config/check") => values(request).map(|values| {
            let query = Query::parse(&request.query);
            ConfigChange::Set { values, is_persistent: query.text("persist").is_none() || query.is_set("persist") }
        }),
        ("PUT", "/config/reload") => Ok(ConfigChange::Reload),
        ("PUT", "/log-level") => values(request).and_then(log_level),
        (_, "/config") => return not_allowed("GET and POST are"),
        (_, "/config/check") => return not_allowed("POST is"),
        (_, "/config/reload" | "/log-level") => return not_allowed("PUT is"),
        _ => return None,
    };
    let outcome = match change {
        Ok(change) if request.path == "/config/check" => {
            configurator.check(change).await.map(|(_, warnings)| warnings).map_err(ChangeError::Refused)
        }
        Ok(change) => configurator.clone().change(change).await,
        Err(reason) => Err(ChangeError::Refused(reason)),
    };
    Some(match outcome {
        Ok(warnings) => HttpResponse::text(200, String::from_iter(warnings.into_iter().map(|line| line + "\n"))),
        Err(ChangeError::Refused(reason)) => HttpResponse::text(400, reason + "\n"),
        Err(ChangeError::Unrecorded(reason)) => HttpResponse::text(500, reason + "\n"),
    })
}

fn values(request: &HttpRequest) -> Result<Map<String, Value>, String> {
    serde_json::from_slice(&request.body).map_err(|error| format!("the body is not a JSON object: {error}"))
}

/// As in TiKV, a restart ends this change.
fn log_level(mut body: Map<String, Value>) -> Result<ConfigChange, String> {
    let level = body.remove("log-level").filter(|level| level.is_string() && body.is_empty());
    let level = level.ok_or(r#"the body must have only the level, as in {"log-level": "debug"}"#)?;
    Ok(ConfigChange::Set { values: [("log.level".to_owned(), level)].into_iter().collect(), is_persistent: false })
}
