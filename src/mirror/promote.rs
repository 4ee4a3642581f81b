//! `basalt mirror promote`, which first makes sure that the primary is gone.

use std::time::Duration;

use anyhow::{Result, bail};
use backup::Progress as _;
use mirror::{Pair, Promotion, Side, State};

use super::args::{Address, PromoteArgs};
use super::report::{self, Report};
use crate::backup::progress::Display;

/// How long the primary gets to show that it is alive.
const PROBE_TIME: Duration = Duration::from_secs(2);

pub(super) async fn run([mut from, to]: [Address; 2], args: &PromoteArgs, display: &Display) -> Result<Report> {
    let standby = to.connect().await?;
    let record = standby.record().await?;
    if !from.is_given() {
        from.endpoints = record.peer.endpoints.split(',').map(String::from).collect();
    }
    let is_undecided = record.role == pd_client::MirrorRole::Standby || record.role == pd_client::MirrorRole::Trial;
    if !args.trial && is_undecided && is_primary_alive(&from, &standby, record.frontier).await? {
        let primary = from.endpoints.join(",");
        if !args.force {
            bail!(
                "the primary {primary} still responds, and a promotion would lose its later writes; use `basalt mirror \
                 switch`, or keep its clients away and add --force"
            );
        }
        display.note(&format!("warning: {primary} still responds and accepts writes, which {standby} will not get"));
    }
    let promotion = Promotion { is_trial: args.trial, is_forced: args.force, stopped_stores: args.stopped.ids.clone() };
    let rewound = mirror::promote(&standby, &promotion, display).await?;
    if record.is_primary() {
        return Ok(report::promoted_before(&standby, &rewound));
    }
    Ok(report::promoted(&standby, &record.peer.endpoints, args.trial, &rewound))
}

/// The primary's certificates may be missing, so a frontier that moves counts too.
async fn is_primary_alive(from: &Address, standby: &Side, frontier: u64) -> Result<bool> {
    from.load()?;
    let deadline = executor::now() + PROBE_TIME;
    if let Ok(primary) = from.connect_to_pd(PROBE_TIME).await
        && let Ok(pair) = Pair::read([&primary, standby]).await
    {
        return match pair.state {
            State::Mirroring(0) | State::Trial(1) => Ok(true),
            State::Opening(1) | State::Diverged(1) => bail!("{}", pair.describe()),
            _ => Ok(false),
        };
    }
    // The mirror may still write what it had read before the failure.
    executor::sleep_until(deadline).await;
    let age = base::TimeStamp(standby.record().await?.frontier.saturating_sub(frontier)).millis();
    Ok(age >= PROBE_TIME.as_millis() as u64 * 3 / 4)
}
