//! A range delete as a change. Engines, snapshots and log backups store this message, and feeds send it as a row.

use base::keys;
use bytes::Bytes;
use prost::Message as _;
use proto::cdcpb::event::{LogType, Row};

/// Basalt's value of `Row::op_type` for a row whose value is a [`RangeDelete`].
const OP_TYPE: i32 = 1000;

/// The removal of all versions up to a timestamp in an encoded range. All later writes there have higher timestamps.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RangeDelete {
    /// The first key.
    #[prost(bytes = "bytes", tag = "1")]
    pub start: Bytes,
    /// Empty if unbounded.
    #[prost(bytes = "bytes", tag = "2")]
    pub end: Bytes,
    /// Its place in the order of commits.
    #[prost(uint64, tag = "3")]
    pub ts: u64,
    /// Set if it may have removed commits after this timestamp before the subscription could read them.
    #[prost(uint64, optional, tag = "4")]
    pub intact_until: Option<u64>,
    /// It stands for any number of deletes within the range and up to the timestamp, whose records are gone.
    #[prost(bool, tag = "5")]
    pub is_unknown: bool,
    /// It is an `UnsafeDestroyRange`, which each store runs at its own time and in no order with the writes. Such a
    /// record is stored as unknown too, so that a reader without this field does not take it for an ordered delete.
    #[prost(bool, tag = "6")]
    pub is_destruction: bool,
    /// It removes nothing. An import is about to add versions of any timestamp. Such a record is unknown too.
    #[prost(bool, tag = "7")]
    pub is_import: bool,
}

impl RangeDelete {
    /// Returns the record that replaces those of `[start, end)` up to `ts`.
    pub fn unknown(start: Bytes, end: Bytes, ts: u64) -> RangeDelete {
        RangeDelete { start, end, ts, is_unknown: true, ..RangeDelete::default() }
    }

    /// Returns the part in `[start, end)`, if any.
    pub fn within(&self, start: &Bytes, end: &Bytes) -> Option<RangeDelete> {
        let (start, end) = (start.max(&self.start), if keys::ends_before(end, &self.end) { end } else { &self.end });
        keys::contains(start, end, start).then(|| RangeDelete { start: start.clone(), end: end.clone(), ..*self })
    }

    /// Returns the row for a subscription that has asked for range deletes.
    pub fn to_row(&self) -> Row {
        let value = self.encode_to_vec().into();
        Row { r#type: LogType::Committed.into(), op_type: OP_TYPE, commit_ts: self.ts, value, ..Row::default() }
    }

    /// Reverses [`to_row`](Self::to_row). Returns `None` for any other row.
    pub fn of_row(row: &Row) -> Option<RangeDelete> {
        if row.op_type == OP_TYPE { RangeDelete::decode(&row.value[..]).ok() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_records_keep_their_meaning() {
        let unknown = RangeDelete::unknown("a".into(), "b".into(), 7);
        for (stored, expected) in [
            (&b"\x0a\x01a\x12\x01b\x18\x07"[..], RangeDelete { is_unknown: false, ..unknown.clone() }),
            (b"\x0a\x01a\x12\x01b\x18\x07\x28\x01\x30\x01", RangeDelete { is_destruction: true, ..unknown.clone() }),
            (b"\x0a\x01a\x12\x01b\x18\x07\x28\x01\x38\x01", RangeDelete { is_import: true, ..unknown.clone() }),
        ] {
            assert_eq!(RangeDelete::decode(stored).as_ref(), Ok(&expected));
            assert_eq!(expected.encode_to_vec(), stored);
        }
    }
}
