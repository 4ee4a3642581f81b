//! The newest value of each key at a timestamp, as rows, and the rows that turn one such state into another.

use std::iter::Peekable;

use bytes::Bytes;
use mvcc::txn::{TimeStamp, WriteKind, WriteRecord, key};
use mvcc::{Cf, Cursor as _, ReadError, ReadView};
use proto::cdcpb::event::Row;
use proto::cdcpb::event::row::OpType;

use crate::rows::{at_key, commit_row, raw_row};

/// Versions of one key that a scan steps over before it seeks.
const STEPS_BEFORE_SEEK: u32 = 8;
/// What a stored version counts towards the size of a step, besides its bytes.
const VERSION_BYTES: usize = 64;

/// The output of one step of a [`VisibleScan`].
#[derive(Debug, Default)]
pub struct Page {
    /// Puts in key order.
    pub rows: Vec<Row>,
    /// The stored versions that were read.
    pub versions: u64,
    /// The encoded keys of Puts that have no row because their long value is missing.
    pub without_value: Vec<Bytes>,
    /// The user key at which the next step continues; `None` at the end.
    pub next_key: Option<Bytes>,
}

/// Reads the keys of a range at a timestamp. It ignores locks and expiry, so the timestamp must be resolved.
pub struct VisibleScan<V: ReadView> {
    is_raw: bool,
    ts: TimeStamp,
    versions: V::Cursor,
    long_values: V::Cursor,
    /// The version that the last step has read and not used.
    peeked: Option<(Bytes, Bytes)>,
}

impl<V: ReadView> VisibleScan<V> {
    /// Opens the cursors over the encoded range `[start, end)`. `is_raw` selects the raw keys of API V2.
    pub fn new(view: &V, (start, end): (&[u8], &[u8]), is_raw: bool, ts: TimeStamp) -> Result<Self, ReadError> {
        let versions = view.cursor(if is_raw { Cf::Default } else { Cf::Write }, start, end)?;
        Ok(VisibleScan { is_raw, ts, versions, long_values: view.cursor(Cf::Default, start, end)?, peeked: None })
    }

    /// Reads whole keys until it has read about `bytes`. It must not be used after an error.
    pub fn step(&mut self, bytes: usize) -> Result<Page, ReadError> {
        let (mut page, mut read) = (Page::default(), 0);
        while let Some((stored_key, stored)) = self.next_version()? {
            let cf = if self.is_raw { Cf::Default } else { Cf::Write };
            let located = |error| at_key(error, cf, &stored_key);
            let encoded = stored_key.slice_ref(key::split(&stored_key).map_err(located)?.0);
            if read >= bytes.max(1) {
                page.next_key = Some(key::decode(&encoded).map_err(located)?);
                self.peeked = Some((stored_key, stored));
                break;
            }
            self.peeked = Some((stored_key.clone(), stored));
            read += self.read_key(&encoded, &mut page).map_err(located)?;
        }
        Ok(page)
    }

    fn next_version(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        self.peeked.take().map_or_else(|| self.versions.next_entry(), |entry| Ok(Some(entry)))
    }

    /// Passes all versions of a key, and adds its row to `page`. Returns the bytes read.
    fn read_key(&mut self, encoded: &Bytes, page: &mut Page) -> Result<usize, ReadError> {
        let (mut bytes, mut steps, mut is_decided) = (0, 0, false);
        while let Some((stored_key, stored)) = self.next_version()? {
            let (owner, commit_ts) = key::split(&stored_key)?;
            if owner != encoded {
                self.peeked = Some((stored_key, stored));
                break;
            }
            (page.versions, steps) = (page.versions + 1, steps + 1);
            bytes += VERSION_BYTES + stored_key.len() + stored.len();
            if is_decided || commit_ts > self.ts {
                if steps >= STEPS_BEFORE_SEEK {
                    let next = if is_decided { key::after(encoded).into() } else { key::versioned(encoded, self.ts) };
                    self.versions.seek(&next)?;
                }
            } else if self.is_raw {
                is_decided = true;
                page.rows.extend(Some(raw_row(encoded, commit_ts, stored)?).filter(|row| row.op_type() == OpType::Put));
            } else {
                let record = WriteRecord::decode(&stored)?;
                is_decided = record.kind.is_data();
                if record.kind == WriteKind::Put && record.passes_fence(self.ts) {
                    bytes += self.add_put(encoded, commit_ts, record, page)?;
                }
            }
        }
        Ok(bytes)
    }

    /// Returns the size of the long value.
    fn add_put(
        &mut self,
        encoded: &Bytes,
        commit_ts: TimeStamp,
        record: WriteRecord,
        page: &mut Page,
    ) -> Result<usize, ReadError> {
        let row = commit_row(encoded, commit_ts, &record)?;
        if let Some(value) = record.short_value {
            page.rows.push(Row { value, ..row });
            return Ok(0);
        }
        let Some(value) = self.long_value(&key::versioned(encoded, record.start_ts))? else {
            page.without_value.push(encoded.clone());
            return Ok(0);
        };
        let bytes = value.len();
        page.rows.push(Row { value, ..row });
        Ok(bytes)
    }

    /// The wanted value is usually the next one.
    fn long_value(&mut self, wanted: &[u8]) -> Result<Option<Bytes>, ReadError> {
        let take = |stored_key: &[u8], value: &[u8]| (stored_key == wanted).then(|| Bytes::copy_from_slice(value));
        if let Some(value) = self.long_values.next_with(take)?.flatten() {
            return Ok(Some(value));
        }
        self.long_values.seek(wanted)?;
        Ok(self.long_values.next_with(take)?.flatten())
    }
}

/// Finds the puts and deletes at one timestamp that give a range the wanted rows.
pub struct Replacement {
    ts: u64,
    wanted: Peekable<std::vec::IntoIter<Row>>,
}

impl Replacement {
    /// Takes rows in key order. One above `ts` exempts its key, whose value at `ts` is unknown.
    pub fn new(wanted: Vec<Row>, ts: u64) -> Replacement {
        Replacement { ts, wanted: wanted.into_iter().peekable() }
    }

    /// Returns the changes of the keys below `end`, given the rows that are there. `None` stands for all remaining keys.
    ///
    /// A change has `ts` as its `start_ts` too. With the original one, it could share its long value with an older version.
    pub fn changes(&mut self, present: Vec<Row>, end: Option<&Bytes>) -> Vec<Row> {
        let (ts, mut changes, mut present) = (self.ts, Vec::new(), present.into_iter().peekable());
        let delete = |row: Row| Row {
            key: row.key,
            op_type: OpType::Delete.into(),
            start_ts: ts,
            commit_ts: ts,
            ..Row::default()
        };
        while let Some(wanted) = self.wanted.next_if(|row| end.is_none_or(|end| row.key < end)) {
            changes.extend(std::iter::from_fn(|| present.next_if(|row| row.key < wanted.key)).map(delete));
            let found = present.next_if(|row| row.key == wanted.key);
            let is_equal = found.is_some_and(|row| {
                (row.value, row.expire_ts_unix_secs) == (wanted.value.clone(), wanted.expire_ts_unix_secs)
            });
            if wanted.commit_ts <= ts && !is_equal {
                changes.push(Row { start_ts: ts, commit_ts: ts, ..wanted });
            }
        }
        changes.extend(present.map(delete));
        changes
    }
}
