//! The stored format of raw keys and values, which is the same as TiKV's.

use std::borrow::Cow;

use base::codec::{decode_memcomparable, encode_memcomparable, encode_u64_desc};
use bytes::Bytes;

/// The format of raw keys and values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RawMode {
    /// Keys and values are stored unchanged.
    V1,
    /// Keys are unchanged. Values end with the expiry time: 8 bytes, big-endian Unix seconds, 0 for never.
    V1Ttl,
    /// Memcomparable keys with a descending timestamp. Values end with an optional expiry time and a flags byte.
    V2,
}

const FLAG_EXPIRES: u8 = 1;
const FLAG_DELETED: u8 = 2;
const TIMESTAMP_BYTES: usize = 8;

/// A decoded raw value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawValue<B = Bytes> {
    /// The client's value.
    pub value: B,
    /// The expiry time in Unix seconds; 0 means never.
    pub expires: u64,
    /// Whether this version is a deletion mark (V2 only).
    pub deleted: bool,
}

impl<B> RawValue<B> {
    /// Returns whether the value is visible at `now` (Unix seconds).
    pub fn is_alive(&self, now: u64) -> bool {
        !self.deleted && (self.expires == 0 || self.expires > now)
    }
}

/// A malformed stored value. Holds its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a raw value of {0} bytes is malformed")]
pub struct ValueError(pub usize);

impl RawMode {
    /// Returns whether values can have a TTL.
    pub fn has_ttl(self) -> bool {
        self != RawMode::V1
    }

    /// Returns the engine key for `key`. Only V2 uses `ts`.
    pub fn encode_key(self, key: &[u8], ts: u64) -> Bytes {
        match self {
            RawMode::V1 | RawMode::V1Ttl => Bytes::copy_from_slice(key),
            RawMode::V2 => {
                let mut out = self.prefix(key);
                encode_u64_desc(ts, &mut out);
                out.into()
            }
        }
    }

    /// Returns the prefix of all versions of `key`. It is also the bound of a range that starts or ends at `key`.
    pub fn prefix(self, key: &[u8]) -> Vec<u8> {
        match self {
            RawMode::V1 | RawMode::V1Ttl => key.to_vec(),
            RawMode::V2 => {
                let mut out = Vec::with_capacity(base::codec::memcomparable_len(key.len()) + TIMESTAMP_BYTES);
                encode_memcomparable(key, &mut out);
                out
            }
        }
    }

    /// Returns the suffix that makes a key's prefix sort after all of its versions.
    pub(crate) fn past_versions(self) -> &'static [u8] {
        match self {
            RawMode::V1 | RawMode::V1Ttl => &[0],
            RawMode::V2 => &[0xFF; TIMESTAMP_BYTES + 1],
        }
    }

    /// Returns the part of an engine key that all versions of the key share.
    pub(crate) fn version_prefix(self, stored: &[u8]) -> &[u8] {
        match self {
            RawMode::V1 | RawMode::V1Ttl => stored,
            RawMode::V2 => &stored[..stored.len().saturating_sub(TIMESTAMP_BYTES)],
        }
    }

    /// Returns the user key of an engine key, or `None` if it is not in this format.
    pub fn decode_key(self, stored: &[u8]) -> Option<Cow<'_, [u8]>> {
        match self {
            RawMode::V1 | RawMode::V1Ttl => Some(stored.into()),
            RawMode::V2 => {
                let (key, used) = decode_memcomparable(stored).ok()?;
                (stored.len() == used + TIMESTAMP_BYTES).then(|| key.into())
            }
        }
    }

    /// Returns the stored form of `value` with the expiry time `expires` (Unix seconds, 0 for never).
    pub fn encode_value(self, value: &Bytes, expires: u64) -> Bytes {
        if self == RawMode::V1 {
            return value.clone();
        }
        let mut out = Vec::with_capacity(value.len() + 9);
        out.extend_from_slice(value);
        if self == RawMode::V1Ttl || expires != 0 {
            out.extend(expires.to_be_bytes());
        }
        if self == RawMode::V2 {
            out.push(if expires == 0 { 0 } else { FLAG_EXPIRES });
        }
        out.into()
    }

    /// Returns the V2 deletion mark.
    pub fn tombstone() -> Bytes {
        Bytes::from_static(&[FLAG_DELETED])
    }

    /// Decodes a stored value without copying it.
    ///
    /// # Errors
    /// [`ValueError`] if it is too short for this format or has unknown flags.
    pub fn decode_value(self, mut stored: Bytes) -> Result<RawValue, ValueError> {
        let RawValue { value, expires, deleted } = self.borrow_value(&stored)?;
        stored.truncate(value.len());
        Ok(RawValue { value: stored, expires, deleted })
    }

    /// Like [`decode_value`](Self::decode_value), but borrows. The value is a prefix of `stored`.
    #[inline]
    pub(crate) fn borrow_value(self, stored: &[u8]) -> Result<RawValue<&[u8]>, ValueError> {
        let error = ValueError(stored.len());
        let (rest, flags) = match self {
            RawMode::V1 => (stored, 0),
            RawMode::V1Ttl => (stored, FLAG_EXPIRES),
            RawMode::V2 => stored.split_last().map(|(flags, rest)| (rest, *flags)).ok_or(error)?,
        };
        if flags & !(FLAG_EXPIRES | FLAG_DELETED) != 0 {
            return Err(error);
        }
        let deleted = flags & FLAG_DELETED != 0;
        if flags & FLAG_EXPIRES == 0 {
            return Ok(RawValue { value: rest, expires: 0, deleted });
        }
        let (value, expires) = rest.split_last_chunk().ok_or(error)?;
        Ok(RawValue { value, expires: u64::from_be_bytes(*expires), deleted })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_matches_known_vectors() {
        let v = Bytes::from_static(b"v");
        assert_eq!(hex::encode_upper(RawMode::V2.encode_key(b"r\0\0\0k", 10)), "720000006B000000FCFFFFFFFFFFFFFFF5");
        assert_eq!(hex::encode_upper(RawMode::V1Ttl.encode_value(&v, 0)), "760000000000000000");
        assert_eq!(hex::encode_upper(RawMode::V1Ttl.encode_value(&v, 1_700_000_000)), "76000000006553F100");
        assert_eq!(hex::encode_upper(RawMode::V2.encode_value(&v, 0)), "7600");
        assert_eq!(hex::encode_upper(RawMode::V2.encode_value(&v, 1_700_000_000)), "76000000006553F10001");
        assert_eq!(hex::encode_upper(RawMode::tombstone()), "02");
    }

    #[test]
    fn values_round_trip_and_malformed_values_fail() {
        let value = Bytes::from_static(b"value");
        for mode in [RawMode::V1, RawMode::V1Ttl, RawMode::V2] {
            for expires in [0, 7] {
                let decoded = mode.decode_value(mode.encode_value(&value, expires)).expect("a valid value");
                let expires = if mode.has_ttl() { expires } else { 0 };
                assert_eq!(decoded, RawValue { value: value.clone(), expires, deleted: false });
            }
        }
        assert!(RawMode::V2.decode_value(RawMode::tombstone()).expect("a valid value").deleted);
        assert!(RawMode::V1Ttl.decode_value(Bytes::from_static(b"short")).is_err());
        assert!(RawMode::V2.decode_value(Bytes::new()).is_err());
        assert!(RawMode::V2.decode_value(Bytes::from_static(&[1])).is_err());
        assert!(RawMode::V2.decode_value(Bytes::from_static(&[4])).is_err());
    }

    #[test]
    fn value_expires_at_its_expiry_second() {
        let value = RawValue { value: Bytes::new(), expires: 10, deleted: false };
        assert!(value.is_alive(9));
        assert!(!value.is_alive(10));
    }
}
