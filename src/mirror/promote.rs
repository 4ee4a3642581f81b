//! `basalt mirror promote`, which first makes sure that the primary is gone.

use std::time::Duration;

use anyhow::{Result, bail};
use backup::Progress as _;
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
    if !args.trial && record.role != MirrorRole::Independent && is_primary_alive(from, &standby, &record).await? {
        let primary = &record.peer.endpoints;
        if !args.force {
            bail!(
                "the primary {primary} still responds, and a promotion would lose its later writes; use `basalt mirror \
                 switch` or `promote --trial`, or keep its clients away and add --force"
            );
        }
        display.note(&format!("warning: {primary} still responds and accepts writes, which {standby} will not get"));
    }
    let promotion = Promotion { is_trial: args.trial, is_forced: args.force, stopped_stores: args.stopped.ids.clone() };
    let rewound = mirror::promote(&standby, &promotion, display).await?;
    if record.is_primary() {
        return Ok(report::promoted_before(&standby, &rewound));
    }
    if rewound.removed > 0 && standby.pd.log_task().await.is_ok_and(|task| task.is_some()) {
        display.note("warning: the log backup may have commits that were removed, and so a gap; make a full backup");
    }
    Ok(report::promoted(&standby, &record.peer.endpoints, args.trial, &rewound))
}

/// Returns whether a promotion that is not yet decided would leave two primaries.
async fn is_primary_alive(mut from: Address, standby: &Side, record: &MirrorRecord) -> Result<bool> {
    let is_decided =
        record.is_primary() || (record.role, record.next_role) == (MirrorRole::Rewinding, MirrorRole::Primary);
    let (deadline, recorded) =
        (executor::now() + PROBE_TIME, record.peer.endpoints.split(',').map(String::from).collect());
    let mut candidates: Vec<Vec<String>> = vec![std::mem::take(&mut from.endpoints), recorded];
    candidates.dedup();
    for endpoints in candidates.into_iter().filter(|endpoints| !endpoints.is_empty()) {
        from.endpoints = endpoints;
        from.load()?;
        if let Ok(primary) = from.connect_to_pd(PROBE_TIME).await
            && primary.pd.cluster_id() == record.peer.cluster_id
            && let Ok(pair) = Pair::read([&primary, standby]).await
        {
            return match pair.state {
                State::Opening(1) | State::Diverged(1) => bail!("{}", pair.describe()),
                _ => Ok(!is_decided && pair.records[0].is_primary()),
            };
        }
    }
    if record.role != MirrorRole::Standby {
        return Ok(false);
    }
    // The primary's certificates may be missing, so a frontier that moves counts too. The mirror may still write what it
    // had read before a failure.
    executor::sleep_until(deadline).await;
    let age = base::TimeStamp(standby.record().await?.frontier.saturating_sub(record.frontier)).millis();
    Ok(age >= PROBE_TIME.as_millis() as u64 * 3 / 4)
}
