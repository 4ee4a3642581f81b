//! `rewind`: makes a cluster that has writes of its own a standby again, after a trial or as a former primary.

use std::time::Duration;

use backup::Progress;
use base::KeyRange;
use base::KeySet;
use base::TimeStamp;
use client::{Change, ChangeFeed, Extras, FeedOptions, LockPolicy};
use pd_client::{MirrorRecord, MirrorRole};
use proto::cdcpb::event::Row;

use crate::roles::{end_flashbacks, fence_for_good, finish_rewinding};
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
        let former = sides[1];
        let Some((fenced, moments)) = despite_run(async || fence_for_export(sides, stopped_stores).await).await? else {
            return Ok(false);
        };
        Box::pin(end_flashbacks(former, &fenced)).await?;
        // A trial may have deleted these keys on the new primary, so that this cluster has their only copy.
        for range in keys::cut(&sides[0].changed_at_promotion().await?, &keys::parts(former.api, false)) {
            Box::pin(export_rows(former, range, Query::rows(moments.promoted_at, options.page_bytes), sink)).await?;
        }
        for range in keys::parts(former.api, false) {
            Box::pin(export_range((sides, &fenced), range, (moments, options), sink)).await?;
        }
        let (_, gaps) = former.retry("read the gaps", async || Ok(former.pd.mirror_record_and_gaps().await?)).await?;
        let ranges = KeySet::union(gaps.iter().filter_map(keys::of_gap));
        ranges.into_iter().map(Lost::Range).try_for_each(sink).map(|()| true)
    })
}

/// Repeats a step whose record `run` has changed first, as when it fences a former primary.
async fn despite_run<T>(step: impl AsyncFn() -> Result<T>) -> Result<T> {
    loop {
        match Box::pin(step()).await {
            Err(Error::Superseded) => {}
            outcome => return outcome,
        }
    }
}

/// Where the histories of the two clusters part.
#[derive(Clone, Copy)]
struct Moments {
    /// The new primary has all commits of the former one up to here.
    common: u64,
    /// The promotion's frontier. A former primary that was restored from a copy may have other commits below it.
    promoted_at: u64,
}

/// Returns the former primary's fenced record, unless the rewind has already begun.
async fn fence_for_export(sides: [&Side; 2], stopped_stores: &[u64]) -> Result<Option<(MirrorRecord, Moments)>> {
    let (pair, former) = (Pair::read(sides).await?, sides[1]);
    let [primary, seen] = &pair.records;
    match pair.state {
        State::Rewinding(1) | State::Mirroring(0) => return Ok(None),
        State::Diverged(1) if seen.is_primary() => check(&pair).await?,
        State::Diverged(1) | State::Trial(1) => {
            return Err(Error::Refused(
                "only the writes of a former primary can be exported, not those of a trial".into(),
            ));
        }
        _ => return Err(pair.refusal()),
    }
    let (promoted_at, mut common) = (primary.promoted_at, primary.promoted_at);
    if may_have_gone_back(seen, primary) {
        // The mirror held GC back, so the safe point is a moment that the standby had passed too.
        common = common.min(seen.checkpoint.max(former.safe_points().await?.highest()));
    }
    if !former.hold_gc(common, seen.gc_hold_s).await? {
        return Err(Error::Refused(format!(
            "GC on {former} has passed the promotion, so its later writes cannot be listed; back it up, and use --discard"
        )));
    }
    Ok(Some((fence_for_good(former, seen, stopped_stores).await?, Moments { common, promoted_at })))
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

/// Returns whether `primary` had the outcome of `change` at its timestamp. A moment that it cannot read counts as no.
async fn has_change(primary: &Side, change: &Change) -> bool {
    let mut keys = KeyRange::of_key(&change.key);
    keys.end = change.range.as_ref().map_or(keys.end, |range| range.end.clone());
    let Ok((covered, rows)) = primary.read_values(&keys, Query::rows(change.commit_ts, 1)).await else { return false };
    covered == keys && rows.first().map(|row| &row.value) == change.value.as_ref()
}

async fn export_range(
    ([primary, former], fenced): ([&Side; 2], &MirrorRecord),
    range: KeyRange,
    (Moments { common: checkpoint, promoted_at }, options): (Moments, &Options),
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
            for change in feed.next().await.map_err(|error| former.error(error))? {
                if change.commit_ts > promoted_at || !Box::pin(has_change(primary, &change)).await {
                    sink(Lost::Change(change))?;
                }
            }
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
/// only if `may_discard`. It also cancels a promotion that has not finished. Returns `None` if it is a standby already.
pub fn rewind<'a>(
    sides: [&'a Side; 2],
    (may_discard, stopped_stores): (bool, &'a [u64]),
    progress: &'a dyn Progress,
) -> Command<'a, Option<Rewound>> {
    Box::pin(async move {
        let begin = async || begin(&Pair::read(sides).await?, (may_discard, stopped_stores), progress).await;
        let Some(rewinding) = despite_run(begin).await? else { return Ok(None) };
        let primary = sides[0].record().await?;
        if primary.is_peer_in_trial {
            sides[0].update(&primary, |record| MirrorRecord { is_peer_in_trial: false, ..record }).await?;
        }
        match Box::pin(finish_rewinding((sides[1], &rewinding), Some((sides[0], &primary)), false, progress)).await {
            // `run` finishes it too.
            Err(_) if Pair::read(sides).await?.state == State::Mirroring(0) => {
                Ok(Some(Rewound::at(rewinding.frontier)))
            }
            outcome => outcome.map(Some),
        }
    })
}

/// Stores the record in which the second cluster is rewound, and returns it.
async fn begin(
    pair: &Pair<'_>,
    (may_discard, stopped_stores): (bool, &[u64]),
    progress: &dyn Progress,
) -> Result<Option<MirrorRecord>> {
    let ([source, side], [primary, seen]) = (pair.sides, &pair.records);
    let stopped = |record| MirrorRecord { stopped_stores: stopped_stores.into(), ..record };
    let to_standby =
        |record| MirrorRecord { next_role: MirrorRole::Standby, ..stopped(record).with_role(MirrorRole::Rewinding) };
    let frontier = match pair.state {
        State::Mirroring(0) if seen.peer_revision < i64::MAX => return Ok(None),
        State::Mirroring(0) if may_discard => {
            let (pending, is_first_copy) = (vec![Default::default()], false);
            let change = |record| MirrorRecord {
                pending: pending.clone(),
                is_first_copy,
                peer_revision: 0,
                ..to_standby(record)
            };
            return side.update(seen, change).await.map(Some);
        }
        State::Mirroring(0) => {
            return Err(Error::Refused(format!(
                "{source} has gone back in time, and {side} may have the only copy of commits; keep them with `basalt \
                 mirror promote --force --to {side}`, or give them up with --discard"
            )));
        }
        State::Rewinding(1) => return side.update(seen, stopped).await.map(Some),
        State::Promoting(1)
            if seen.next_role != MirrorRole::Independent && primary.is_primary() && primary.epoch == seen.epoch =>
        {
            base::rare::reached("mirror cancels a promotion");
            return side.update(seen, to_standby).await.map(Some);
        }
        State::Trial(1) => seen.frontier,
        State::Diverged(1) if seen.is_primary() && !may_discard => {
            return Err(Error::Refused(format!(
                "{side} may have commits that {source} lacks; save them with --export FILE, or give them up with --discard"
            )));
        }
        State::Diverged(1) if seen.is_primary() => primary.promoted_at,
        State::Diverged(1) => primary.promoted_at.min(seen.frontier),
        _ => return Err(pair.refusal()),
    };
    check(pair).await?;
    let must_compare = seen.is_primary() && may_have_gone_back(seen, primary);
    if must_compare {
        progress.note(&format!("warning: {side} may lack earlier commits too, so all its data is compared"));
    }
    let change = |mut record: MirrorRecord| {
        if record.is_primary() {
            // Its own copy of the checkpoint is as old as its data, whether that was restored or not.
            (record.replay_from, record.closed_at, record.doubts) =
                (record.checkpoint.min(frontier), frontier, Vec::new());
        }
        MirrorRecord {
            pending: if must_compare { vec![Default::default()] } else { record.pending.clone() },
            peer_revision: if record.epoch == primary.epoch { record.peer_revision } else { 0 },
            epoch: primary.epoch,
            frontier,
            checkpoint: frontier,
            awaits_stores: true,
            is_first_copy: false,
            ..to_standby(record)
        }
    };
    side.update(seen, change).await.map(Some)
}
