//! The moments to which a log can roll a backup forward, and what keeps some keys from some of them.

use std::collections::BTreeMap;

use backup_log::{Checkpoints, Gap, Index, RangeDelete};
use base::KeyRange;

use super::flushes::CHECKPOINT_DISTANCE;
use super::{Log, Query, Sink, gap_range};
use crate::manifest::{self, Manifest};
use crate::{Cause, Error, Moment, Obstacle, Progress, Result};

/// How a log continues a backup.
#[derive(Clone, Copy)]
pub(crate) struct Window<'a> {
    pub(crate) log: &'a Log<'a>,
    /// The changes after this timestamp are replayed.
    pub(crate) since: u64,
    /// The first moment.
    pub(crate) first: u64,
    /// The backup has the imports up to this timestamp.
    full_ts: u64,
    /// When the backup had been read; `u64::MAX` if `br` has made it.
    finished: u64,
}

/// The copies of range deletes, by timestamp. Each subscription that has met one has logged its own.
pub(super) type Deletes = BTreeMap<u64, Vec<RangeDelete>>;

impl<'a> Window<'a> {
    /// Returns the window of a backup from the very start of the log.
    pub(super) fn whole(log: &'a Log<'a>) -> Window<'a> {
        let since = log.index.since;
        Window { log, since, first: since, full_ts: since, finished: since }
    }

    /// Checks that the log continues the backup.
    pub(crate) fn of(log: &'a Log<'a>, manifest: &Manifest) -> Result<Window<'a>> {
        let (index, period, since) = (&log.index, manifest.period, manifest.period.log_since(&manifest.meta));
        // A raw backup has no single moment. It is exact only with all writes up to its end.
        let first = if manifest.meta.is_raw_kv { period.finished } else { since };
        let refusal = if manifest.meta.cluster_id != index.cluster_id {
            "the backup and the log are of different clusters".into()
        } else if !manifest::scope_of(&manifest.meta)?.is_versioned() {
            "raw keys have no history under API V1, so the log lacks them".into()
        } else if since < index.since {
            let need =
                if since == 0 { "was made without it".into() } else { format!("needs it from {}", Moment(since)) };
            format!("the log starts at {}, and this backup {need}; use a later backup", Moment(index.since))
        } else if first.max(period.finished) > index.checkpoint {
            // The index may lack a gap from during the backup.
            let end = Moment(index.checkpoint);
            format!("the log ends at {end}, before the backup was finished; use an earlier backup, or wait for the log")
        } else {
            let finished = if period.finished == 0 { u64::MAX } else { period.finished };
            return Ok(Window { log, since, first, full_ts: since, finished });
        };
        Err(Error::Invalid(refusal))
    }

    /// Allows for incremental backups since `chain_start`, if it is not 0. They lack range deletes, and may lack a change
    /// that was logged at a past timestamp. The replay must then begin there.
    pub(crate) fn after_chain(self, chain_start: u64) -> Result<Window<'a>> {
        let full_ts = if chain_start == 0 { self.since } else { chain_start };
        let index = &self.log.index;
        let is_backdated = |gap: &Gap| gap.finished > full_ts && (gap.logged_at > full_ts || gap.is_summary());
        let has_backdated = index.since <= full_ts && index.gaps.iter().any(is_backdated);
        let since = if has_backdated || index.last_range_delete() > full_ts { full_ts } else { self.since };
        if since < self.log.index.since {
            let start = Moment(self.log.index.since);
            let why = "incremental backups lack range deletes, and the log may lack those since the full backup";
            return Err(Error::Invalid(format!("{why}; use a full backup from after {start}")));
        }
        Ok(Window { since, full_ts, ..self })
    }

    /// Returns whether the log lacks a part of the time since the full backup.
    pub(crate) fn starts_before_log(&self) -> bool {
        self.full_ts < self.log.index.since
    }

    /// Returns how far the log must be intact for any moment, to show the range deletes during the backup.
    pub(super) fn horizon(&self) -> u64 {
        self.finished.min(self.log.index.last_range_delete()).min(self.log.index.checkpoint).max(self.first)
    }

    /// Returns the gaps in `ranges` of user keys that affect a moment up to `to`.
    pub(crate) async fn gaps(&self, ranges: &[KeyRange], to: u64) -> Result<Vec<Obstacle>> {
        let obstacles = |gap: &Gap| {
            if gap.is_skipped {
                let keys = gap_range(gap).filter(|_| gap.finished > self.first && gap.checkpoint < to);
                return within(keys, ranges, (gap.checkpoint, gap.finished), Cause::Skipped(Moment(gap.finished)));
            }
            // An operation during the backup may have changed what that has read.
            let after = if gap.started < self.finished { 0 } else { gap.checkpoint };
            let cause = Cause::Gap { started: Moment(gap.started), finished: Moment(gap.finished) };
            let keys =
                gap_range(gap).filter(|_| gap.finished > self.full_ts && gap.logged_at <= self.since && after < to);
            within(keys, ranges, (after, u64::MAX), cause)
        };
        let is_wanted = |gap: &Gap| !obstacles(gap).is_empty();
        let mut gaps = self.log.gaps(&self.log.index, is_wanted).await?;
        // A copy may lack the details of the latest index, and have those of an earlier one.
        if gaps.iter().any(Gap::is_summary)
            && let Some(index) =
                self.log.checkpoint_from(to.max(self.finished), &[CHECKPOINT_DISTANCE]).await?.filter(Index::is_whole)
        {
            gaps = self.log.gaps(&index, is_wanted).await?;
        }
        Ok(gaps.iter().flat_map(obstacles).collect())
    }

    /// Returns the moments before range deletes that are lost in `ranges`.
    pub(super) fn before_deletes(&self, ranges: &[KeyRange], deletes: &Deletes) -> Vec<Obstacle> {
        let mut obstacles = Vec::new();
        for (&ts, copies) in deletes.range(self.first + 1..) {
            for (keys, intact_until) in reconcile(copies) {
                let (after, cause) = match ts <= self.finished {
                    true => (0, Cause::DeleteDuringBackup(Moment(ts))),
                    false => (intact_until.unwrap_or(ts), Cause::EarlyDelete(Moment(ts))),
                };
                obstacles.extend(within(keys.user_keys().filter(|_| after < ts), ranges, (after, ts), cause));
            }
        }
        obstacles
    }

    /// Reads the changes of `query`. Returns the last range delete of each encoded key, and the obstacles in `ranges`
    /// that range deletes cause.
    pub(crate) async fn read(
        &self,
        query: &Query<'_>,
        ranges: &[KeyRange],
        sink: &mut impl Sink,
        progress: &dyn Progress,
    ) -> Result<(Checkpoints, Vec<Obstacle>)> {
        let (log, to, mut applied, mut later) = (self.log, query.to, Checkpoints::default(), Deletes::new());
        let (names, mut flaws) = log.flushes(self.since, to.max(self.horizon())).await?;
        if !flaws.is_empty() {
            // The error names the last intact moment, which a flaw in an earlier data file can lower.
            flaws.extend(log.read(&names, query, &mut (), |_| {}, progress).await?);
        }
        log.refuse_flaws(self.horizon(), flaws).await?;
        let on_delete = |delete: RangeDelete| match delete.ts {
            ts if ts > to => later.entry(ts).or_default().push(delete),
            ts if ts > self.since => applied.raise(&delete.start, &delete.end, ts),
            _ => {}
        };
        log.refuse_flaws(self.horizon(), log.read(&names, query, sink, on_delete, progress).await?).await?;
        let blocking = |later: &Deletes| self.before_deletes(ranges, later).into_iter().filter(|one| one.after < to);
        if let Some(last) = blocking(&later).map(|obstacle| obstacle.until).max() {
            // The earlier leader may have flushed what the next one could not find.
            let (mut more, missing) = log.flushes(self.since, last + CHECKPOINT_DISTANCE).await?;
            more.retain(|name| names.binary_search_by_key(&name.id, |read| read.id).is_err());
            more.retain(|name| !missing.iter().any(|flaw| flaw.flush.writer == name.id.writer && flaw.flush < name.id));
            let mut copies = Vec::new();
            if log.read(&more, query, sink, |delete| copies.push(delete), progress).await?.is_empty() {
                for copy in copies {
                    later.entry(copy.ts).and_modify(|all| all.push(copy));
                }
            }
        }
        Ok((applied, blocking(&later).collect()))
    }

    /// Fails if there are obstacles, and says what can be restored instead.
    pub(crate) fn refuse(&self, obstacles: &[Obstacle]) -> Result<()> {
        let Some(first) = obstacles.iter().min_by_key(|obstacle| obstacle.after) else { return Ok(()) };
        let earlier =
            (first.after >= self.first).then(|| format!("restore to {} at the latest, ", Moment(first.after)));
        let ends = obstacles
            .iter()
            .map(|one| if let Cause::Gap { finished, .. } = one.cause { finished.0 } else { one.until });
        let end = Moment(ends.max().unwrap_or(0));
        let later = match first.cause {
            Cause::Gap { started, .. }
                if let Some(gap) =
                    self.log.index.gaps.iter().find(|gap| gap.started == started.0 && gap.logged_at > 0) =>
            {
                format!("use a full backup from before {} or after {end}", Moment(gap.logged_at))
            }
            Cause::Gap { .. } => format!("use a full backup from after {end}"),
            Cause::DeleteDuringBackup(_) => format!("use an earlier backup, restore to {end} or later"),
            Cause::EarlyDelete(_) | Cause::Skipped(_) => format!("restore to {end} or later"),
        };
        // A mirror skips a moment for all keys.
        let rest = if matches!(first.cause, Cause::Skipped(_)) {
            ""
        } else {
            ", or give --skip-gaps to restore all other keys"
        };
        let remedy = format!("{}{later}{rest}", earlier.unwrap_or_default());
        Err(Error::Gap { obstacle: Box::new(first.clone()), remedy })
    }
}

fn within(keys: Option<KeyRange>, ranges: &[KeyRange], (after, until): (u64, u64), cause: Cause) -> Vec<Obstacle> {
    let parts = ranges.iter().filter_map(|range| range.intersect(keys.as_ref()?));
    parts.map(|range| Obstacle { range, after, until, cause }).collect()
}

/// Returns the encoded parts of a range delete, each with the timestamp after which its history is missing.
///
/// One subscription that has seen everything suffices. Otherwise the earliest checkpoint counts, since a later one may have
/// been reached without the removed changes.
fn reconcile(copies: &[RangeDelete]) -> Vec<(KeyRange, Option<u64>)> {
    const WHOLE: u64 = u64::MAX;
    let (mut ranks, reverse) = (Checkpoints::default(), |ts| WHOLE - 1 - ts);
    copies.iter().for_each(|copy| ranks.raise(&copy.start, &copy.end, copy.intact_until.map_or(WHOLE, reverse)));
    ranks.iter().map(|(start, end, rank)| (KeyRange { start, end }, (rank != WHOLE).then(|| reverse(rank)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_copy_of_a_delete_makes_up_for_a_scan_that_came_too_late() {
        let copy = |(end, intact_until): (&'static str, _)| RangeDelete {
            end: end.into(),
            ts: 30,
            intact_until,
            ..Default::default()
        };
        let parts = reconcile(&[("z", Some(10)), ("m", None), ("z", Some(20))].map(copy));
        assert_eq!(parts, [(KeyRange::new(b"", b"m"), None), (KeyRange::new(b"m", b"z"), Some(10))]);
    }
}
