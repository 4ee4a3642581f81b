//! `basalt mirror status`. It needs only PD, and shows one cluster when the other is lost.

use std::time::Duration;

use anyhow::Result;
use backup::Moment;
use base::TimeStamp;
use futures_util::future::join_all;
use mirror::{Pair, Side, State};
use pd_client::{MirrorDoubt, MirrorRecord, MirrorRole};
use serde_json::{Value, json};

use super::args::Address;
use super::report::{self, Report};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The heartbeat of `run` is looked for this often, for as long as three of them take.
const HEARTBEAT_POLLS: (u32, Duration) = (15, Duration::from_millis(100));

pub(super) async fn run(addresses: &[Address; 2]) -> Result<Report> {
    let connected =
        join_all(super::given(addresses)?.into_iter().map(|address| address.connect_to_pd(CONNECT_TIMEOUT))).await;
    let failures: Vec<String> =
        connected.iter().filter_map(|side| side.as_ref().err().map(crate::error_chain)).collect();
    let sides: Vec<Side> = connected.into_iter().flatten().collect();
    let (state, summary, records) = match &sides[..] {
        [] => anyhow::bail!(failures.join("; ")),
        [first, second] => {
            let pair = Pair::read([first, second]).await?;
            (Some(name_of(pair.state)), pair.describe(), pair.records.to_vec())
        }
        [side, ..] => {
            let record = side.record().await?;
            let summary = match record.role {
                MirrorRole::Independent => format!("{side} is in no mirror"),
                _ => format!("{side} is in a mirror with {}", record.peer.endpoints),
            };
            (None, summary, vec![record])
        }
    };
    let clusters: Vec<_> = sides.iter().zip(&records).collect();
    let mut json = json!({ "state": state, "summary": summary, "clusters": clusters.iter().map(cluster_json).collect::<Vec<_>>() });
    // The roles and the progress of a mirror with a third cluster would look like those of these two.
    if state == Some(name_of(State::Foreign(0))) {
        return Ok(Report::new(summary, json));
    }
    let mut rows: Vec<_> = clusters.iter().map(|(side, record)| (record.role.to_string(), describe(side))).collect();
    // A primary has only a recent copy of the progress.
    let in_mirror = clusters.iter().filter(|(_, record)| record.role != MirrorRole::Independent);
    if let Some((side, record)) =
        in_mirror.min_by_key(|(_, record)| (record.is_primary(), std::cmp::Reverse(record.epoch)))
    {
        let now_ms = match clusters.iter().find(|(_, record)| record.is_primary()) {
            Some((primary, _)) => TimeStamp(primary.timestamp().await?).millis(),
            None => executor::unix_time().millis(),
        };
        let is_running = if record.role == MirrorRole::Standby { Some(is_running(side, record).await?) } else { None };
        add_progress(record, (record.lag(now_ms), is_running), &mut rows, &mut json);
    }
    let lines: String = rows.iter().map(|(name, value)| format!("\n  {name:12} {value}")).collect();
    let mut report = Report::new(summary + &lines, json);
    let foreign =
        records.iter().filter(|record| record.role != MirrorRole::Independent).min_by_key(|record| record.is_primary());
    report.failure = failures
        .into_iter()
        .next()
        .or(foreign.and_then(|record| record.foreign.as_ref()).map(report::describe_foreign));
    Ok(report)
}

fn add_progress(
    record: &MirrorRecord,
    (lag, is_running): (Option<Duration>, Option<bool>),
    rows: &mut Vec<(String, String)>,
    json: &mut Value,
) {
    let (lag, (done, total)) =
        (lag.filter(|_| record.frontier > 0).map(|lag| lag.as_secs_f64()), record.copied_regions);
    let is_copying = !record.pending.is_empty();
    let moment = |ts: u64| (ts > 0).then(|| Moment(ts).to_string());
    let doubt =
        |doubt: &MirrorDoubt| format!("{} ({})", doubt.cause, if doubt.is_running { "running" } else { "comparing" });
    let doubts: Vec<String> = record.doubts.iter().map(doubt).collect();
    let absent =
        if record.obstacle.is_empty() { "none; start `basalt mirror run`" } else { "none, or held up by the obstacle" };
    let shown = [
        ("frontier", moment(record.frontier).or(Some("none; the standby has no complete copy yet".into()))),
        ("complete", (record.frontier > 0).then(|| report::complete(record.complete_at()))),
        ("in doubt", Some(doubts.join(", ")).filter(|text| !text.is_empty())),
        ("foreign", record.foreign.map(|foreign| format!("commits since {}", Moment(foreign.first)))),
        ("lag", lag.map(|lag| format!("{lag:.2} s"))),
        ("copy", is_copying.then(|| format!("{done} of {} regions", total.max(done)))),
        ("verified", moment(record.verified_at)),
        ("obstacle", Some(record.obstacle.clone()).filter(|text| !text.is_empty())),
        ("process", is_running.map(|yes| if yes { "running" } else { absent }.into())),
    ];
    rows.extend(shown.into_iter().filter_map(|(name, value)| Some((name.into(), value?))));
    let fields = json!({
        "frontier": record.frontier,
        "complete_at": record.complete_at(),
        "in_doubt": doubts,
        "foreign_commits": record.foreign,
        "checkpoint": record.checkpoint,
        "lag_seconds": lag,
        "copy": is_copying.then(|| json!({ "regions": done, "total_regions": total.max(done) })),
        "verified_at": record.verified_at,
        "obstacle": record.obstacle,
        "running": is_running,
    });
    fields.as_object().into_iter().flatten().for_each(|(name, value)| json[name] = value.clone());
}

async fn is_running(standby: &Side, seen: &MirrorRecord) -> Result<bool> {
    for _ in 0..HEARTBEAT_POLLS.0 {
        executor::sleep(HEARTBEAT_POLLS.1).await;
        if standby.record().await?.heartbeat != seen.heartbeat {
            return Ok(true);
        }
    }
    Ok(false)
}

fn describe(side: &Side) -> String {
    format!("{side} ({}, cluster id {})", if side.is_tikv { "TiKV" } else { "Basalt" }, side.pd.cluster_id())
}

fn cluster_json((side, record): &(&Side, &MirrorRecord)) -> Value {
    json!({ "pd": side.to_string(), "cluster_id": side.pd.cluster_id(), "tikv": side.is_tikv, "role": record.role, "epoch": record.epoch })
}

fn name_of(state: State) -> &'static str {
    match state {
        State::Absent => "absent",
        State::Foreign(_) => "foreign",
        State::OneSided(_) => "one-sided",
        State::Mirroring(_) => "mirroring",
        State::Trial(_) => "trial",
        State::Opening(_) => "switching",
        State::Rewinding(_) => "rewinding",
        State::Promoting(_) => "promoting",
        State::Diverged(_) => "diverged",
        State::Headless => "no-primary",
    }
}
