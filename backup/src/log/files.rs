//! Opens a native log. The task may be running meanwhile, and the files may be a copy that was made while it ran.

use std::collections::BTreeMap;

use backup_log::{
    CHECKPOINT_DIR, Gap, INDEX_DIR, INDEX_SUFFIX, Index, LOCK_FILE, METADATA_DIR, MetadataName, TRUNCATION_SUFFIX,
    unseal,
};
use base::KeyRange;
use base::TimeStamp;
use bytes::Bytes;
use client::Backoff;
use external_storage::{ErrorKind, Span};
use futures_util::{StreamExt as _, stream};

use crate::archive::METADATA_BYTES_MAX;
use crate::{Archive, Damage, Error, Moment, Progress, Result};

/// Most files are small, so their latency counts.
pub(super) const FILES_IN_FLIGHT: usize = 16;
/// A log has so many files that some reads fail.
const READ_RETRIES: usize = 4;
/// How many checkpoint files are tried in place of a missing or outdated index.
const SUBSTITUTES_MAX: usize = 4;
const FAR_LATER: TimeStamp = TimeStamp::from_millis(300_000);

/// The files of a log up to its checkpoint.
pub struct Log<'a> {
    /// The latest index, whose `since` follows the truncations.
    pub index: Index,
    pub(super) archive: &'a Archive,
    /// The number of each writer's flushes that were removed.
    pub(super) truncated: BTreeMap<u64, u64>,
    /// The damaged indexes, if one of them may be later.
    pub(super) damages: Vec<Damage>,
}

impl<'a> Log<'a> {
    /// Returns whether a place has a native log.
    pub async fn is_in(archive: &Archive) -> Result<bool> {
        Ok(archive.storage.exists(LOCK_FILE).await?
            || !list(archive, Span::of(INDEX_DIR), |_| Some(())).await?.is_empty())
    }

    /// Reads the index. If the storage sorts and replaces files, its requests do not grow with the log's age.
    pub async fn open(archive: &'a Archive) -> Result<Log<'a>> {
        let is_index = |name: &String| name.ends_with(INDEX_SUFFIX) || name.ends_with(TRUNCATION_SUFFIX);
        let mut names = list(archive, Span::of(INDEX_DIR), |name| Some(name).filter(is_index)).await?;
        let mut dated = Vec::from_iter(names.extract_if(.., |name| Index::date_of(name).is_some()));
        dated.sort_unstable();
        names.extend(dated.into_iter().rev().take(SUBSTITUTES_MAX));
        let read = async |name: &String| (name.ends_with(INDEX_SUFFIX), read_sealed::<Index>(archive, name).await);
        let (mut index, mut truncation, mut damages) = (Index::default(), Index::default(), Vec::new());
        for file in stream::iter(&names).map(read).buffered(FILES_IN_FLIGHT).collect::<Vec<_>>().await {
            match file {
                (true, Ok(next)) => index = std::cmp::max_by_key(index, next, |index| index.checkpoint),
                (true, Err(Error::Damaged(found))) => damages.extend(found),
                // The flushes that a truncation has removed then count as missing.
                (false, Err(Error::Damaged(_))) => {}
                (_, next) => truncation = std::cmp::max_by_key(truncation, next?, |index| index.since),
            }
        }
        let later = checkpoints(archive, index.checkpoint, u64::MAX).await?;
        for ts in later.iter().rev().take(SUBSTITUTES_MAX) {
            if *ts > index.checkpoint {
                index = read_if_intact(archive, &Index::checkpoint_path(*ts))
                    .await?
                    .filter(Index::is_whole)
                    .unwrap_or(index);
            }
        }
        if later.last() == Some(&index.checkpoint) {
            damages.clear();
        }
        if index.checkpoint == 0 {
            let absent = format!("{archive} holds no log, one whose start was interrupted, or one of `br log`");
            return Err(if damages.is_empty() {
                Error::Invalid(absent)
            } else {
                Error::DamagedLog { damages, last: None }
            });
        }
        index.since = index.since.max(truncation.since);
        Ok(Log { index, archive, truncated: truncation.flushes, damages })
    }

    /// Returns the checkpoint, and tells the user about it.
    pub(crate) async fn latest(&self, progress: &dyn Progress) -> Result<u64> {
        let (end, far) = (Moment(self.index.checkpoint), self.index.checkpoint.saturating_add(FAR_LATER.0));
        if !self.damages.is_empty() {
            return Err(Error::DamagedLog { damages: self.damages.clone(), last: Some(end) });
        }
        let span = Span { after: far.to_string(), ..Span::of(METADATA_DIR) };
        let page = self.archive.storage.list_in(span).await?.next().await?.unwrap_or_default();
        progress.note(&format!("note: the latest moment of the log is {end}"));
        if page.iter().filter_map(|file| MetadataName::parse(&file.name)).any(|name| name.max_ts > far) {
            progress.note("warning: the log has much later files; its checkpoint lags, or its latest index is missing");
        }
        Ok(end.0)
    }

    /// Returns the gaps that are `wanted`, with summaries replaced by their details as far as those can be read.
    pub(super) async fn gaps(&self, index: &Index, wanted: impl Fn(&Gap) -> bool) -> Result<Vec<Gap>> {
        let (mut unread, mut gaps) = (index.gaps.clone(), Vec::new());
        while let Some(gap) = unread.pop() {
            if !wanted(&gap) {
                continue;
            }
            match if gap.is_summary() { read_if_intact(self.archive, &gap.details).await? } else { None } {
                Some(details) => unread.extend(details.gaps),
                None => gaps.push(gap),
            }
        }
        Ok(gaps)
    }
}

/// Returns the user keys of a gap, unless it has none.
pub fn gap_range(gap: &Gap) -> Option<KeyRange> {
    let (start, end) = gap.key_bounds();
    KeyRange { start, end }.user_keys()
}

/// Returns what `parse` makes of the names in `span`.
pub(super) async fn list<T>(archive: &Archive, span: Span, parse: impl Fn(String) -> Option<T>) -> Result<Vec<T>> {
    let (mut listing, mut found) = (archive.storage.list_in(span).await?, Vec::new());
    while let Some(page) = listing.next().await? {
        found.extend(page.into_iter().filter_map(|file| parse(file.name)));
    }
    Ok(found)
}

/// Returns the timestamps of the checkpoint files in `[first, end)`, in order.
pub(super) async fn checkpoints(archive: &Archive, first: u64, end: u64) -> Result<Vec<u64>> {
    let span = Span { directory: CHECKPOINT_DIR, after: format!("{first:020}"), before: format!("{end:020}") };
    let mut found = list(archive, span, |name| Index::checkpoint_of(&name)).await?;
    found.sort_unstable();
    Ok(found)
}

pub(super) async fn read_if_intact(archive: &Archive, name: &str) -> Result<Option<Index>> {
    match read_sealed(archive, name).await {
        Err(Error::Damaged(_)) => Ok(None),
        result => result.map(Some),
    }
}

pub(super) async fn read_sealed<M: prost::Message + Default>(archive: &Archive, name: &str) -> Result<M> {
    unseal(name, &read_file(archive, name, None).await?).map_err(|error| in_file(name, error))
}

/// Reads a whole file, or a `section` of it, which is an offset and a length.
pub(super) async fn read_file(archive: &Archive, name: &str, section: Option<(u64, u64)>) -> Result<Bytes> {
    let (mut backoff, mut retries) = (Backoff::default(), 0..READ_RETRIES);
    loop {
        let result = match section {
            Some((offset, length)) => archive.storage.get_range(name, offset, length).await,
            None => archive.storage.get(name, METADATA_BYTES_MAX).await,
        };
        match result.as_ref().map_err(external_storage::Error::kind) {
            Err(ErrorKind::Unavailable) if retries.next().is_some() => backoff.wait().await,
            Err(ErrorKind::NotFound) => return Err(Error::Damaged(vec![Damage::Missing { name: name.into() }])),
            _ => return Ok(result?),
        }
    }
}

pub(super) fn in_file(name: &str, error: backup_log::Error) -> Error {
    match error {
        backup_log::Error::Altered => Error::Damaged(vec![Damage::Altered { name: name.into() }]),
        error => error.into(),
    }
}
