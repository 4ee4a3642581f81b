//! `/debug/pprof/`: CPU profiles of this process, for `go tool pprof`, a browser, and TiDB's `tikv_profile_cpu` and
//! `pd_profile_cpu` tables.

mod flame_graph;
mod protobuf;
mod sampler;

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use net::input::{Input, Param, Query};
use net::{HttpRequest, HttpResponse};

use sampler::Sampler;

const SECONDS_MAX: u64 = 300;
/// Not 100, so that the samples do not fall into step with periodic work.
const FREQUENCY_DEFAULT: u64 = 99;
/// Linux checks CPU timers at its tick, which is at most this frequent.
const FREQUENCY_MAX: u64 = 1000;

const INPUT: Input = Input::query(&[
    ("seconds", Param::Unsigned),
    ("frequency", Param::Unsigned),
    ("format", Param::Word(&["protobuf", "svg"])),
]);

const NO_HEAP_PROFILE: &str = "Basalt has no heap profile, because its allocator, mimalloc, records none. A node's /config \
    shows its memory budget, and /metrics shows the use of each part of it and process_resident_memory_bytes.\n";

/// The kind of process. Each has the defaults of the program that it replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Process {
    /// 10 s, as a flame graph.
    Node,
    /// 30 s, as protobuf.
    Pd,
}

#[derive(Debug, PartialEq, Eq)]
struct Options {
    duration: Duration,
    /// Samples per second of CPU time.
    frequency: u32,
    is_svg: bool,
}

/// Returns the name of the profile that `path` asks for, if it is under `/debug/pprof`.
pub fn name(path: &str) -> Option<&str> {
    let rest = path.strip_prefix("/debug/pprof")?;
    (rest.is_empty() || rest.starts_with('/')).then(|| rest.trim_matches('/'))
}

/// Handles a request for the profile `name`.
pub async fn handle(process: Process, name: &str, mut request: HttpRequest) -> HttpResponse {
    match (request.method.as_str(), name) {
        ("GET", "profile") => {}
        ("GET", "heap" | "allocs") => return HttpResponse::text(404, NO_HEAP_PROFILE),
        ("GET", _) => return HttpResponse::text(404, "unknown profile; Basalt has only /debug/pprof/profile\n"),
        _ => return HttpResponse::text(405, "only GET is supported\n"),
    }
    match INPUT.admit(&mut request).and_then(|warnings| Ok((warnings, options(process, &request)?))) {
        Ok((warnings, options)) => HttpResponse { warnings, ..profile(options, &request).await },
        Err(reason) => HttpResponse::text(400, reason + "\n"),
    }
}

fn options(process: Process, request: &HttpRequest) -> Result<Options, String> {
    let query = Query::parse(&request.query);
    let number = |name, default, max| match query.unsigned(name).unwrap_or(default) {
        value if (1..=max).contains(&value) => Ok(value),
        _ => Err(format!("invalid parameter {name:?}; expected 1 to {max}")),
    };
    let has = |name, part| request.header(name).is_some_and(|value| String::from_utf8_lossy(value).contains(part));
    let is_svg = match query.text("format").filter(|format| !format.is_empty()) {
        Some(format) => format.eq_ignore_ascii_case("svg"),
        // `go tool pprof` sends no header but Go's own.
        None if has("content-type", "application/protobuf") || has("user-agent", "Go-http-client") => false,
        None => process == Process::Node || has("accept", "text/html"),
    };
    Ok(Options {
        duration: Duration::from_secs(number("seconds", if process == Process::Node { 10 } else { 30 }, SECONDS_MAX)?),
        frequency: number("frequency", FREQUENCY_DEFAULT, FREQUENCY_MAX)? as u32,
        is_svg,
    })
}

async fn profile(Options { duration, frequency, is_svg }: Options, request: &HttpRequest) -> HttpResponse {
    // Dropping `_stop` ends the sampling, also if this handler is cancelled.
    let Some((sampler, _stop)) = Sampler::acquire() else {
        return HttpResponse::text(409, "another CPU profile is being taken; retry when it has finished\n");
    };
    tracing::info!(seconds = duration.as_secs(), frequency, "taking a CPU profile");
    let work = executor::blocking_wait(move || {
        let profile = sampler.run(duration, frequency)?;
        if is_svg { flame_graph::render(&profile) } else { protobuf::encode(&profile) }
    });
    let (departure, shutdown) = (pin!(request.departure.wait()), pin!(executor::shutdown_signal()));
    match select(pin!(work), select(departure, shutdown)).await {
        Either::Left((Ok(body), _)) => {
            HttpResponse::new(200, if is_svg { "image/svg+xml" } else { "application/octet-stream" }, body)
        }
        Either::Left((Err(error), _)) => HttpResponse::text(500, format!("failed to take a CPU profile: {error}\n")),
        Either::Right((Either::Left(_), _)) => HttpResponse::text(400, "the client has closed its connection\n"),
        Either::Right((Either::Right(_), _)) => HttpResponse::text(503, "the process is stopping\n"),
    }
}
