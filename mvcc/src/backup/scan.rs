//! Walks the versions of consecutive keys for a backup.

use bytes::Bytes;

use super::{Entry, RawSelection, Sink, TxnSelection};
use crate::kinds::is_transactional;
use crate::raw::{RawMode, Step};
use crate::step::step_bytes;
use crate::txn::{LongValues, Reader, STEPS_BEFORE_SEEK, TimeStamp, key};
use crate::{Cf, Cursor, ReadError, ReadView};

/// The data that a backup copies.
#[derive(Clone, Copy, Debug)]
pub enum Selection {
    /// Write records and their values.
    Txn(TxnSelection),
    /// Raw entries.
    Raw(RawSelection),
}

impl Selection {
    /// Returns the raw format that has the same stored keys. Those of API V2 are laid out like transactional keys.
    pub fn key_format(self) -> RawMode {
        match self {
            Selection::Txn(_) => RawMode::V2,
            Selection::Raw(raw) => raw.reader.mode,
        }
    }
}

/// What the versions that have been read say about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// An older version decides.
    Pending,
    /// The last version was above this timestamp, at or below which the deciding one lies.
    TooNew(TimeStamp),
    /// The older versions do not matter.
    Finished,
}

/// A scan in progress. It opens its cursors at the start and keeps them, so that the engine keeps the files that they
/// read: compaction filters and the removal of whole files ignore snapshots.
pub struct BackupScan<V: ReadView> {
    view: V,
    selection: Selection,
    skips_transactions: bool,
    upper: Vec<u8>,
    entries: V::Cursor,
    /// The cursor over the long values of a transactional backup.
    values: Option<V::Cursor>,
    /// The key of the last entry, without its timestamp.
    current: Vec<u8>,
    /// The number of its versions that have been read.
    versions: u64,
    progress: Progress,
}

impl<V: ReadView> BackupScan<V> {
    /// Starts a scan of the stored keys in `[lower, upper)`. An empty `upper` is unbounded. The scan ignores locks.
    ///
    /// # Errors
    /// If the view fails.
    pub fn new(view: V, (lower, upper): (&[u8], &[u8]), selection: Selection) -> Result<BackupScan<V>, ReadError> {
        let (entries, values) = match selection {
            Selection::Txn(_) => (view.cursor(Cf::Write, lower, upper)?, Some(view.cursor(Cf::Default, lower, upper)?)),
            Selection::Raw(raw) => (view.cursor(raw.reader.cf, lower, upper)?, None),
        };
        let (upper, current) = (upper.to_vec(), lower.to_vec());
        let (skips_transactions, progress) = (false, Progress::Pending);
        Ok(BackupScan { view, selection, skips_transactions, upper, entries, values, current, versions: 0, progress })
    }

    /// Makes a raw scan leave out the records and values of transactions, which only API V1 stores among raw keys.
    #[must_use]
    pub fn without_transactions(self) -> BackupScan<V> {
        BackupScan { skips_transactions: self.selection.key_format() == RawMode::V1, ..self }
    }

    /// Reads at most `entries` entries, and passes the selected ones to `sink`. Stops early if they are large.
    ///
    /// # Errors
    /// If the view or the sink fails, or an entry is malformed. The scan cannot continue.
    pub fn step<S: Sink>(&mut self, entries: u64, sink: &mut S) -> Result<Step, S::Error> {
        let (reader, format) = (Reader::new(&self.view), self.selection.key_format());
        let mut values = LongValues::new(&mut self.values, false, &self.upper);
        let mut sink = Metered { sink, bytes: 0 };
        for _ in 0..entries {
            let visit = |stored_key: &[u8], stored: &[u8]| -> Result<Progress, S::Error> {
                let key = format.version_prefix(stored_key);
                if *key != *self.current {
                    key.clone_into(&mut self.current);
                    (self.versions, self.progress) = (0, Progress::Pending);
                }
                self.versions += 1;
                sink.bytes += stored.len();
                match self.selection {
                    _ if self.progress == Progress::Finished => Ok(Progress::Finished),
                    Selection::Txn(txn) => txn.visit((&reader, &mut values), (stored_key, stored), &mut sink),
                    Selection::Raw(raw)
                        if self.skips_transactions && is_transactional(&self.view, raw.reader.cf, stored_key)? =>
                    {
                        Ok(Progress::Finished)
                    }
                    Selection::Raw(raw) => raw.visit((stored_key, stored), &mut sink).map(|()| Progress::Finished),
                }
            };
            let Some(progress) = self.entries.next_with(visit)? else { return Ok(Step::Done) };
            self.progress = progress?;
            match self.progress {
                _ if self.versions < STEPS_BEFORE_SEEK => {}
                Progress::Pending => {}
                Progress::TooNew(ts) => self.entries.seek(&key::versioned(&self.current, ts))?,
                Progress::Finished => self.entries.seek(&[&self.current, format.past_versions()].concat())?,
            }
            if sink.bytes + values.skipped_bytes() >= step_bytes(entries) {
                break;
            }
        }
        Ok(Step::More)
    }

    /// Returns the user key that divides the entries that the sink has received from the remaining ones: the next key
    /// that the scan will examine. `None` if there is none.
    ///
    /// # Errors
    /// If the view fails or the key is malformed.
    pub fn next_key(&mut self) -> Result<Option<Bytes>, ReadError> {
        let format = self.selection.key_format();
        let suffix = if self.progress == Progress::Finished { format.past_versions() } else { &[] };
        let position = [&self.current, suffix].concat();
        self.entries.seek(&position)?;
        let next = self.entries.next_with(|stored_key, _| format.decode_key(stored_key).map(|key| key.to_vec()))?;
        self.entries.seek(&position)?;
        let malformed = || ReadError::Failed("a stored key is malformed".into());
        next.map(|key| key.map(Bytes::from).ok_or_else(malformed)).transpose()
    }
}

/// Counts the bytes that a step has read and written.
struct Metered<'a, S> {
    sink: &'a mut S,
    bytes: usize,
}

impl<S: Sink> Sink for Metered<'_, S> {
    type Error = S::Error;

    #[inline]
    fn put(&mut self, entry: Entry<'_>) -> Result<(), S::Error> {
        self.bytes += entry.key.len() + entry.value.len();
        self.sink.put(entry)
    }
}
