//! Reads and truncates the files of a native log. The task may be running meanwhile.

use std::collections::BTreeMap;

use backup_log::{
    DataFile, FlushId, Gap, INDEX_DIR, INDEX_SUFFIX, Index, Keys, MetadataName, TRUNCATION_SUFFIX, read_rows, seal,
    unseal,
};
use base::TimeStamp;
use base::codec::decode_memcomparable;
use bytes::Bytes;
use client::{Backoff, KeyRange};
use external_storage::{Entry, ErrorKind};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use proto::backup::{DataFileGroup, Metadata};
use proto::cdcpb::event::Row;

use crate::{Archive, Damage, Error, Moment, Progress, Result, Unit};

/// Most files are small, so their latency counts.
const FILES_IN_FLIGHT: usize = 16;
/// A log has so many files that some reads fail.
const READ_RETRIES: usize = 4;
const DAMAGES_MAX: usize = 20;
const FAR_LATER: TimeStamp = TimeStamp::from_millis(300_000);

/// The files of a log up to its checkpoint.
pub struct Log<'a> {
    /// The latest index, whose `since` follows the truncations.
    pub index: Index,
    archive: &'a Archive,
    /// The number of each writer's flushes that were removed.
    truncated: BTreeMap<u64, u64>,
    /// The metadata files.
    flushes: BTreeMap<FlushId, MetadataName>,
    files: Vec<Entry>,
}

impl<'a> Log<'a> {
    /// Reads the index, and lists the files.
    pub async fn open(archive: &'a Archive) -> Result<Log<'a>> {
        let indexes = read_indexes(archive, &list(archive).await?, INDEX_SUFFIX).await?;
        let absent =
            || Error::Invalid(format!("{archive} holds no log, one whose start was interrupted, or one of `br log`"));
        let mut index = indexes.into_iter().max_by_key(|index| index.checkpoint).ok_or_else(absent)?;
        // Only a listing from after the index has all its flushes.
        let files = list(archive).await?;
        let truncation =
            read_indexes(archive, &files, TRUNCATION_SUFFIX).await?.into_iter().max_by_key(|index| index.since);
        let Index { since, flushes: truncated, .. } = truncation.unwrap_or_default();
        index.since = index.since.max(since);
        let flushes =
            files.iter().filter_map(|file| MetadataName::parse(&file.name)).map(|name| (name.id, name)).collect();
        Ok(Log { index, archive, truncated, flushes, files })
    }

    pub(crate) fn has_far_later_files(&self) -> bool {
        self.flushes.values().any(|name| name.max_ts.saturating_sub(FAR_LATER.0) > self.index.checkpoint)
    }

    /// Passes on each row that was committed in `(since, to]`, in any order and at least once.
    ///
    /// # Errors
    /// [`Error::Damaged`] if a file is missing or altered.
    pub async fn read(
        &self,
        since: u64,
        to: u64,
        progress: &dyn Progress,
        mut visit: impl FnMut(Row) -> Result<()>,
    ) -> Result<()> {
        let (needed, keys) = (self.flushes_within(since, to)?, self.archive.log_keys());
        let is_needed = |file: &&Entry| {
            file.name.ends_with(".log") && FlushId::of(&file.name).is_some_and(|id| needed.contains_key(&id))
        };
        progress.start("reading log", self.files.iter().filter(is_needed).map(|file| file.size).sum(), Unit::Bytes);
        let lists = stream::iter(needed.values())
            .map(async |name| read_sealed::<Metadata>(self.archive, &name.to_string()).await);
        let groups = lists
            .buffer_unordered(FILES_IN_FLIGHT)
            .map_ok(|metadata| stream::iter(metadata.file_groups).map(Ok::<_, Error>))
            .try_flatten();
        let mut files =
            groups.map_ok(|group| self.read_data(group, &keys, progress)).try_buffer_unordered(FILES_IN_FLIGHT);
        while let Some(rows) = files.try_next().await? {
            rows.into_iter().filter(|row| since < row.commit_ts && row.commit_ts <= to).try_for_each(&mut visit)?;
        }
        Ok(())
    }

    /// Removes the files that only backups from before `until` need. Returns their number and size.
    pub async fn truncate(&self, until: u64, progress: &dyn Progress) -> Result<(u64, u64)> {
        if until > self.index.checkpoint {
            return Err(Error::Invalid(format!(
                "--until must not be after the end of the log, {}",
                Moment(self.index.checkpoint)
            )));
        }
        let (since, storage) = (until.max(self.index.since), &self.archive.storage);
        let counted = self.index.flushes.keys().map(|writer| (*writer, self.first_after(*writer, since)));
        // A crash or a failed start leaves flushes that no index counts.
        let listed =
            self.flushes.values().filter(|name| name.max_ts <= since).map(|name| (name.id.writer, name.id.number + 1));
        let mut flushes = self.truncated.clone();
        for (writer, removed) in counted.chain(listed) {
            flushes.entry(writer).and_modify(|count| *count = removed.max(*count)).or_insert(removed);
        }
        let (path, truncation) =
            (format!("{INDEX_DIR}{since}{TRUNCATION_SUFFIX}"), Index { since, flushes, ..Default::default() });
        // The window shrinks first, so an interrupted run leaves only surplus files.
        storage.put(&path, seal(&path, &truncation)).await?;
        let is_old = |file: &&Entry| match FlushId::of(&file.name) {
            Some(id) => truncation.flushes.get(&id.writer).is_some_and(|kept| id.number < *kept),
            None => is_index(file, TRUNCATION_SUFFIX) && file.name != path,
        };
        let old: Vec<&Entry> = self.files.iter().filter(is_old).collect();
        let bytes = old.iter().map(|file| file.size).sum();
        progress.start("deleting", bytes, Unit::Bytes);
        let deletions =
            stream::iter(&old).map(async |file| storage.delete(&file.name).await.map(|()| progress.advance(file.size)));
        deletions.buffer_unordered(FILES_IN_FLIGHT).try_collect::<()>().await?;
        Ok((old.len() as u64, bytes))
    }

    /// Returns the number of a writer's first flush that may have a commit after `ts`, which is in the window.
    fn first_after(&self, writer: u64, ts: u64) -> u64 {
        let count = self.index.flushes[&writer];
        if self.index.highest.get(&writer).is_some_and(|highest| *highest <= ts) {
            return count;
        }
        let mut listed = self.flushes.range(FlushId { writer, number: 0 }..FlushId { writer, number: count });
        let after_old = listed.rfind(|(_, name)| name.max_ts <= ts).map(|(id, _)| id.number + 1);
        after_old.max(self.truncated.get(&writer).copied()).unwrap_or(0)
    }

    fn flushes_within(&self, since: u64, to: u64) -> Result<BTreeMap<FlushId, MetadataName>> {
        let ids = self.index.flushes.iter().flat_map(|(&writer, count)| {
            (self.first_after(writer, since)..*count).map(move |number| FlushId { writer, number })
        });
        let missing = ids.clone().filter(|id| !self.flushes.contains_key(id)).take(DAMAGES_MAX);
        let damages: Vec<_> = missing.map(|id| Damage::Missing { name: MetadataName::pattern(id) }).collect();
        if !damages.is_empty() {
            return Err(Error::Damaged(damages));
        }
        Ok(ids.map(|id| (id, self.flushes[&id])).filter(|(_, name)| name.min_ts <= to).collect())
    }

    async fn read_data(&self, group: DataFileGroup, keys: &Keys, progress: &dyn Progress) -> Result<Vec<Row>> {
        let file = DataFile { contents: read_file(self.archive, &group.path).await?, group };
        progress.advance(file.group.length);
        let is_whole = file.contents.len() as u64 == file.group.length;
        let rows =
            if is_whole { read_rows(&file, self.index.is_api_v2, keys) } else { Err(backup_log::Error::Altered) };
        rows.map_err(|error| in_file(&file.group.path, error))
    }
}

/// Describes the user keys of a gap.
pub fn gap_range(gap: &Gap) -> String {
    let decode = |bound: &Bytes| decode_memcomparable(bound).unwrap_or_else(|_| (bound.to_vec(), bound.len()));
    let ((start, _), (mut end, used)) = (decode(&gap.start), decode(&gap.end));
    end.extend((used < gap.end.len()).then_some(0));
    KeyRange::new(&start, &end).to_string()
}

async fn list(archive: &Archive) -> Result<Vec<Entry>> {
    let (mut listing, mut files) = (archive.storage.list().await?, Vec::new());
    while let Some(page) = listing.next().await? {
        files.extend(page);
    }
    Ok(files)
}

fn is_index(file: &Entry, suffix: &str) -> bool {
    file.name.starts_with(INDEX_DIR) && file.name.ends_with(suffix)
}

async fn read_indexes(archive: &Archive, files: &[Entry], suffix: &str) -> Result<Vec<Index>> {
    let reads = stream::iter(files.iter().filter(|file| is_index(file, suffix)))
        .map(|file| read_sealed::<Index>(archive, &file.name));
    reads.buffered(FILES_IN_FLIGHT).try_collect().await
}

async fn read_sealed<M: prost::Message + Default>(archive: &Archive, name: &str) -> Result<M> {
    unseal(name, &read_file(archive, name).await?).map_err(|error| in_file(name, error))
}

async fn read_file(archive: &Archive, name: &str) -> Result<Bytes> {
    let (mut backoff, mut retries) = (Backoff::default(), 0..READ_RETRIES);
    loop {
        match archive.read(name).await {
            Err(Error::Storage(error)) if error.kind() == ErrorKind::Unavailable && retries.next().is_some() => {
                backoff.wait().await
            }
            result => return result?.ok_or_else(|| Error::Damaged(vec![Damage::Missing { name: name.into() }])),
        }
    }
}

fn in_file(name: &str, error: backup_log::Error) -> Error {
    match error {
        backup_log::Error::Altered => Error::Damaged(vec![Damage::Altered { name: name.into() }]),
        error => error.into(),
    }
}
