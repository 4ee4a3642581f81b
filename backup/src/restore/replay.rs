//! Rolls a restored backup forward with a log backup.
//!
//! The command reads the whole log before the restore writes anything. It then writes only each key's last change, all
//! at one new timestamp, so neither their order nor GC matters.

use backup_log::{WriteRowsRequest, is_raw_key};
use base::TokenBucket;
use base::codec::memcomparable;
use client::Attempt;
use futures_util::{TryStreamExt as _, stream};
use proto::cdcpb::event::Row;
use proto::import_sstpb::IngestResponse;
use proto::rpc::{self, Channel as _};

use super::Run;
use super::placement::Placement;
use super::sorter::{Sorted, Sorter};
use crate::cluster::call_context;
use crate::log::{Log, gap_range};
use crate::manifest::Manifest;
use crate::range::KeyRange;
use crate::scope::Scope;
use crate::{Archive, Error, Mode, Moment, Progress, Result, Unit};

const WRITE_ROWS: &str = "/basalt.Restore/WriteRows";
const BATCH_BYTES: usize = 1 << 20;

/// The moment to which a restore rolls its backup forward.
pub struct PointInTime {
    /// The place of the log.
    pub log: Archive,
    /// The timestamp; `None` for the end of the log.
    pub to: Option<u64>,
    /// Memory for sorting.
    pub sort_bytes: usize,
}

/// The changes in `(since, to]` of a log.
pub(super) struct Replay<'a> {
    point: &'a PointInTime,
    log: Log<'a>,
    source: Scope,
    since: u64,
    pub(super) to: u64,
    /// When the backup had been read; 0 if `br` has made it.
    finished: u64,
}

impl<'a> Replay<'a> {
    /// Checks that the log continues the backup up to the moment. Adds the keyspaces from after the backup to `manifest`.
    pub(super) async fn open(point: &'a PointInTime, manifest: &mut Manifest, source: &Scope) -> Result<Replay<'a>> {
        let (log, period) = (Log::open(&point.log).await?, manifest.period);
        // A raw backup has no single moment. It is exact only with all writes up to its end.
        let (since, first) = if source.mode == Mode::Raw {
            (period.log_checkpoint, period.finished)
        } else {
            (manifest.meta.end_version, manifest.meta.end_version)
        };
        let (index, to) = (&log.index, point.to.unwrap_or(log.index.checkpoint));
        let refusal = if manifest.meta.cluster_id != index.cluster_id {
            "the backup and the log are of different clusters".into()
        } else if !source.is_versioned() {
            "raw keys have no history under API V1, so the log lacks them".into()
        } else if since < index.since {
            format!(
                "the log starts at {}; use a backup that was begun after that, while the log backup was running",
                Moment(index.since)
            )
        } else if first.max(period.finished) > index.checkpoint {
            // The index may lack a gap from during the backup.
            format!(
                "the log ends at {}, before the backup was finished; use an earlier backup, or wait for the log",
                Moment(index.checkpoint)
            )
        } else if point.to.is_none() && log.has_far_later_files() {
            format!(
                "the log is complete up to {}, but has much later files: its checkpoint lags, \
                 or its latest index is missing; give that timestamp instead of `latest`",
                Moment(index.checkpoint)
            )
        } else if !(first..=index.checkpoint).contains(&to) {
            return Err(Error::OutsideWindow { to: Moment(to), first: Moment(first), last: Moment(index.checkpoint) });
        } else {
            if index.is_api_v2 {
                manifest.keyspaces.get_or_insert_default().extend(index.keyspaces.clone());
            }
            return Ok(Replay { point, log, source: source.clone(), since, to, finished: period.finished });
        };
        Err(Error::Invalid(refusal))
    }

    /// Checks all files, and returns the last change of each selected key under its key in the target.
    pub(super) async fn read(
        &self,
        placement: &Placement,
        chain_start: u64,
        progress: &dyn Progress,
    ) -> Result<Sorted> {
        let full_ts = if chain_start == 0 { self.since } else { chain_start };
        self.source
            .readable_parts(&placement.selected)
            .iter()
            .try_for_each(|range| self.check_complete(range, full_ts))?;
        let mut sorter = Sorter::new(self.point.sort_bytes)?;
        let add = |row: Row| {
            if is_raw_key(self.log.index.is_api_v2, &row.key) != (self.source.mode == Mode::Raw) {
                return Ok(());
            }
            placement.place_key(&row.key)?.map_or(Ok(()), |key| sorter.add(Row { key, ..row }))
        };
        self.log.read(self.since, self.to, progress, add).await?;
        sorter.finish()
    }

    fn check_complete(&self, range: &KeyRange, full_ts: u64) -> Result<()> {
        let (index, stored) = (&self.log.index, range.encode());
        if !index.ranges.iter().any(|logged| KeyRange::new(&logged.start_key, &logged.end_key).covers(range)) {
            return Err(Error::Invalid(format!(
                "the log does not cover all of {range}; select the keys that it was started for"
            )));
        }
        let gaps = index.gaps.iter().filter(|gap| {
            gap.finished > full_ts && base::keys::overlaps(&gap.start, &gap.end, &stored.start, &stored.end)
        });
        // An operation during the backup may have changed what that has read.
        let limits =
            gaps.map(|gap| (if gap.started < self.finished || self.finished == 0 { 0 } else { gap.checkpoint }, gap));
        let Some((limit, gap)) = limits.filter(|(limit, _)| *limit < self.to).min_by_key(|(limit, _)| *limit) else {
            return Ok(());
        };
        let earlier = if limit > self.finished.max(self.since) {
            format!("restore to {} at the latest, ", Moment(limit))
        } else {
            String::new()
        };
        let remedy = format!("{earlier}select other keys, or use a full backup from after {}", Moment(gap.finished));
        Err(Error::Gap { range: gap_range(gap), at: Moment(gap.started), remedy })
    }
}

impl Run<'_> {
    /// Writes the changes above all that was restored so far, and returns their number.
    pub(super) async fn replay(&self, mut changes: Sorted) -> Result<u64> {
        let (ts, limiter) = (self.cluster.timestamp().await?, TokenBucket::new(self.options.bytes_per_second, 0));
        self.progress.start("replaying", changes.unread_bytes(), Unit::Bytes);
        let batches = std::iter::from_fn(|| {
            let (before, rows) = (changes.unread_bytes(), changes.next_batch(BATCH_BYTES));
            rows.map(|rows| (!rows.is_empty()).then(|| (rows, before - changes.unread_bytes()))).transpose()
        });
        let write = async |(mut rows, bytes): (Vec<Row>, u64)| {
            executor::sleep(limiter.take(executor::now(), bytes)).await;
            rows.iter_mut().for_each(|row| (row.start_ts, row.commit_ts) = (ts, ts));
            let mut rest = &rows[..];
            while !rest.is_empty() {
                rest = &rest[self.cluster.retry("replay the log", async || self.write_rows(rest).await).await?..];
            }
            self.progress.advance(bytes);
            Ok(rows.len() as u64)
        };
        stream::iter(batches)
            .map_ok(&write)
            .try_buffer_unordered(self.concurrency)
            .try_fold(0, async |sum, count| Ok(sum + count))
            .await
    }

    /// Writes the rows that are in the region of the first, and returns their number.
    pub(super) async fn write_rows(&self, rows: &[Row]) -> Attempt<usize> {
        let region = self.cluster.locate(&memcomparable(&rows[0].key)).await?;
        let count =
            rows.partition_point(|row| region.range.end.is_empty() || memcomparable(&row.key) < region.range.end);
        let request =
            WriteRowsRequest { context: Some(self.cluster.context(&region, &rows[0].key)), rows: rows[..count].into() };
        let channel = self.cluster.channel(region.leader.store_id).await?;
        let response: IngestResponse =
            rpc::decode(channel.unary(WRITE_ROWS, call_context(), rpc::encode(&request)).await?)?;
        client::check(response.error).map(|()| count)
    }
}
