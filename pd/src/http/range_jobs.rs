//! The jobs of `balance-range-scheduler`, behind TiDB's `DISTRIBUTE TABLE`.
//!
//! Every refusal has status 400 or 404, because PD's Go client repeats a request after any other.

use super::encoding::{Query, rfc3339, unescape};
use super::{Failure, Reply, json_body, ok, ok_large};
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
    /// Query-escaped keys, separated by commas.
    start_key: String,
    end_key: String,
}

impl From<JobError> for Failure {
    fn from(error: JobError) -> Failure {
        Failure::new(if matches!(error, JobError::NotFound(_)) { 404 } else { 400 }, error)
    }
}

/// `POST /schedulers` with this scheduler's name, and `PUT /scheduler-config/balance-range-scheduler/job`.
pub(super) async fn add(leader_state: &LeaderState, request: &HttpRequest) -> Reply {
    let NewJob { alias, engine, rule, timeout, start_key, end_key } = json_body(request)?;
    if engine != ENGINE {
        return Err(Failure::bad_request(format!("the engine {engine:?} is not supported; only {ENGINE} is")));
    }
    if alias.is_empty() {
        return Err(Failure::bad_request("the alias must not be empty"));
    }
    let spec =
        JobSpec { alias, rule, ranges: parse_ranges(&start_key, &end_key)?, timeout_ns: parse_timeout(timeout)? };
    leader_state.check_size(stored::encode(&spec).len()).map_err(|status| Failure::bad_request(status.message))?;
    change_jobs(leader_state, |jobs, now| jobs.add(spec, now)).await??;
    ok(json!("The scheduler is created."))
}

/// Returns nanoseconds that fit Go's durations.
fn parse_timeout(text: Option<String>) -> Result<u64, Failure> {
    let timeout = text.filter(|text| !text.is_empty()).map_or(Some(DEFAULT_TIMEOUT), |text| duration::parse(&text));
    let nanos = timeout.and_then(|timeout| i64::try_from(timeout.as_nanos()).ok()).filter(|nanos| *nanos > 0);
    nanos
        .map(i64::unsigned_abs)
        .ok_or_else(|| Failure::bad_request("the timeout must be a positive duration, such as 30m"))
}

fn parse_ranges(starts: &str, ends: &str) -> Result<KeyRanges, Failure> {
    let [starts, ends] = [starts, ends].map(|keys| keys.split(',').map(parse_key).collect::<Result<Vec<_>, _>>());
    let (starts, ends) = (starts?, ends?);
    if starts.len() != ends.len() {
        return Err(Failure::bad_request("start-key and end-key must list the same number of keys"));
    }
    let mut ranges: Vec<KeyRange> = starts.into_iter().zip(ends).map(|(start, end)| KeyRange { start, end }).collect();
    // TiDB repeats the range of a partition that the statement names twice.
    ranges.dedup();
    KeyRanges::try_from(ranges).map_err(Failure::bad_request)
}

fn parse_key(text: &str) -> Result<Bytes, Failure> {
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
