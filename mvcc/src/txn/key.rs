//! The stored format of transactional keys, which is the same as TiKV's.
//!
//! ```text
//!  lock     memcomparable(key)
//!  default  memcomparable(key) ++ descending start_ts
//!  write    memcomparable(key) ++ descending commit_ts      so that the newest record of a key comes first
//! ```

use base::codec::{DecodeError, decode_memcomparable_into, encode_u64_desc, memcomparable};
use bytes::Bytes;

use super::TimeStamp;
use crate::ReadError;
pub use crate::view::after;

/// The length of a versioned key's timestamp suffix.
pub const TS_BYTES: usize = 8;

/// Encodes a user key. The result is the key in the lock CF, and the prefix of its versions in the other CFs.
pub fn encode(user_key: &[u8]) -> Bytes {
    memcomparable(user_key).into()
}

/// Decodes a user key.
///
/// # Errors
/// [`ReadError::Failed`] if the key is malformed.
pub fn decode(encoded: &[u8]) -> Result<Bytes, ReadError> {
    decode_to_vec(encoded).map(Bytes::from)
}

/// Like [`decode`], but saves the second allocation that `Bytes` may need.
pub(crate) fn decode_to_vec(encoded: &[u8]) -> Result<Vec<u8>, ReadError> {
    let mut key = Vec::new();
    decode_into(encoded, &mut key).map(|()| key)
}

/// Like [`decode`], but replaces the contents of `key`.
pub(crate) fn decode_into(encoded: &[u8], key: &mut Vec<u8>) -> Result<(), ReadError> {
    key.clear();
    key.reserve_exact(encoded.len());
    let decoded = decode_memcomparable_into(encoded, key).and_then(|used| match used == encoded.len() {
        true => Ok(()),
        false => Err(DecodeError::Malformed),
    });
    decoded.map_err(|error| ReadError::Failed(format!("invalid transactional key of {} bytes: {error}", encoded.len())))
}

/// Appends a timestamp to an encoded key.
pub fn versioned(encoded: &[u8], ts: TimeStamp) -> Bytes {
    let mut out = Vec::with_capacity(encoded.len() + TS_BYTES);
    out.extend_from_slice(encoded);
    encode_u64_desc(ts.0, &mut out);
    out.into()
}

/// Splits a [`versioned`] key into the encoded key and the timestamp.
///
/// # Errors
/// [`ReadError::Failed`] if it is too short.
#[inline]
pub fn split(stored_key: &[u8]) -> Result<(&[u8], TimeStamp), ReadError> {
    let short = || ReadError::Failed(format!("a versioned key of {} bytes has no timestamp", stored_key.len()));
    let (encoded, ts) = stored_key.split_last_chunk::<TS_BYTES>().ok_or_else(short)?;
    Ok((encoded, TimeStamp(!u64::from_be_bytes(*ts))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versioned_key_matches_tikv() {
        let stored_key = versioned(&encode(b"k"), TimeStamp(5));
        assert_eq!(stored_key, b"\x6B\0\0\0\0\0\0\0\xF8\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFA".as_slice());
        assert_eq!(split(&stored_key), Ok((encode(b"k").as_ref(), TimeStamp(5))));
        assert_eq!(decode(&encode(b"k")), Ok(Bytes::from_static(b"k")));
    }

    #[test]
    fn after_separates_versions_of_adjacent_keys() {
        let end = after(&encode(b"k"));
        for ts in [0, 1, u64::MAX] {
            assert!(versioned(&encode(b"k"), TimeStamp(ts)) < end);
            assert!(versioned(&encode(b"k\0"), TimeStamp(ts)) > end);
        }
    }

    #[test]
    fn malformed_keys_are_rejected() {
        assert!(decode(b"k").is_err());
        assert!(decode(&versioned(&encode(b"k"), TimeStamp(1))).is_err());
        assert!(split(b"short").is_err());
    }
}
