//! `start`: makes an empty cluster the standby of another. `run` then copies the data.

use std::cell::Cell;
use std::time::Duration;

use backup::Progress;
use base::KeyRange;
use base::TimeStamp;
use pd_client::{MirrorRecord, MirrorRole};
use proto::kvrpcpb::ApiVersion;
use proto::{ClusterLevels, Level};

use crate::roles::finish_rewinding;
use crate::rows::Query;
use crate::side::Lanes;
use crate::{Command, Error, Pair, Result, Side, State, keys, pd_state};

/// The copy waits until the source's timestamps have passed the target's.
const CLOCK_LEAD_MS_MAX: u64 = 60_000;
const REGIONS_AT_ONCE: usize = 32;
const PAGE_BYTES: usize = 256 << 10;

/// Starts a mirror whose GC hold lasts for `gc_hold`. Returns false if it existed already.
pub fn start<'a>(
    [source, target]: [&'a Side; 2],
    gc_hold: Duration,
    stopped_stores: &'a [u64],
    progress: &'a dyn Progress,
) -> Command<'a, bool> {
    Box::pin(async move {
        let pair = Pair::read([source, target]).await?;
        pair.check_api()?;
        let [primary, standby] = &pair.records;
        let fresh = |seen: &MirrorRecord, peer: &Side| MirrorRecord {
            generation: seen.generation,
            opened_at: seen.opened_at,
            peer: peer.as_peer(),
            awaits_stores: true,
            stopped_stores: stopped_stores.into(),
            gc_hold_s: gc_hold.as_secs().max(1),
            ..Default::default()
        };
        let is_unfinished = standby.role == MirrorRole::Rewinding && (standby.epoch, standby.frontier) == (0, 0);
        let closed = match pair.state {
            State::Mirroring(0) => return Ok(false),
            State::OneSided(1) | State::Rewinding(1) if is_unfinished => standby.clone(),
            State::Absent => {
                Box::pin(check([source, target], stopped_stores, progress)).await?;
                let checkpoint = target.timestamp().await?;
                let change = |seen| MirrorRecord {
                    next_role: MirrorRole::Standby,
                    checkpoint,
                    pending: vec![Default::default()],
                    ..fresh(&seen, source).with_role(MirrorRole::Rewinding)
                };
                target.update(standby, change).await?
            }
            _ => return Err(pair.refusal()),
        };
        if primary.role == MirrorRole::Independent {
            target.announce(&closed).await?;
            // A client may have written since the first check.
            let is_first_copy = match check_empty(target).await {
                Err(refusal @ Error::Refused(_)) => {
                    let opened = target.update(&closed, |record| record.with_role(MirrorRole::Independent)).await?;
                    return target.announce(&MirrorRecord { awaits_stores: false, ..opened }).await.and(Err(refusal));
                }
                outcome => outcome?,
            };
            target.update(&closed, |record| MirrorRecord { is_first_copy, ..record }).await?;
            let change = |seen: MirrorRecord| MirrorRecord {
                readable_from: seen.readable_from,
                skipped: seen.skipped.clone(),
                holes: seen.holes.clone(),
                checkpoint: closed.checkpoint,
                ..fresh(&seen, target).with_role(MirrorRole::Primary)
            };
            source.update(primary, change).await?;
        }
        let primary = source.record().await?;
        source.announce(&primary).await?;
        source.update(&primary, |record| MirrorRecord { awaits_stores: false, ..record }).await?;
        match Box::pin(finish_rewinding((target, &closed), None, false, progress)).await {
            Err(Error::Superseded) if Pair::read([source, target]).await?.state == State::Mirroring(0) => Ok(true),
            outcome => outcome.map(|_| true),
        }
    })
}

/// Refuses what cannot work, before anything changes.
async fn check([source, target]: [&Side; 2], stopped_stores: &[u64], progress: &dyn Progress) -> Result<()> {
    source.check_no_raw_v1_keys(progress).await?;
    if source.is_tikv && target.is_tikv {
        return Err(Error::Refused("both clusters run TiKV; one must run Basalt".into()));
    }
    for side in [source, target].into_iter().filter(|side| !side.is_tikv) {
        check_release(side).await?;
        side.announce(&MirrorRecord {
            awaits_stores: true,
            stopped_stores: stopped_stores.into(),
            ..Default::default()
        })
        .await?;
    }
    // A standby refuses this search, so it cannot be repeated later.
    if target.api == ApiVersion::V1 && target.has_raw_v1_keys().await.map_err(|error| target.error(error))? {
        return Err(has_data(target));
    }
    check_empty(target).await?;
    Box::pin(Pair::check_sizes([source, target])).await?;
    target.check_no_log_backup().await?;
    pd_state::check_keyspaces(source, target).await?;
    let lead_ms = TimeStamp(target.timestamp().await?.saturating_sub(source.timestamp().await?)).millis();
    if lead_ms > CLOCK_LEAD_MS_MAX {
        let seconds = lead_ms / 1000;
        return Err(Error::Refused(format!(
            "the timestamps of {target} are {seconds} s ahead of those of {source}; correct the clocks, and use a new cluster"
        )));
    }
    Ok(())
}

/// An older node or PD would ignore the cluster's role.
async fn check_release(side: &Side) -> Result<()> {
    let stores = side.retry("list the stores", async || Ok(side.pd.stores().await?)).await?;
    if !side.has_mirror_pd().await? {
        return Err(Error::Refused(format!(
            "{side} has the stock PD or an older release; a mirror needs `basalt pd` 0.4.0"
        )));
    } else if ClusterLevels::of(&stores).highest < Level::V0_4 {
        return Err(Error::Refused(format!(
            "{side} can still run nodes that know no mirror; upgrade them, and run `basalt ctl upgrade finalize`"
        )));
    }
    Ok(())
}

fn has_data(target: &Side) -> Error {
    Error::Refused(format!("{target} has data; a standby must start empty, so use a new cluster"))
}

/// Fails if the target has a key. Returns whether it has no deleted ones either, which could hide copied versions.
async fn check_empty(target: &Side) -> Result<bool> {
    let (ts, has_versions) = (if target.is_tikv { target.timestamp().await? } else { u64::MAX - 1 }, Cell::new(false));
    let step = async |range: KeyRange| {
        let page = target.read(&range, Query::rows(ts, PAGE_BYTES)).await?;
        has_versions.set(has_versions.get() || page.versions > 0);
        if page.keys > 0 { Err(has_data(target)) } else { Ok(range.after(&page.range)) }
    };
    target.in_lanes(keys::parts(target.api, false), Lanes { count: REGIONS_AT_ONCE, until: None }, step, || {}).await?;
    Ok(!has_versions.get())
}
