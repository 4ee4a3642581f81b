//! `rewind`: makes a cluster that has writes of its own a standby again, after a trial or as a former primary.

use std::time::Duration;

use backup::Progress;
use base::TimeStamp;
use client::{Change, ChangeFeed, Extras, FeedOptions, KeyRange, LockPolicy};
use pd_client::{MirrorRecord, MirrorRole};
use proto::cdcpb::event::Row;

use crate::roles::{end_flashbacks, finish_rewinding};
use crate::rows::Query;
use crate::{Command, Error, Options, Pair, Result, Rewound, Side, State, keys};

/// A primary gets a copy of the checkpoint every second, so it normally trails the frontier by less than this.
const COPY_AGE_MAX_MS: u64 = 3000;

/// A write of a former primary that the new one lacks.
pub enum Lost {
    /// A put, a delete or a range delete. Those of a key come in commit order.
    Change(Change),
    /// User keys that an import or a destruction has changed, or may have.
    Range(KeyRange),
}

/// Stops the writes of the former primary `sides[1]`, and passes those that are lost to `sink`. Returns false without
/// calling it if the rewind has already begun.
pub fn export<'a>(
    sides: [&'a Side; 2],
    (options, stopped_stores): (&'a Options, &'a [u64]),
    sink: &'a mut dyn FnMut(Lost) -> Result<()>,
) -> Command<'a, bool> {
    Box::pin(async move {
        let (pair, former) = (Pair::read(sides).await?, sides[1]);
        let [primary, seen] = &pair.records;
        match pair.state {
            State::Rewinding(1) | State::Mirroring(0) => return Ok(false),
            State::Diverged(1) if seen.is_primary() => check(&pair).await?,
            State::Diverged(1) | State::Trial(1) => {
                return Err(Error::Refused(
                    "only the writes of a former primary can be exported, not those of a trial".into(),
                ));
            }
            _ => return Err(pair.refusal()),
        }
        let since = primary.promoted_at;
        if !former.hold_gc(since, seen.gc_hold_s).await? {
            return Err(Error::Refused(format!(
                "GC on {former} has passed the promotion, so its later writes cannot be listed; back it up, and use --discard"
            )));
        }
        let fence = |record: MirrorRecord| MirrorRecord {
            fence_ms: 0,
            awaits_stores: true,
            stopped_stores: stopped_stores.into(),
            ..record.with_role(MirrorRole::Fenced)
        };
        let fenced = former.update(seen, fence).await?;
        Box::pin(end_flashbacks(former, &fenced)).await?;
        // A trial may have deleted these keys on the new primary, so that this cluster has their only copy.
        for range in keys::cut(&sides[0].changed_at_promotion().await?, &keys::parts(former.api, false)) {
            Box::pin(export_rows(former, range, Query::rows(since, options.page_bytes), sink)).await?;
        }
        for range in keys::parts(former.api, false) {
            Box::pin(export_range((former, &fenced), range, (since, options), sink)).await?;
        }
        let (_, gaps) = former.retry("read the gaps", async || Ok(former.pd.mirror_record_and_gaps().await?)).await?;
        let ranges = keys::union(gaps.iter().filter_map(keys::of_gap));
        ranges.into_iter().map(Lost::Range).try_for_each(sink).map(|()| true)
    })
}

async fn export_rows(
    former: &Side,
    range: KeyRange,
    query: Query,
    sink: &mut dyn FnMut(Lost) -> Result<()>,
) -> Result<()> {
    let mut rest = Some(range);
    while let Some(range) = rest {
        let (covered, rows) = former.read_values(&range, query).await?;
        for Row { key, value, start_ts, commit_ts, expire_ts_unix_secs: expires, .. } in rows {
            sink(Lost::Change(Change { key, value: Some(value), start_ts, commit_ts, expires, ..Change::default() }))?;
        }
        rest = range.after(&covered);
    }
    Ok(())
}

async fn export_range(
    (former, fenced): (&Side, &MirrorRecord),
    range: KeyRange,
    (checkpoint, options): (u64, &Options),
    sink: &mut dyn FnMut(Lost) -> Result<()>,
) -> Result<()> {
    let (is_raw, extras) =
        (former.is_raw(&range.start), Extras { range_deletes: true, imports: false, commits_only: true });
    let mut feed =
        ChangeFeed::new(former, FeedOptions { range, is_raw, checkpoint, sort_bytes: options.feed_bytes, extras });
    (feed.lock_policy, feed.lock_wait) = (LockPolicy::Force, Duration::ZERO);
    // As in a switch: no lock is left after the first timestamp, and no commit follows the second.
    for _ in 0..2 {
        let ts = former.announce(fenced).await?.saturating_add(1).max(former.timestamp().await?);
        let mut last = (feed.resolved(), executor::now());
        while feed.resolved() < ts {
            feed.next()
                .await
                .map_err(|error| former.error(error))?
                .into_iter()
                .map(Lost::Change)
                .try_for_each(&mut *sink)?;
            match feed.last_failure() {
                Some(cause) if last.0 == feed.resolved() && executor::now().since(last.1) > former.timeouts.retry => {
                    return Err(former.error(format!("failed to list its lost writes: {cause}")));
                }
                Some(_) if last.0 == feed.resolved() => {}
                _ => last = (feed.resolved(), executor::now()),
            }
        }
    }
    Ok(())
}

async fn check(pair: &Pair<'_>) -> Result<()> {
    pair.check_api()?;
    let [primary, side] = pair.sides;
    if side.is_tikv || (primary.is_tikv && matches!(pair.state, State::Diverged(_))) {
        return Err(Error::Refused(format!(
            "after a promotion, TiKV and Basalt have no common moment to rewind to; run `basalt mirror stop`, and start a \
             mirror from {primary} to an empty cluster"
        )));
    }
    side.check_no_log_backup().await
}

/// Returns whether a former primary may lack commits from before the promotion, as when it was restored from a copy.
fn may_have_gone_back(former: &MirrorRecord, primary: &MirrorRecord) -> bool {
    // A switch would have demoted it.
    let has_missed_a_switch = primary.next_role != MirrorRole::Primary || primary.epoch > former.epoch + 1;
    has_missed_a_switch || TimeStamp(primary.promoted_at.saturating_sub(former.checkpoint)).millis() > COPY_AGE_MAX_MS
}

/// Removes the writes of `sides[1]` that `sides[0]` lacks, and makes it the standby. Those of a former primary are removed
/// only if `may_discard`. Returns `None` if it is a standby already.
pub fn rewind<'a>(
    sides: [&'a Side; 2],
    (may_discard, stopped_stores): (bool, &'a [u64]),
    progress: &'a dyn Progress,
) -> Command<'a, Option<Rewound>> {
    Box::pin(async move {
        let (pair, side) = (Pair::read(sides).await?, sides[1]);
        let [primary, seen] = &pair.records;
        let frontier = match pair.state {
            State::Mirroring(0) => return Ok(None),
            State::Rewinding(1) | State::Trial(1) => seen.frontier,
            State::Diverged(1) if seen.is_primary() && !may_discard => {
                return Err(Error::Refused(format!(
                    "{side} may have commits that {} lacks; save them with --export FILE, or give them up with --discard",
                    sides[0]
                )));
            }
            State::Diverged(1) if seen.is_primary() => primary.promoted_at,
            State::Diverged(1) => primary.promoted_at.min(seen.frontier),
            _ => return Err(pair.refusal()),
        };
        let stopped = |record| MirrorRecord { stopped_stores: stopped_stores.into(), ..record };
        let rewinding = if pair.state == State::Rewinding(1) {
            side.update(seen, stopped).await?
        } else {
            check(&pair).await?;
            let must_compare =
                pair.state == State::Diverged(1) && seen.is_primary() && may_have_gone_back(seen, primary);
            if must_compare {
                progress.note(&format!("warning: {side} may lack earlier commits too, so all its data is compared"));
            }
            let change = |record: MirrorRecord| MirrorRecord {
                pending: if must_compare { vec![Default::default()] } else { record.pending.clone() },
                next_role: MirrorRole::Standby,
                epoch: primary.epoch,
                frontier,
                checkpoint: frontier,
                awaits_stores: true,
                is_first_copy: false,
                ..stopped(record).with_role(MirrorRole::Rewinding)
            };
            side.update(seen, change).await?
        };
        if primary.is_peer_in_trial {
            sides[0].update(primary, |record| MirrorRecord { is_peer_in_trial: false, ..record }).await?;
        }
        match Box::pin(finish_rewinding(side, &rewinding, Some((sides[0], primary)), progress)).await {
            // `run` finishes it too.
            Err(_) if Pair::read(sides).await?.state == State::Mirroring(0) => Ok(Some(Rewound::at(frontier))),
            outcome => outcome.map(Some),
        }
    })
}
