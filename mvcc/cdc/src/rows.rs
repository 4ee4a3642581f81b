//! Which keys a subscription wants, and their rows.

use base::redact::Quoted;
use bytes::Bytes;
use mvcc::raw::RawMode;
use mvcc::txn::{Reader, TimeStamp, WriteKind, WriteRecord, key};
use mvcc::{Cf, ReadError, ReadView};
use proto::cdcpb::event::row::OpType;
use proto::cdcpb::event::{LogType, Row};

/// The bits of `txn_source` with which TiCDC marks its own writes. The others hide a transaction from all feeds.
const REPLICATED_SOURCES: u64 = 0xFF;

/// The least that an entry or a row counts towards the size of a step.
const OVERHEAD_BYTES: usize = 64;

/// The changes that a subscription wants.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The first encoded key.
    pub start: Bytes,
    /// The end of the encoded range; empty if unbounded.
    pub end: Bytes,
    /// Raw keys of API V2 instead of transactional ones.
    pub is_raw: bool,
    /// Leaves out the transactions that TiCDC has replicated into this cluster.
    pub filters_loop: bool,
    /// For a log backup or a mirror: one COMMITTED row for each commit, and no old values.
    pub is_log: bool,
    /// What TiKV would not send.
    pub extras: Extras,
}

/// The changes that only Basalt's own subscribers get. A stream asks for them in headers, which TiKV ignores.
#[derive(Clone, Copy, Debug, Default)]
pub struct Extras {
    /// Each [`RangeDelete`](crate::RangeDelete) that [`Selection::takes`].
    pub range_deletes: bool,
    /// The commits that are marked as imported. A stream that asks only whether anything has changed sets it.
    pub imports: bool,
    /// For a mirror: only commits, as [`Selection::is_log`] has them. Implies `imports`.
    pub commits_only: bool,
}

impl Extras {
    /// The header for [`range_deletes`](Self::range_deletes).
    pub const RANGE_DELETES: &str = "basalt-range-deletes";
    /// The header for [`imports`](Self::imports).
    pub const IMPORTS: &str = "basalt-imports";
    /// The header for [`commits_only`](Self::commits_only).
    pub const COMMITS_ONLY: &str = "basalt-commits-only";
}

impl Selection {
    /// Returns whether the subscriber gets a record. A log and a mirror have imports and destructions as gaps instead,
    /// which PD records before any store begins.
    pub fn takes(&self, record: &crate::RangeDelete) -> bool {
        let is_known =
            (record.is_import && self.extras.imports) || ((record.is_import || record.is_destruction) && self.is_log);
        self.extras.range_deletes && !is_known
    }

    pub(crate) fn has_key(&self, stored_key: &[u8]) -> bool {
        base::keys::contains(&self.start, &self.end, stored_key) && (!self.is_raw || stored_key.starts_with(b"r"))
    }

    pub(crate) fn has_source(&self, txn_source: u64) -> bool {
        self.extras.imports
            || self.extras.commits_only
            || txn_source <= if self.filters_loop { 0 } else { REPLICATED_SOURCES }
    }
}

/// The output of one step.
#[derive(Debug, Default)]
pub struct Rows {
    /// The rows, in the order in which they must be sent.
    pub rows: Vec<Row>,
    /// Roughly the bytes read and produced.
    pub bytes: usize,
    /// Versions that were written at or below the resolved timestamp, as by an import, and have no row.
    pub late_versions: u64,
    /// For a log backup: the encoded keys of Puts that have no row because their long value is missing.
    pub without_value: Vec<Bytes>,
}

impl Rows {
    pub(crate) fn count(&mut self, bytes: usize) {
        self.bytes += OVERHEAD_BYTES + bytes;
    }

    pub(crate) fn push(&mut self, row: Row) {
        self.count(row.key.len() + row.value.len() + row.old_value.len());
        self.rows.push(row);
    }
}

/// Adds the entry that could not be read to an error.
pub(crate) fn at_key(error: ReadError, cf: Cf, stored_key: &[u8]) -> ReadError {
    match error {
        ReadError::Failed(cause) => {
            ReadError::Failed(format!("{cause}, at the stored key {} of the {} CF", Quoted(stored_key), cf.name()))
        }
        other => other,
    }
}

/// Returns a row without an operation or values.
pub(crate) fn bare_row(kind: LogType, encoded: &[u8], start_ts: TimeStamp) -> Result<Row, ReadError> {
    Ok(Row { r#type: kind.into(), key: key::decode(encoded)?, start_ts: start_ts.0, ..Row::default() })
}

pub(crate) fn op_type(is_put: bool) -> i32 {
    (if is_put { OpType::Put } else { OpType::Delete }).into()
}

/// Returns the row for the commit of a lock.
pub(crate) fn commit_row(encoded: &[u8], commit_ts: TimeStamp, record: &WriteRecord) -> Result<Row, ReadError> {
    let (op_type, row) = (op_type(record.kind == WriteKind::Put), bare_row(LogType::Commit, encoded, record.start_ts)?);
    Ok(Row { commit_ts: commit_ts.0, op_type, txn_source: record.txn_source, ..row })
}

/// Adds the complete row of a Put or Delete.
pub(crate) fn push_committed(
    view: &impl ReadView,
    selection: &Selection,
    (encoded, commit_ts): (&[u8], TimeStamp),
    record: &WriteRecord,
    out: &mut Rows,
) -> Result<(), ReadError> {
    let mut row = Row { r#type: LogType::Committed.into(), ..commit_row(encoded, commit_ts, record)? };
    if !selection.is_log {
        (row.value, row.old_value) = (value_of(view, encoded, record)?, value_at(view, encoded, commit_ts.prev())?);
    } else if !record.has_long_value() {
        row.value = value_of(view, encoded, record)?;
    } else if let Some(value) = view.get(Cf::Default, &key::versioned(encoded, record.start_ts))? {
        row.value = value;
    } else {
        out.without_value.push(Bytes::copy_from_slice(encoded));
        return Ok(());
    }
    out.push(row);
    Ok(())
}

/// Returns the row of a raw version.
pub(crate) fn raw_row(encoded: &[u8], ts: TimeStamp, stored: Bytes) -> Result<Row, ReadError> {
    let raw = RawMode::V2.decode_value(stored).map_err(|error| ReadError::Failed(error.to_string()))?;
    let (op_type, row) = (op_type(!raw.deleted), bare_row(LogType::Committed, encoded, ts)?);
    Ok(Row { commit_ts: ts.0, op_type, value: raw.value, expire_ts_unix_secs: raw.expires, ..row })
}

/// Returns the committed value at `ts`; empty if there is none.
pub(crate) fn value_at(view: &impl ReadView, encoded: &[u8], ts: TimeStamp) -> Result<Bytes, ReadError> {
    Reader::new(view).data(encoded, ts)?.map_or(Ok(Bytes::new()), |(_, record)| value_of(view, encoded, &record))
}

fn value_of(view: &impl ReadView, encoded: &[u8], record: &WriteRecord) -> Result<Bytes, ReadError> {
    match record.kind {
        WriteKind::Put => Reader::new(view).value(encoded, record.short_value.as_ref(), record.start_ts),
        _ => Ok(Bytes::new()),
    }
}
