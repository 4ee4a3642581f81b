//! `basalt mirror promote`, which first makes sure that the primary is gone.

use std::time::Duration;

use anyhow::{Result, bail};
use backup::{Moment, Progress as _};
use base::Instant;
use futures_util::future::join_all;
use mirror::{Pair, Promotion, Side, State};
use pd_client::{MirrorRecord, MirrorRole};

use super::args::{Address, PromoteArgs};
use super::report::{self, Report};
use crate::backup::progress::Display;

/// How long the primary gets to show that it is alive.
const PROBE_TIME: Duration = Duration::from_secs(2);

pub(super) async fn run([from, to]: [Address; 2], args: &PromoteArgs, display: &Display) -> Result<Report> {
    let standby = to.connect().await?;
    let record = standby.record().await?;
    let mut primary = None;
    if !args.trial && record.role != MirrorRole::Independent {
        primary = check_primary(probe(from, &standby, &record).await?, (&standby, &record), args.force, display)?;
    }
    if !args.trial && record.role == MirrorRole::Trial && !args.discard {
        bail!(
            "{standby} is in a trial, whose writes a promotion removes; give them up with --discard, or keep them with \
             `basalt mirror stop --to {standby}`"
        );
    }
    let promotion = Promotion { is_trial: args.trial, is_forced: args.force, stopped_stores: args.stopped.ids.clone() };
    let rewound = mirror::promote(&standby, &promotion, display).await?;
    if let Some(former) = primary {
        display.note(&match mirror::fence_former([&standby, &former]).await {
            Ok(true) => format!("{former} is fenced, and accepts no more writes"),
            Ok(false) => format!("warning: {former} still accepts writes, which {standby} will not get"),
            Err(error) => format!("warning: {former} may still accept writes, which {standby} will not get: {error}"),
        });
    }
    if record.follows_ddl {
        let since =
            if record.verified_at == 0 { "the first copy".into() } else { Moment(record.verified_at).to_string() };
        display.note(&format!(
            "warning: TiKV's feed omits the imports and range deletes that are no DDL jobs; any since {since} are missing"
        ));
    }
    if record.is_primary() {
        return Ok(report::promoted_before(&standby, &rewound));
    }
    if rewound.removed > 0 && !standby.is_tikv && standby.pd.log_task().await.is_ok_and(|task| task.is_some()) {
        display.note("warning: the log backup may have commits that were removed, and so a gap; make a full backup");
    }
    Ok(report::promoted(&standby, &record.peer.endpoints, args.trial, &rewound))
}

/// What a promotion knows of the primary.
enum Probe {
    /// The promotion is decided already, or the other cluster is no primary.
    Harmless,
    /// It responds, to this machine or only to `run`.
    Alive(Option<Box<Side>>),
    /// This address of its PD accepts connections, but its role could not be read there.
    Listening(String),
    /// No cluster with its id responds at these addresses.
    Unreachable(String),
}

/// Returns the primary if it responds, and must be fenced.
fn check_primary(
    probe: Probe,
    (standby, record): (&Side, &MirrorRecord),
    force: bool,
    display: &Display,
) -> Result<Option<Box<Side>>> {
    let primary = &record.peer.endpoints;
    let warning = match probe {
        Probe::Harmless => return Ok(None),
        Probe::Alive(_) if !force => bail!(
            "the primary {primary} still responds, and a promotion would lose its later writes; use `basalt mirror \
             switch` or `promote --trial`, or keep its clients away and add --force"
        ),
        Probe::Listening(address) if !force => bail!(
            "the primary may be alive: {address} accepts connections, but has not told its role; if it uses TLS, give \
             --from-cacert, --from-cert and --from-key, or else keep its clients away and add --force"
        ),
        Probe::Alive(Some(primary)) => return Ok(Some(primary)),
        Probe::Alive(None) => format!("{primary} still responds and accepts writes, which {standby} will not get"),
        Probe::Listening(address) => format!("{address} accepts connections, so the primary may still accept writes"),
        Probe::Unreachable(tried) => format!("the primary does not respond at {tried}, and counts as lost"),
    };
    display.note(&format!("warning: {warning}"));
    Ok(None)
}

/// Finds out whether a promotion would leave two primaries.
async fn probe(mut from: Address, standby: &Side, record: &MirrorRecord) -> Result<Probe> {
    let is_decided = record.is_primary();
    let (deadline, recorded) =
        (executor::now() + PROBE_TIME, record.peer.endpoints.split(',').map(String::from).collect());
    let mut candidates: Vec<Vec<String>> = vec![std::mem::take(&mut from.endpoints), recorded];
    candidates.dedup();
    let mut silent = Vec::new();
    for endpoints in candidates.iter().filter(|endpoints| !endpoints.is_empty()) {
        from.endpoints.clone_from(endpoints);
        from.load()?;
        match from.connect_to_pd(PROBE_TIME).await {
            Ok(other) if other.pd.cluster_id() != record.peer.cluster_id => {}
            Ok(primary) => match Pair::read([&primary, standby]).await {
                Ok(pair) if matches!(pair.state, State::Opening(1) | State::Diverged(1)) => {
                    bail!("{}", pair.describe())
                }
                Ok(pair) if pair.newer_standby() == Some(0) => bail!("{}", pair.describe()),
                // A rebuilt PD has no record until a node restores it.
                Ok(Pair { records: [other, _], .. })
                    if !is_decided && (other.is_primary() || other.generation == 0) =>
                {
                    return Ok(Probe::Alive(Some(Box::new(primary))));
                }
                Ok(_) => return Ok(Probe::Harmless),
                Err(_) => silent.extend(endpoints),
            },
            Err(_) => silent.extend(endpoints),
        }
    }
    if is_decided {
        return Ok(Probe::Harmless);
    } else if record.role == MirrorRole::Standby && has_frontier_moved(standby, record, deadline).await? {
        return Ok(Probe::Alive(None));
    }
    let listens = async |address: &String| {
        let dialed = executor::timeout(PROBE_TIME, Box::pin(net::Transport::dial(address, None))).await;
        matches!(dialed, Ok(Ok(_))).then(|| address.clone())
    };
    let listening = join_all(silent.into_iter().map(listens)).await.into_iter().flatten().next();
    Ok(listening.map_or_else(|| Probe::Unreachable(candidates.concat().join(",")), Probe::Listening))
}

/// `run` may reach the primary although this machine does not. It may also still write what it had read before a failure.
async fn has_frontier_moved(standby: &Side, seen: &MirrorRecord, deadline: Instant) -> Result<bool> {
    executor::sleep_until(deadline).await;
    let age = base::TimeStamp(standby.record().await?.frontier.saturating_sub(seen.frontier)).millis();
    Ok(age >= PROBE_TIME.as_millis() as u64 * 3 / 4)
}
