//! Deletes the oldest files of a log, which may be running.

use backup_log::{CHECKPOINT_DIR, FlushId, GAPS_DIR, INDEX_DIR, Index, METADATA_DIR, TRUNCATION_SUFFIX, seal};
use base::TimeStamp;
use external_storage::Span;

use super::files::checkpoints;
use super::{Log, Window};
use crate::manifest::Manifest;
use crate::{Archive, Error, Moment, Progress, Result, Unit};

impl Log<'_> {
    /// Returns the moment after which a full backup needs the log.
    pub async fn needed_by(&self, backup: &Archive) -> Result<u64> {
        let manifest = Manifest::load(backup).await?;
        if manifest.meta.start_version != 0 {
            return Err(Error::Invalid(format!("{backup} is incremental; name the full backup before it")));
        }
        Window::of(self, &manifest).map(|window| window.since)
    }

    /// Removes the files that only backups from before `until` need. Returns the number and size of those with changes.
    pub async fn truncate(&self, until: u64, progress: &dyn Progress) -> Result<(u64, u64)> {
        if until > self.index.checkpoint {
            let end = Moment(self.index.checkpoint);
            return Err(Error::Invalid(format!("--until must not be after the end of the log, {end}")));
        } else if until < self.index.since {
            progress.note(&format!("warning: {} is before the start of the log", Moment(until)));
        }
        let (since, up_to) =
            (until.max(self.index.since), |directory, name| Span { before: format!("{name}~"), ..Span::of(directory) });
        let listed = self.list_flushes(up_to(METADATA_DIR, since.to_string())).await?;
        let mut flushes = self.truncated.clone();
        // A crash or a failed start leaves flushes that no index counts.
        flushes.extend(
            self.index.flushes.keys().copied().chain(listed.keys().map(|id| id.writer)).map(|writer| (writer, 0)),
        );
        for (writer, removed) in &mut flushes {
            *removed = self.first_after(*writer, since, &listed, [&self.index].into_iter());
        }
        let (path, truncation) =
            (format!("{INDEX_DIR}{since}{TRUNCATION_SUFFIX}"), Index { since, flushes, ..Default::default() });
        Box::pin(self.archive.check_storage_class()).await?;
        // No restore needs this file, and it is as young as any that goes. A bucket that retains it keeps its window.
        if let Some(ts) = checkpoints(self.archive, 0, since).await?.pop() {
            self.archive.storage.delete(&Index::checkpoint_path(ts)).await?;
        }
        // The window shrinks first, so an interrupted run leaves only surplus files.
        self.archive.storage.put(&path, seal(&path, &truncation)).await?;
        let is_removed = |id: &FlushId| truncation.flushes.get(&id.writer).is_some_and(|kept| id.number < *kept);
        let is_old = |name: &str| FlushId::of(name).as_ref().is_some_and(is_removed);
        progress.start("deleting", listed.keys().filter(|id| is_removed(id)).count() as u64, Unit::Flushes);
        let time = jiff::Timestamp::from_millisecond(TimeStamp(since).millis() as i64).unwrap_or_default();
        let data = self.delete(up_to("v1/", time.strftime("%Y%m%d/%H").to_string()), is_old, |_| {}).await?;
        let metadata =
            self.delete(up_to(METADATA_DIR, since.to_string()), is_old, |count| progress.advance(count)).await?;
        let is_earlier = |name: &str| {
            let ts = name.strip_circumfix(INDEX_DIR, TRUNCATION_SUFFIX).and_then(|ts| ts.parse().ok());
            ts.or_else(|| Index::checkpoint_of(name)).or_else(|| Index::date_of(name)).is_some_and(|ts| ts < since)
        };
        self.delete(up_to(CHECKPOINT_DIR, format!("{since:020}")), is_earlier, |_| {}).await?;
        self.delete(Span::of(INDEX_DIR), is_earlier, |_| {}).await?;
        self.delete(up_to(GAPS_DIR, format!("{since:020}")), |name| name.ends_with(".gaps"), |_| {}).await?;
        Ok((data.0 + metadata.0, data.1 + metadata.1))
    }

    /// Returns the number and the size of the deleted files.
    async fn delete(&self, span: Span, is_old: impl Fn(&str) -> bool, on_page: impl Fn(u64)) -> Result<(u64, u64)> {
        let (mut listing, mut files, mut bytes) = (self.archive.storage.list_in(span).await?, 0, 0);
        while let Some(mut page) = listing.next().await? {
            page.retain(|file| is_old(&file.name));
            self.archive.storage.delete_all(&page.iter().map(|file| &file.name[..]).collect::<Vec<_>>()).await?;
            on_page(page.len() as u64);
            (files, bytes) = (files + page.len() as u64, bytes + page.iter().map(|file| file.size).sum::<u64>());
        }
        Ok((files, bytes))
    }
}
