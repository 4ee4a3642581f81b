//! The console's files, which are compiled into the binary.

use net::HttpResponse;

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

macro_rules! files {
    ($($name:literal => $content_type:expr,)*) => {
        [$((concat!("/console/", $name), $content_type, include_str!(concat!("../../console/", $name)))),*]
    };
}

const PAGE: &str = include_str!("../../console/index.html");
static FILES: [(&str, &str, &str); 14] = files! {
    "style.css" => STYLE,
    "main.js" => SCRIPT,
    "charts.js" => SCRIPT,
    "dom.js" => SCRIPT,
    "format.js" => SCRIPT,
    "health.js" => SCRIPT,
    "heat-map.js" => SCRIPT,
    "nodes.js" => SCRIPT,
    "slow-requests.js" => SCRIPT,
    "usage.js" => SCRIPT,
    "icon.svg" => "image/svg+xml",
    "uplot/uPlot.iife.min.js" => SCRIPT,
    "uplot/uPlot.min.css" => STYLE,
    "uplot/LICENSE" => "text/plain; charset=utf-8",
};

/// Returns the response to a GET of `path`, if that names the page or one of its files.
pub(crate) fn file(path: &str) -> Option<HttpResponse> {
    if matches!(path, "/" | "/console" | "/console/") {
        return Some(HttpResponse::html(PAGE));
    }
    let (_, content_type, content) = FILES.iter().find(|(name, ..)| *name == path)?;
    Some(HttpResponse::new(200, content_type, *content))
}
