//! The jobs of `balance-range-scheduler`, behind TiDB's `DISTRIBUTE TABLE`.
//!
//! Every refusal has status 400 or 404, because PD's Go client repeats a request after any other.

use super::encoding::{Query, rfc3339, unescape, unhex};
use super::schedulers::ok_unless_halted;
use super::{Failure, Reply, ok, ok_large};
use crate::leader::LeaderState;
use crate::leader::scheduling::range_jobs::{change_jobs, read_jobs};
use crate::slices::visit_all;
use base::UnixTime;
use bytes::Bytes;
use net::HttpRequest;
use pd_core::schedule::key_ranges::{KeyRange, KeyRanges};
use pd_core::schedule::range::{JobError, JobSpec, RangeJob, RangeJobs, ScatterRule};
use pd_core::schedule::{duration, stored};
use serde_json::{Value, json};
use std::time::Duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const ENGINE: &str = "tikv";

#[derive(serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
struct NewJob {
    alias: String,
    engine: String,
    rule: ScatterRule,
    timeout: Option<String>,
    /// Keys, separated by commas.
    start_key: String,
    end_key: String,
    format: Option<KeyFormat>,
}

/// How a request spells its keys. Stock clients name no format, and send query-escaped keys.
#[derive(Clone, Copy, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum KeyFormat {
    /// Query-escaped.
    Raw,
    Hex,
}

impl From<JobError> for Failure {
    fn from(error: JobError) -> Failure {
        Failure::new(if matches!(error, JobError::NotFound(_)) { 404 } else { 400 }, error)
    }
}

/// `POST /schedulers` with this scheduler's name, and `PUT /scheduler-config/balance-range-scheduler/job`.
pub(super) async fn add(leader_state: &LeaderState, request: &HttpRequest) -> Reply {
    let incomplete = |error| format!("a range job needs alias, engine, rule, start-key and end-key: {error}");
    let NewJob { alias, engine, rule, timeout, start_key, end_key, format } =
        serde_json::from_slice(&request.body).map_err(|error| Failure::bad_request(incomplete(error)))?;
    if format.is_none() && looks_hexadecimal(leader_state, start_key.split(',').chain(end_key.split(','))) {
        return Err(Failure::bad_request(
            "the keys look hexadecimal; add \"format\": \"hex\", or \"format\": \"raw\" to take them literally",
        ));
    }
    if engine != ENGINE {
        return Err(Failure::bad_request(format!("the engine {engine:?} is not supported; only {ENGINE} is")));
    }
    if alias.is_empty() {
        return Err(Failure::bad_request("the alias must not be empty"));
    }
    let spec = JobSpec {
        alias,
        rule,
        ranges: parse_ranges(&start_key, &end_key, format)?,
        timeout_ns: parse_timeout(timeout)?,
    };
    leader_state.check_size(stored::encode(&spec).len()).map_err(|status| Failure::bad_request(status.message))?;
    change_jobs(leader_state, |jobs, now| jobs.add(spec, now)).await??;
    ok_unless_halted(leader_state, "The scheduler is created.")
}

/// Returns whether the keys were probably copied from a list: each is hexadecimal, and no region starts at that text.
fn looks_hexadecimal<'a>(leader_state: &LeaderState, keys: impl Iterator<Item = &'a str>) -> bool {
    let (region_tree, mut keys) = (leader_state.regions.tree(), keys.filter(|key| !key.is_empty()).peekable());
    let is_bound = |key: Bytes| region_tree.by_key(&key).is_some_and(|region| region.meta.start_key == key);
    keys.peek().is_some() && keys.all(|key| unhex(key.as_bytes()).is_some() && !is_bound(key.to_owned().into()))
}

/// Returns nanoseconds that fit Go's durations.
fn parse_timeout(text: Option<String>) -> Result<u64, Failure> {
    let timeout = text.filter(|text| !text.is_empty()).map_or(Some(DEFAULT_TIMEOUT), |text| duration::parse(&text));
    let nanos = timeout.and_then(|timeout| i64::try_from(timeout.as_nanos()).ok()).filter(|nanos| *nanos > 0);
    nanos
        .map(i64::unsigned_abs)
        .ok_or_else(|| Failure::bad_request("the timeout must be a positive duration, such as 30m"))
}

fn parse_ranges(starts: &str, ends: &str, format: Option<KeyFormat>) -> Result<KeyRanges, Failure> {
    let parse = |key| parse_key(key, format);
    let [starts, ends] = [starts, ends].map(|keys| keys.split(',').map(parse).collect::<Result<Vec<_>, _>>());
    let (starts, ends) = (starts?, ends?);
    if starts.len() != ends.len() {
        return Err(Failure::bad_request("start-key and end-key must list the same number of keys"));
    }
    let mut ranges: Vec<KeyRange> = starts.into_iter().zip(ends).map(|(start, end)| KeyRange { start, end }).collect();
    // TiDB repeats the range of a partition that the statement names twice.
    ranges.dedup();
    KeyRanges::try_from(ranges).map_err(Failure::bad_request)
}

pub(super) fn parse_key(text: &str, format: Option<KeyFormat>) -> Result<Bytes, Failure> {
    if format == Some(KeyFormat::Hex) {
        return unhex(text.as_bytes()).ok_or_else(Failure::not_hex);
    }
    let is_escape = |rest: &str| rest.as_bytes().get(..2).is_some_and(|two| two.iter().all(u8::is_ascii_hexdigit));
    if !text.split('%').skip(1).all(is_escape) {
        return Err(Failure::bad_request("a key has an invalid percent escape"));
    }
    Ok(unescape(text, true).into())
}

/// `GET /scheduler-config/balance-range-scheduler/list`.
pub(super) async fn list(leader_state: &LeaderState) -> Reply {
    let mut listed = Vec::new();
    visit_all(read_jobs(leader_state).await?, |(id, job)| listed.push(to_json(id, &job))).await;
    ok_large(listed.into()).await
}

/// Omits the times that a job lacks, because TiDB fails on `null`.
fn to_json(id: u64, job: &RangeJob) -> Value {
    let mut json = json!({
        "job-id": id,
        "alias": job.spec.alias,
        "engine": ENGINE,
        "rule": job.spec.rule,
        "ranges": job.spec.ranges,
        "timeout": job.spec.timeout_ns,
        "status": job.status,
    });
    for (name, time) in [("create", Some(job.created_ns)), ("start", job.started_ns), ("finish", job.ended_ns)] {
        if let Some(time) = time {
            json[name] = rfc3339(UnixTime(time)).into();
        }
    }
    if let Some(result) = job.result {
        json["result"] = json!(result);
    }
    json
}

/// `DELETE /scheduler-config/balance-range-scheduler/job?job-id=N`.
pub(super) async fn cancel(leader_state: &LeaderState, query: &Query) -> Reply {
    let id = query.unsigned("job-id").ok_or_else(|| Failure::bad_request("missing job-id"))?;
    change_jobs(leader_state, |jobs, now| jobs.end(id, None, now)).await??;
    ok(Value::Null)
}

/// `DELETE /schedulers/balance-range-scheduler`. The cancelled jobs stay in the list.
pub(super) async fn cancel_all(leader_state: &LeaderState) -> Reply {
    change_jobs(leader_state, RangeJobs::cancel_all).await?;
    ok(json!("The scheduler is removed."))
}
