//! Finds the flushes of a period, and the last moment that needs no damaged one.
//!
//! The checkpoint files around the period count each writer's flushes. A listing can therefore begin with the names that
//! are likely, and widen only if one is not among them.

use std::collections::BTreeMap;

use backup_log::{Flush, FlushId, Index, METADATA_DIR, MetadataName};
use base::TimeStamp;
use external_storage::Span;

use super::Log;
use super::files::{checkpoints, list, read_if_intact, read_sealed};
use crate::{Damage, Error, Moment, Result};

const MINUTE: u64 = TimeStamp::from_millis(60_000).0;
/// How far the listings of metadata reach beyond a period, before all of it is listed.
const MARGINS: [u64; 3] = [10 * MINUTE, 150 * MINUTE, 1500 * MINUTE];
/// The longest flush interval, with some lag.
pub(super) const CHECKPOINT_DISTANCE: u64 = 70 * MINUTE;
pub(super) const DAMAGES_MAX: usize = 20;

pub(super) type Listed = BTreeMap<FlushId, MetadataName>;

/// A damaged file of a flush.
pub(crate) struct Flaw {
    pub(super) damage: Damage,
    pub(super) flush: FlushId,
    /// Earlier moments do not need the file. It is 0 if unknown.
    pub(super) min_ts: u64,
}

impl Log<'_> {
    /// Returns the flushes that tell anything about `(since, until]`, and each writer's first missing ones.
    pub(super) async fn flushes(&self, since: u64, until: u64) -> Result<(Vec<MetadataName>, Vec<Flaw>)> {
        let end = self.checkpoint_from(until, &[2 * MINUTE, CHECKPOINT_DISTANCE, u64::MAX]).await?;
        let (end, mut starts, mut margins) = (end.as_ref().unwrap_or(&self.index), Vec::new(), MARGINS.into_iter());
        loop {
            let (mut span, margin) = (Span::of(METADATA_DIR), margins.next());
            if let Some(margin) = margin {
                (span.after, span.before) =
                    (since.saturating_sub(margin).to_string(), end.checkpoint.saturating_add(margin).to_string());
                starts.extend(self.checkpoint_from(since.saturating_sub(margin / 2), &[margin / 2]).await?);
            }
            let (listed, mut names, mut flaws) = (self.list_flushes(span).await?, Vec::new(), Vec::new());
            for (&writer, &count) in &end.flushes {
                let first = self.first_after(writer, since, &listed, starts.iter().chain([end]));
                let first = self.skip_removed(FlushId { writer, number: first }, since, &listed).await?;
                let ids = (first..count).map(|number| FlushId { writer, number });
                names.extend(ids.clone().filter_map(|id| listed.get(&id)).filter(|name| name.min_ts <= until));
                let missing =
                    |flush| Flaw { damage: Damage::Missing { name: MetadataName::pattern(flush) }, flush, min_ts: 0 };
                flaws.extend(ids.filter(|id| !listed.contains_key(id)).take(DAMAGES_MAX).map(missing));
            }
            if flaws.is_empty() || margin.is_none() {
                return Ok((names, flaws));
            }
        }
    }

    /// Skips the missing flushes from `first` on if the next one says that they ended by `since`. A copy that was made
    /// during a truncation may lack both them and its record.
    async fn skip_removed(&self, first: FlushId, since: u64, listed: &Listed) -> Result<u64> {
        let next = listed.range(first..).next().filter(|(id, _)| id.writer == first.writer && **id != first);
        let Some((id, name)) = next else { return Ok(first.number) };
        match read_sealed::<Flush>(self.archive, &name.to_string()).await {
            Ok(Flush { earlier_max_ts: Some(ts), .. }) if ts <= since => Ok(id.number),
            Ok(_) | Err(Error::Damaged(_)) => Ok(first.number),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn list_flushes(&self, span: Span) -> Result<Listed> {
        let names = list(self.archive, span, |name| MetadataName::parse(&name)).await?;
        Ok(names.into_iter().map(|name| (name.id, name)).collect())
    }

    /// Returns the number of a writer's first flush that may have a change after `ts`, which is in the window.
    pub(super) fn first_after<'a>(
        &self,
        writer: u64,
        ts: u64,
        listed: &Listed,
        indexes: impl Iterator<Item = &'a Index>,
    ) -> u64 {
        let older = indexes.filter(|index| index.highest.get(&writer).is_some_and(|highest| *highest <= ts));
        let mut own = listed.range(FlushId { writer, number: 0 }..FlushId { writer, number: u64::MAX });
        let after_old = own.rfind(|(_, name)| name.max_ts <= ts).map(|(id, _)| id.number + 1);
        let counts = older.filter_map(|index| index.flushes.get(&writer)).chain(self.truncated.get(&writer));
        counts.copied().chain(after_old).max().unwrap_or(0)
    }

    /// Returns the first intact checkpoint file from `ts` on and before the index. Searches ever longer `distances`.
    pub(super) async fn checkpoint_from(&self, ts: u64, distances: &[u64]) -> Result<Option<Index>> {
        let mut first = ts;
        for end in distances.iter().map(|distance| ts.saturating_add(*distance).min(self.index.checkpoint)) {
            if first >= end {
                break;
            }
            for checkpoint in checkpoints(self.archive, std::mem::replace(&mut first, end), end).await? {
                if let Some(index) = read_if_intact(self.archive, &Index::checkpoint_path(checkpoint)).await? {
                    return Ok(Some(index));
                }
            }
        }
        Ok(None)
    }

    /// Returns the last moment that needs none of the damaged files, if one is at or after `first`.
    pub(super) async fn last_intact(&self, first: u64, flaws: &[Flaw]) -> Result<Option<u64>> {
        let mut last = flaws.iter().map(|flaw| flaw.min_ts.saturating_sub(1)).fold(self.index.checkpoint, u64::min);
        let mut rest = checkpoints(self.archive, first.max(last), self.index.checkpoint).await?;
        while !rest.is_empty() {
            let middle = rest.len() / 2;
            let ts = rest.remove(middle);
            let Some(index) = read_if_intact(self.archive, &Index::checkpoint_path(ts)).await? else { continue };
            if flaws
                .iter()
                .any(|flaw| flaw.min_ts <= ts && index.flushes.get(&flaw.flush.writer) > Some(&flaw.flush.number))
            {
                rest.truncate(middle);
            } else {
                (last, rest) = (ts, rest.split_off(middle));
            }
        }
        Ok(Some(last).filter(|last| *last >= first))
    }

    /// Fails if there are flaws, and names the last moment from `first` on that they spare.
    pub(super) async fn refuse_flaws(&self, first: u64, flaws: Vec<Flaw>) -> Result<()> {
        if flaws.is_empty() {
            return Ok(());
        }
        let last = self.last_intact(first, &flaws).await?.map(Moment);
        Err(Error::DamagedLog { damages: flaws.into_iter().take(DAMAGES_MAX).map(|flaw| flaw.damage).collect(), last })
    }
}
