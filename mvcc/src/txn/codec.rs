//! Encoding primitives shared by locks and write records.

use base::codec::{DecodeError, decode_varint, encode_varint};
use bytes::{Buf, Bytes};

use super::TimeStamp;

/// Values up to this size are stored in the lock and the write record. Longer ones go to the default CF, unless
/// a 1PC stores them inline.
pub const SHORT_VALUE_BYTES_MAX: usize = 255;

/// The last Put or Delete before a Lock or Rollback record. Readers use it to seek instead of stepping.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum LastChange {
    /// The writer did not record it.
    #[default]
    Unknown,
    /// The key has no earlier Put or Delete.
    NotExist,
    /// The key has an earlier Put or Delete, committed at `ts`. It is `versions` steps away from this record.
    Exists { ts: TimeStamp, versions: u64 },
}

impl LastChange {
    /// Returns `last_change_ts` and `versions_to_last_change` for a response.
    pub fn to_parts(self) -> (u64, u64) {
        match self {
            LastChange::Unknown => (0, 0),
            LastChange::NotExist => (0, 1),
            LastChange::Exists { ts, versions } => (ts.0, versions),
        }
    }

    fn from_parts(ts: u64, versions: u64) -> LastChange {
        match (ts, versions) {
            (0, 0) => LastChange::Unknown,
            (0, _) => LastChange::NotExist,
            (ts, versions) => LastChange::Exists { ts: TimeStamp(ts), versions },
        }
    }
}

/// Encodes the fields of a lock or write record.
pub(super) struct Writer(pub(super) Vec<u8>);

impl Writer {
    pub(super) fn byte(&mut self, byte: u8) -> &mut Self {
        self.0.push(byte);
        self
    }

    pub(super) fn varint(&mut self, value: u64) -> &mut Self {
        encode_varint(value, &mut self.0);
        self
    }

    pub(super) fn fixed(&mut self, value: u64) -> &mut Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    /// Writes the zigzag-encoded length and the bytes.
    pub(super) fn compact(&mut self, bytes: &[u8]) -> &mut Self {
        self.varint((bytes.len() as u64) << 1);
        self.0.extend_from_slice(bytes);
        self
    }

    /// Writes `v`, a length byte and the value.
    ///
    /// # Panics
    /// If the value is longer than 255 bytes.
    pub(super) fn short_value(&mut self, value: &[u8]) -> &mut Self {
        let len = u8::try_from(value.len()).expect("a short value has at most 255 bytes");
        self.byte(b'v').byte(len);
        self.0.extend_from_slice(value);
        self
    }

    pub(super) fn last_change(&mut self, last: LastChange) -> &mut Self {
        if last != LastChange::Unknown {
            let (ts, versions) = last.to_parts();
            self.byte(b'l').fixed(ts).varint(versions);
        }
        self
    }

    pub(super) fn finish(self) -> Bytes {
        self.0.into()
    }
}

/// Decodes the fields of a lock or write record. Byte strings are zero-copy slices.
pub(super) struct Decoder(pub(super) Bytes);

impl Decoder {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn byte(&mut self) -> Result<u8, DecodeError> {
        self.0.try_get_u8().map_err(|_| DecodeError::Truncated)
    }

    pub(super) fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut rest = self.0.as_ref();
        let value = decode_varint(&mut rest)?;
        let used = self.0.len() - rest.len();
        self.0.advance(used);
        Ok(value)
    }

    pub(super) fn fixed(&mut self) -> Result<u64, DecodeError> {
        self.0.try_get_u64().map_err(|_| DecodeError::Truncated)
    }

    pub(super) fn ts(&mut self) -> Result<TimeStamp, DecodeError> {
        self.fixed().map(TimeStamp)
    }

    pub(super) fn compact(&mut self) -> Result<Bytes, DecodeError> {
        let len = self.varint()?;
        // A negative length in zigzag is odd.
        if len & 1 == 1 {
            return Err(DecodeError::Malformed);
        }
        self.take(len >> 1)
    }

    pub(super) fn short_value(&mut self) -> Result<Bytes, DecodeError> {
        let len = self.byte()?;
        self.take(u64::from(len))
    }

    pub(super) fn last_change(&mut self) -> Result<LastChange, DecodeError> {
        Ok(LastChange::from_parts(self.fixed()?, self.varint()?))
    }

    /// Decodes a count and that many items. Each item takes at least one byte.
    pub(super) fn list<T>(
        &mut self,
        decode_item: impl Fn(&mut Decoder) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let count = self.varint()?;
        if count > self.0.len() as u64 {
            return Err(DecodeError::Truncated);
        }
        (0..count).map(|_| decode_item(self)).collect()
    }

    fn take(&mut self, len: u64) -> Result<Bytes, DecodeError> {
        match usize::try_from(len) {
            Ok(len) if len <= self.0.len() => Ok(self.0.split_to(len)),
            _ => Err(DecodeError::Truncated),
        }
    }
}
