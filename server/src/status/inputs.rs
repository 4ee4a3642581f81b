//! The parameters and the body of every route of the status port.

use net::HttpRequest;
use net::input::{Input, Param, Shape};

/// Applies [`Input::admit`]. Passes an unknown route, which gets 404 or 405.
pub(super) fn admit(request: &mut HttpRequest) -> Result<Vec<String>, String> {
    let input = match (request.method.as_str(), request.path.as_str()) {
        ("GET", "/metrics" | "/status" | "/survey" | "/usage" | "/engine_type") => Input::NONE,
        ("GET", "/region") => Input::query(&[("region", Param::Unsigned)]),
        // TiKV's switches for the details that these two responses always have.
        ("GET", "/ready") => Input::query(&[("verbose", Param::Switch)]),
        ("GET", "/config") => Input::query(&[("full", Param::Switch)]),
        // The configuration refuses an unknown key itself.
        ("POST", "/config" | "/config/check") => Input { query: &[("persist", Param::Switch)], body: Shape::Any },
        ("PUT", "/log-level") => Input { query: &[], body: Shape::Any },
        ("GET", "/config/overrides") | ("PUT", "/config/reload") => Input::NONE,
        ("POST", "/compact") => super::compact::INPUT,
        _ => return Ok(Vec::new()),
    };
    input.admit(request)
}
