//! Reads the changes of flushes. The blocking pool checks and decodes the files.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use backup_log::{DataFile, Flush, FlushId, MetadataName, RangeDelete, read_rows};
use base::KeyRange;
use executor::Class;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use proto::backup::{DataFileGroup, DataFileInfo};
use proto::cdcpb::event::Row;

use super::Log;
use super::files::{FILES_IN_FLIGHT, in_file, read_file, read_sealed};
use super::flushes::Flaw;
use crate::{Error, Progress, Result, Unit};

/// Selects the rows that were committed in `(since, to]`.
pub(crate) struct Query<'a> {
    pub(crate) since: u64,
    pub(crate) to: u64,
    /// The parts without a key of these encoded ranges are skipped.
    pub(crate) ranges: &'a [KeyRange],
    /// The files that can be decoded at a time.
    pub(crate) threads: usize,
}

/// Receives rows in any order, and each at least once.
pub(crate) trait Sink {
    type Batch: Send + 'static;

    /// Returns the function that prepares the rows of a file, on the blocking pool.
    fn converter(&self) -> impl Fn(Vec<Row>) -> Result<Self::Batch> + Send + Sync + 'static + use<Self>;

    async fn add(&mut self, batch: Self::Batch) -> Result<()>;
}

/// Discards the rows.
impl Sink for () {
    type Batch = ();

    fn converter(&self) -> impl Fn(Vec<Row>) -> Result<()> + Send + Sync + 'static + use<> {
        |_| Ok(())
    }

    async fn add(&mut self, (): ()) -> Result<()> {
        Ok(())
    }
}

impl Sink for Vec<Row> {
    type Batch = Vec<Row>;

    fn converter(&self) -> impl Fn(Vec<Row>) -> Result<Vec<Row>> + Send + Sync + 'static + use<> {
        Ok
    }

    async fn add(&mut self, batch: Vec<Row>) -> Result<()> {
        self.extend(batch);
        Ok(())
    }
}

impl Query<'_> {
    /// Keeps the parts that may have a selected row, and their long values. Returns the file without its contents, or
    /// `None` if there are no such parts. Takes one of `crcs` for each part.
    fn narrow(&self, mut group: DataFileGroup, crcs: impl Iterator<Item = u32>) -> Option<DataFile> {
        let is_selected = |part: &&DataFileInfo| {
            let overlaps =
                |range: &KeyRange| range.start <= part.end_key && (range.end.is_empty() || part.start_key < range.end);
            self.since < part.max_ts && part.min_ts <= self.to && self.ranges.iter().any(overlaps)
        };
        let owner = |part: &DataFileInfo| (part.region_id, part.table_id);
        let owners: BTreeSet<_> = group.data_files_info.iter().filter(is_selected).map(owner).collect();
        let kept = group.data_files_info.iter().zip(crcs).filter(|(part, _)| owners.contains(&owner(part)));
        let crcs = kept.map(|(_, crc)| crc).collect();
        group.data_files_info.retain(|part| owners.contains(&owner(part)));
        (!owners.is_empty()).then(|| DataFile { group, crcs, ..DataFile::default() })
    }
}

impl Log<'_> {
    /// Returns the rows and the range deletes of `(since, to]`, in any order and each at least once.
    ///
    /// # Errors
    /// [`Error::DamagedLog`] if a file is missing or altered.
    pub async fn changes(&self, since: u64, to: u64, progress: &dyn Progress) -> Result<(Vec<Row>, Vec<RangeDelete>)> {
        let ((names, mut flaws), mut rows, mut deletes) = (self.flushes(since, to).await?, Vec::new(), Vec::new());
        let query = Query { since, to, ranges: &[KeyRange::default()], threads: 1 };
        flaws.extend(self.read(&names, &query, &mut rows, |delete| deletes.push(delete), progress).await?);
        deletes.retain(|delete| since < delete.ts && delete.ts <= to);
        self.refuse_flaws(since, flaws).await.map(|()| (rows, deletes))
    }

    /// Passes on the selected rows and all range deletes of some flushes. Returns the damaged files.
    pub(super) async fn read(
        &self,
        names: &[MetadataName],
        query: &Query<'_>,
        sink: &mut impl Sink,
        mut on_delete: impl FnMut(RangeDelete),
        progress: &dyn Progress,
    ) -> Result<Vec<Flaw>> {
        progress.start("reading log", names.len() as u64, Unit::Flushes);
        let (flaws, convert) = (RefCell::new(Vec::new()), Arc::new(sink.converter()));
        let lists = stream::iter(names).map(async |name| {
            let flush = read_sealed::<Flush>(self.archive, &name.to_string()).await;
            unless_damaged(flush, (name.id, name.min_ts), &flaws).map(|flush| (name.id, flush.unwrap_or_default()))
        });
        let groups = lists.buffer_unordered(FILES_IN_FLIGHT).map_ok(|(id, flush)| {
            progress.advance(1);
            flush.range_deletes.into_iter().for_each(&mut on_delete);
            let mut crcs = flush.crcs.into_iter();
            stream::iter(
                flush
                    .file_groups
                    .into_iter()
                    .filter_map(move |group| Some(Ok::<_, Error>((id, query.narrow(group, &mut crcs)?)))),
            )
        });
        let read = async |(id, file): (FlushId, DataFile)| {
            let (min_ts, convert) = (file.group.min_ts, convert.clone());
            unless_damaged(self.read_data(file, query, move |rows| convert(rows)).await, (id, min_ts), &flaws)
        };
        let mut batches = groups.try_flatten().map_ok(&read).try_buffer_unordered(FILES_IN_FLIGHT.max(query.threads));
        while let Some(batch) = batches.try_next().await? {
            if let Some(batch) = batch.filter(|_| flaws.borrow().is_empty()) {
                sink.add(batch).await?;
            }
        }
        Ok(flaws.take())
    }

    async fn read_data<T: Send + 'static>(
        &self,
        DataFile { mut group, crcs, .. }: DataFile,
        &Query { since, to, .. }: &Query<'_>,
        convert: impl FnOnce(Vec<Row>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let offset = group.data_files_info.iter().map(|part| part.range_offset).min().unwrap_or(0);
        group.data_files_info.iter_mut().for_each(|part| part.range_offset -= offset);
        let length = group.data_files_info.iter().map(|part| part.range_offset + part.range_length).max().unwrap_or(0);
        let contents =
            read_file(self.archive, &group.path, (length < group.length).then_some((offset, length))).await?;
        let (file, is_api_v2, keys) =
            (DataFile { contents, group, crcs }, self.index.is_api_v2, self.archive.log_keys());
        let decode = move || {
            let is_whole = file.contents.len() as u64 == length;
            let rows = if is_whole { read_rows(&file, is_api_v2, &keys) } else { Err(backup_log::Error::Altered) };
            let mut rows = rows.map_err(|error| in_file(&file.group.path, error))?;
            rows.retain(|row| since < row.commit_ts && row.commit_ts <= to);
            convert(rows)
        };
        executor::blocking(Class::Foreground, decode).await
    }
}

fn unless_damaged<T>(
    result: Result<T>,
    (flush, min_ts): (FlushId, u64),
    flaws: &RefCell<Vec<Flaw>>,
) -> Result<Option<T>> {
    let Err(Error::Damaged(damages)) = result else { return result.map(Some) };
    flaws.borrow_mut().extend(damages.into_iter().map(|damage| Flaw { damage, flush, min_ts }));
    Ok(None)
}
