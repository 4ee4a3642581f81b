//! Converts an application's raw keys to those of requests and of region bounds.

use base::codec::{decode_memcomparable, memcomparable};
use bytes::Bytes;
use proto::kvrpcpb::ApiVersion;

/// The raw range of the default keyspace.
const START: &[u8] = b"r\0\0\0";
const END: &[u8] = b"r\0\0\x01";

/// The API version of a client's requests. Under V2, raw keys lie in the default keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum KeyCodec {
    #[default]
    V1,
    V2,
}

impl KeyCodec {
    pub(crate) fn api_version(self) -> i32 {
        (if self == KeyCodec::V2 { ApiVersion::V2 } else { ApiVersion::V1 }).into()
    }

    pub(crate) fn request_key(self, key: &Bytes) -> Bytes {
        if self == KeyCodec::V2 { [START, key].concat().into() } else { key.clone() }
    }

    /// Like [`KeyCodec::request_key`], for an end key. An empty one is unbounded.
    pub(super) fn request_end(self, end: &Bytes) -> Bytes {
        if self == KeyCodec::V2 && end.is_empty() { END.into() } else { self.request_key(end) }
    }

    /// Reverses [`KeyCodec::request_key`].
    pub(super) fn application_key(self, key: Bytes) -> Bytes {
        if self == KeyCodec::V2 { key.slice(START.len()..) } else { key }
    }

    /// Returns the form in which region bounds compare with `key`.
    pub(crate) fn region_key(self, key: &[u8]) -> Vec<u8> {
        if self == KeyCodec::V2 { memcomparable(&[START, key].concat()) } else { key.to_vec() }
    }

    /// Returns a region's end as an application key. It is empty if the region has all remaining keys.
    pub(super) fn application_end(self, bound: &Bytes) -> Bytes {
        if self == KeyCodec::V1 || bound.is_empty() {
            return bound.clone();
        }
        let (key, _) = decode_memcomparable(bound).expect("an encoded region bound");
        key.strip_prefix(START).map(Bytes::copy_from_slice).unwrap_or_default()
    }
}
