//! Write records: the commits and rollbacks of a key.
//!
//! The format is TiKV's with one more field, the *inline value*: a value that TiKV would store in the default CF. A
//! record that leaves the cluster must not have one; see [`WriteRecord::take_inline_value`].

use base::codec::{DecodeError, decode_varint};
use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::TimeStamp;
use super::codec::{Decoder, LastChange, SHORT_VALUE_BYTES_MAX, Writer};
use crate::ReadError;

/// The short value that marks a protected rollback.
const PROTECTED: &[u8] = b"p";

/// The type of a write record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteKind {
    /// A value was committed.
    #[default]
    Put,
    /// A delete was committed.
    Delete,
    /// A commit that changed no data.
    Lock,
    /// The transaction was rolled back. The record is stored at its `start_ts`.
    Rollback,
}

impl WriteKind {
    fn tag(self) -> u8 {
        match self {
            WriteKind::Put => b'P',
            WriteKind::Delete => b'D',
            WriteKind::Lock => b'L',
            WriteKind::Rollback => b'R',
        }
    }

    fn from_tag(tag: u8) -> Result<WriteKind, DecodeError> {
        match tag {
            b'P' => Ok(WriteKind::Put),
            b'D' => Ok(WriteKind::Delete),
            b'L' => Ok(WriteKind::Lock),
            b'R' => Ok(WriteKind::Rollback),
            _ => Err(DecodeError::Malformed),
        }
    }

    /// Returns the protocol's name for this kind.
    pub fn op(self) -> kv::Op {
        match self {
            WriteKind::Put => kv::Op::Put,
            WriteKind::Delete => kv::Op::Del,
            WriteKind::Lock => kv::Op::Lock,
            WriteKind::Rollback => kv::Op::Rollback,
        }
    }

    /// Returns whether this is a Put or a Delete.
    pub fn is_data(self) -> bool {
        matches!(self, WriteKind::Put | WriteKind::Delete)
    }
}

/// A write record. Its commit timestamp is part of its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteRecord {
    /// The type of the record.
    pub kind: WriteKind,
    /// The transaction.
    pub start_ts: TimeStamp,
    /// The value if it is short or inline, or the mark of a protected rollback.
    pub short_value: Option<Bytes>,
    /// Whether the transaction whose `start_ts` equals this record's `commit_ts` was rolled back.
    pub has_overlapped_rollback: bool,
    /// Set when an overlapped rollback rewrites an existing record: the `commit_ts` of the next newer version, or 0 if
    /// none. Reads at or above a non-zero fence treat the record as removed by GC.
    pub gc_fence: Option<TimeStamp>,
    /// The key's last Put or Delete before this record. Set only for [`WriteKind::Lock`] and [`WriteKind::Rollback`].
    pub last_change: LastChange,
    /// The transaction's source, for CDC.
    pub txn_source: u64,
}

impl WriteRecord {
    /// Creates a record without optional fields.
    pub fn new(kind: WriteKind, start_ts: TimeStamp, short_value: Option<Bytes>) -> WriteRecord {
        WriteRecord { kind, start_ts, short_value, ..WriteRecord::default() }
    }

    /// Creates a rollback record. A later rollback may collapse it unless it is `protected`.
    pub fn rollback(start_ts: TimeStamp, protected: bool) -> WriteRecord {
        WriteRecord::new(WriteKind::Rollback, start_ts, protected.then(|| Bytes::from_static(PROTECTED)))
    }

    /// Returns whether this is a protected rollback.
    pub fn is_protected(&self) -> bool {
        self.kind == WriteKind::Rollback && self.short_value.as_deref() == Some(PROTECTED)
    }

    /// Returns whether the value is stored in the default CF.
    pub fn has_long_value(&self) -> bool {
        self.kind == WriteKind::Put && self.short_value.is_none()
    }

    /// Returns whether the record holds a value that is too long for TiKV's format.
    pub fn has_inline_value(&self) -> bool {
        self.short_value.as_ref().is_some_and(|value| value.len() > SHORT_VALUE_BYTES_MAX)
    }

    /// Converts the record to TiKV's format. Returns the value that then belongs in the default CF, at `start_ts`.
    pub fn take_inline_value(&mut self) -> Option<Bytes> {
        if self.has_inline_value() { self.short_value.take() } else { None }
    }

    /// Returns whether this record at `commit_ts` is a rollback or an overlapped rollback of transaction `start_ts`.
    pub(super) fn rolls_back(&self, commit_ts: TimeStamp, start_ts: TimeStamp) -> bool {
        commit_ts == start_ts && (self.kind == WriteKind::Rollback || self.has_overlapped_rollback)
    }

    /// Returns whether a read at `read_ts` may use this as the newest version. If not, GC has removed a newer one.
    pub fn passes_fence(&self, read_ts: TimeStamp) -> bool {
        self.gc_fence.is_none_or(|fence| fence.is_zero() || fence > read_ts)
    }

    /// Returns the stored form.
    pub fn encode(&self) -> Bytes {
        let mut out = Writer(Vec::with_capacity(16 + self.short_value.as_ref().map_or(0, Bytes::len)));
        out.byte(self.kind.tag()).varint(self.start_ts.0);
        if let Some(value) = &self.short_value {
            match self.has_inline_value() {
                true => out.byte(b'V').compact(value),
                false => out.short_value(value),
            };
        }
        if self.has_overlapped_rollback {
            out.byte(b'R');
        }
        if let Some(fence) = self.gc_fence {
            out.byte(b'F').fixed(fence.0);
        }
        out.last_change(self.last_change);
        if self.txn_source != 0 {
            out.byte(b'S').varint(self.txn_source);
        }
        out.finish()
    }

    /// Decodes a stored record.
    ///
    /// # Errors
    /// [`ReadError::Failed`] if the record is malformed or has unknown fields.
    pub fn decode(stored: &Bytes) -> Result<WriteRecord, ReadError> {
        let error = |error| ReadError::Failed(format!("invalid write record of {} bytes: {error}", stored.len()));
        decode(Decoder(stored.clone())).map_err(error)
    }

    /// Like [`decode`](Self::decode), for a caller that needs no value. That of a Put may be replaced by an empty one.
    pub fn decode_without_value(stored: &[u8]) -> Result<WriteRecord, ReadError> {
        match plain_put(stored) {
            Some((start_ts, value)) => Ok(WriteRecord::new(WriteKind::Put, start_ts, value.map(|_| Bytes::new()))),
            None => WriteRecord::decode(&Bytes::copy_from_slice(stored)),
        }
    }

    /// Like [`decode`](Self::decode), for a record that a cursor lends. Of a plain Put it copies only the short value.
    pub(crate) fn decode_borrowed(stored: &[u8]) -> Result<WriteRecord, ReadError> {
        match plain_put(stored) {
            Some((start_ts, value)) => {
                Ok(WriteRecord::new(WriteKind::Put, start_ts, value.map(Bytes::copy_from_slice)))
            }
            None => WriteRecord::decode(&Bytes::copy_from_slice(stored)),
        }
    }
}

/// Returns the `start_ts` and the short value of a stored Put without other optional fields, which is the common case.
#[inline]
pub(crate) fn plain_put(stored: &[u8]) -> Option<(TimeStamp, Option<&[u8]>)> {
    let mut rest = stored.strip_prefix(&[WriteKind::Put.tag()])?;
    let start_ts = take_start_ts(&mut rest)?;
    match rest {
        [] => Some((start_ts, None)),
        [b'v', len, value @ ..] if value.len() == usize::from(*len) => Some((start_ts, Some(value))),
        [b'V', field @ ..] => {
            let mut value = field;
            let is_whole = decode_varint(&mut value).ok()? == (value.len() as u64) << 1;
            (is_whole && value.len() > SHORT_VALUE_BYTES_MAX).then_some((start_ts, Some(value)))
        }
        _ => None,
    }
}

/// Reads a varint. A timestamp from PD has nine bytes, whose end is found without a loop.
#[inline(always)]
fn take_start_ts(bytes: &mut &[u8]) -> Option<TimeStamp> {
    const CONTINUATION_BITS: u64 = u64::from_ne_bytes([0x80; 8]);
    if let Some((low, [high @ ..0x80, rest @ ..])) = bytes.split_first_chunk::<8>()
        && u64::from_ne_bytes(*low) & CONTINUATION_BITS == CONTINUATION_BITS
    {
        *bytes = rest;
        return Some(TimeStamp(low.iter().rfold(u64::from(*high), |ts, byte| ts << 7 | u64::from(byte & 0x7F))));
    }
    decode_varint(bytes).ok().map(TimeStamp)
}

fn decode(mut decoder: Decoder) -> Result<WriteRecord, DecodeError> {
    let kind = WriteKind::from_tag(decoder.byte()?)?;
    let mut record = WriteRecord::new(kind, TimeStamp(decoder.varint()?), None);
    while !decoder.is_empty() {
        match decoder.byte()? {
            b'v' if !record.has_inline_value() => record.short_value = Some(decoder.short_value()?),
            b'V' => {
                record.short_value = Some(decoder.compact()?);
                if kind != WriteKind::Put || !record.has_inline_value() {
                    return Err(DecodeError::Malformed);
                }
            }
            b'R' => record.has_overlapped_rollback = true,
            b'F' => record.gc_fence = Some(decoder.ts()?),
            b'l' => record.last_change = decoder.last_change()?,
            b'S' => record.txn_source = decoder.varint()?,
            _ => return Err(DecodeError::Malformed),
        }
    }
    Ok(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_put_has_a_timestamp_of_any_length() {
        for ts in (0..64).flat_map(|shift| [1 << shift, u64::MAX >> shift, 0xFEDC_BA98_7654_3210 >> shift]) {
            for value in [None, Some(Bytes::from_static(&[0xFF; 9]))] {
                let stored = WriteRecord::new(WriteKind::Put, TimeStamp(ts), value.clone()).encode();
                assert_eq!(plain_put(&stored), Some((TimeStamp(ts), value.as_deref())));
                assert_eq!(plain_put(&stored[..stored.len() - 1]), None);
            }
        }
    }
}
