//! Reads what a log adds to a backup. The command does so before the restore writes anything.

use std::sync::Arc;
use std::time::Duration;

use backup_log::{Checkpoints, is_raw_key};
use bytes::Bytes;
use client::runs::{Merge, SortedRun};
use proto::cdcpb::event::Row;

use super::placement::Placement;
use super::record::Record;
use super::sorter::Sorter;
use crate::log::{Log, Query, Sink, Window};
use crate::manifest::Manifest;
use crate::scope::Scope;
use crate::{Archive, Error, Mode, Moment, Obstacle, Progress, Result};
use base::KeyRange;

/// The moment to which a restore rolls its backup forward.
pub struct PointInTime {
    /// The place of the log.
    pub log: Archive,
    /// The timestamp; `None` for the end of the log.
    pub to: Option<u64>,
    /// Leaves the keys alone that cannot be restored to that moment.
    pub skips_gaps: bool,
    /// Memory for sorting.
    pub sort_bytes: usize,
    /// The threads of the blocking pool; at least 1.
    pub threads: usize,
    /// How long GC stays held back after an interruption, so that the restore can be resumed.
    pub gc_ttl: Duration,
}

/// A log that continues the backup up to a moment.
pub(super) struct Continuation<'a> {
    point: &'a PointInTime,
    log: Log<'a>,
    pub(super) to: u64,
}

/// The difference between the backup and the moment, in the keys of the target.
pub(super) struct Changes {
    /// The last change of each key from `first_key` on.
    pub(super) rows: Merge,
    pub(super) first_key: Bytes,
    /// Ranges in order, each with the timestamp up to which its rows are void.
    pub(super) void: Vec<(KeyRange, u64)>,
    /// The ranges whose keys of the backup are gone, in order.
    pub(super) deleted: Vec<KeyRange>,
    pub(super) split_keys: Vec<Bytes>,
}

/// Moves rows to their keys in the target, and sorts them.
struct Collector {
    sorter: Sorter,
    placement: Arc<Placement>,
    first_key: Bytes,
    is_api_v2: bool,
    is_raw: bool,
}

impl Sink for Collector {
    type Batch = SortedRun;

    fn converter(&self) -> impl Fn(Vec<Row>) -> Result<SortedRun> + Send + Sync + 'static + use<> {
        let (placement, first_key) = (self.placement.clone(), self.first_key.clone());
        let Collector { is_api_v2, is_raw, .. } = *self;
        move |mut rows| {
            let mut result = Ok(());
            rows.retain_mut(|row| {
                is_raw_key(is_api_v2, &row.key) == is_raw
                    && placement.place_key(&mut row.key).map_err(|error| result = Err(error)) == Ok(true)
                    && (first_key.is_empty() || row.key >= first_key)
            });
            result.map(|()| SortedRun::of(&rows))
        }
    }

    async fn add(&mut self, run: SortedRun) -> Result<()> {
        self.sorter.add(run).await
    }
}

impl<'a> Continuation<'a> {
    /// Checks the moment. Adds the keyspaces from after the backup to `manifest`.
    pub(super) async fn open(
        point: &'a PointInTime,
        manifest: &mut Manifest,
        progress: &dyn Progress,
    ) -> Result<Continuation<'a>> {
        let log = Log::open(&point.log).await?;
        let (first, last) = (Window::of(&log, manifest)?.first, log.index.checkpoint);
        let to = if let Some(to) = point.to { to } else { log.latest(progress).await? };
        if !(first..=last).contains(&to) {
            return Err(Error::OutsideWindow { to: Moment(to), first: Moment(first), last: Moment(last) });
        }
        if log.index.is_api_v2 {
            manifest.keyspaces.get_or_insert_default().extend(log.index.keyspaces.clone());
        }
        Ok(Continuation { point, log, to })
    }

    /// Checks all files, and returns the changes that `record` still needs. Also returns the source's ranges that are
    /// skipped, and takes them out of `placement`.
    pub(super) async fn read(
        &self,
        (manifest, source): (&Manifest, &Scope),
        placement: &mut Placement,
        record: &Record,
        progress: &dyn Progress,
    ) -> Result<(Changes, Vec<KeyRange>)> {
        let (window, ranges) = (
            Window::of(&self.log, manifest)?.after_chain(record.chain_start)?,
            source.readable_parts(&placement.selected),
        );
        ranges.iter().try_for_each(|range| self.check_logged(range))?;
        if window.starts_before_log() {
            progress.note(
                "warning: the log begins after the full backup; range deletes and flashbacks in between may be missing",
            );
        }
        let admit = |found: Vec<Obstacle>| {
            if self.point.skips_gaps { Ok(found) } else { window.refuse(&found).map(|()| found) }
        };
        let gaps = admit(window.gaps(&ranges, self.to).await?.into_iter().filter(|gap| self.to < gap.until).collect())?;
        let (first_key, PointInTime { sort_bytes, threads, .. }) =
            (record.next_key.clone().unwrap_or_default(), self.point);
        let rest = placement.sources_from(&first_key);
        let unread: Vec<_> = ranges.iter().filter_map(|range| Some(range.intersect(&rest)?.encode())).collect();
        let mut collector = Collector {
            sorter: Sorter::new(*sort_bytes, *threads),
            placement: Arc::new(placement.clone()),
            first_key: first_key.clone(),
            is_api_v2: self.log.index.is_api_v2,
            is_raw: source.mode == Mode::Raw,
        };
        let query = Query { since: window.since, to: self.to, ranges: &unread, threads: *threads };
        let (deletes, lost) = window.read(&query, &ranges, &mut collector, progress).await?;
        let skipped = base::KeySet::union(gaps.into_iter().chain(admit(lost)?).map(|obstacle| obstacle.range));
        let deletes = deletes.iter().filter_map(|(start, end, ts)| Some((KeyRange { start, end }.user_keys()?, ts)));
        let mut void = Checkpoints::default();
        for (range, ts) in deletes.chain(skipped.iter().map(|range| (range.clone(), u64::MAX))) {
            placement.targets_of(&range).for_each(|target| void.raise(&target.start, &target.end, ts));
        }
        placement.remove(&skipped);
        let void: Vec<_> = void.iter().map(|(start, end, ts)| (KeyRange { start, end }, ts)).collect();
        let deleted = base::KeySet::union(void.iter().filter(|(_, ts)| *ts <= self.to).map(|(range, _)| range.clone()));
        let (rows, split_keys) = collector.sorter.finish().await?;
        Ok((Changes { rows, first_key, void, deleted, split_keys }, skipped))
    }

    fn check_logged(&self, range: &KeyRange) -> Result<()> {
        if self.log.index.ranges.iter().any(|logged| KeyRange::new(&logged.start_key, &logged.end_key).covers(range)) {
            return Ok(());
        }
        Err(Error::Invalid(format!("the log does not cover all of {range}; select the keys that it was started for")))
    }
}
