//! The stored form of a committed row.

use bytes::Bytes;
use mvcc::Cf;
use mvcc::raw::RawMode;
use mvcc::txn::{TimeStamp, WriteKind, WriteRecord, key};
use proto::cdcpb::event::Row;
use proto::cdcpb::event::row::OpType;

/// Returns whether a key with versions is raw. It may be encoded or not.
pub fn is_raw_key(is_api_v2: bool, key: &[u8]) -> bool {
    is_api_v2 && key.starts_with(b"r")
}

/// Returns the entries of a row in TiKV's format. A long value precedes its write record.
pub fn stored_pairs(is_api_v2: bool, row: &Row) -> impl Iterator<Item = (Cf, Bytes, Bytes)> + use<> {
    let (encoded, is_put) = (key::encode(&row.key), row.op_type() == OpType::Put);
    let entry = |cf, ts, value| (cf, key::versioned(&encoded, TimeStamp(ts)), value);
    let (long_value, version) = if is_raw_key(is_api_v2, &row.key) {
        let value =
            if is_put { RawMode::V2.encode_value(&row.value, row.expire_ts_unix_secs) } else { RawMode::tombstone() };
        (None, entry(Cf::Default, row.commit_ts, value))
    } else {
        let (kind, value) = if is_put { (WriteKind::Put, Some(row.value.clone())) } else { (WriteKind::Delete, None) };
        let mut record =
            WriteRecord { txn_source: row.txn_source, ..WriteRecord::new(kind, TimeStamp(row.start_ts), value) };
        (record.take_inline_value(), entry(Cf::Write, row.commit_ts, record.encode()))
    };
    long_value.map(|value| entry(Cf::Default, row.start_ts, value)).into_iter().chain([version])
}

/// Reverses [`stored_pairs`] for a write record, or for a raw version if `cf` is the default CF.
pub(crate) fn row_of(
    cf: Cf,
    stored_key: &[u8],
    stored: Bytes,
    long_value: impl Fn(Bytes) -> Option<Bytes>,
) -> Option<Row> {
    let (encoded, TimeStamp(commit_ts)) = key::split(stored_key).ok()?;
    let mut row = Row { key: key::decode(encoded).ok()?, start_ts: commit_ts, commit_ts, ..Row::default() };
    let value = if cf == Cf::Default {
        let raw = RawMode::V2.decode_value(stored).ok()?;
        row.expire_ts_unix_secs = raw.expires;
        (!raw.deleted).then_some(raw.value)
    } else {
        let record = WriteRecord::decode(&stored).ok()?;
        (row.start_ts, row.txn_source) = (record.start_ts.0, record.txn_source);
        if record.has_long_value() {
            Some(long_value(key::versioned(encoded, record.start_ts))?)
        } else {
            record.short_value
        }
    };
    row.set_op_type(if value.is_some() { OpType::Put } else { OpType::Delete });
    Some(Row { value: value.unwrap_or_default(), ..row })
}
