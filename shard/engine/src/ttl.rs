//! The compaction filter for expired raw values.
//!
//! Reads check expiry themselves, so the filter only reclaims space. It must never touch a key that is not raw data.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::keys;

/// How raw values encode their expiry (`kvrpcpb.APIVersion` and `storage.enable-ttl`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RawFormat {
    /// The stored value is the user value, with no expiry time.
    V1,
    /// The value, then the expiry in Unix seconds as 8 big-endian bytes; 0 means never.
    V1Ttl,
    /// The value, an optional 8-byte expiry, then a flags byte. Applies only to raw keys (prefix `r`).
    V2,
}

/// The filter's decision for one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlDecision {
    /// Keep the entry.
    Keep,
    /// Drop the entry.
    Remove,
    /// Replace the value with an API V2 deletion marker.
    MarkDeleted,
}

/// An API V2 deletion marker: only the flags byte, with the deletion bit set.
pub(crate) const TOMBSTONE_V2: &[u8] = &[FLAG_DELETED];
const FLAG_EXPIRES: u8 = 0b01;
const FLAG_DELETED: u8 = 0b10;

/// Drops expired raw values in compactions of the default CF.
#[derive(Clone, Debug)]
pub struct TtlFilter {
    format: RawFormat,
    unix_seconds: Arc<AtomicU64>,
}

impl TtlFilter {
    /// Creates a filter for `format`. The caller keeps `unix_seconds` current; while it is 0 nothing expires.
    pub fn new(format: RawFormat, unix_seconds: Arc<AtomicU64>) -> TtlFilter {
        TtlFilter { format, unix_seconds }
    }

    /// Returns whether values of this format can expire.
    pub fn is_needed(&self) -> bool {
        self.format != RawFormat::V1
    }

    /// Decides what to do with the entry with engine key `key`.
    ///
    /// Under API V2, dropping an expired version would expose the previous one, so it becomes a deletion marker.
    pub fn decide(&self, key: &[u8], value: &[u8]) -> TtlDecision {
        match self.expiry(key, value) {
            Some(expiry) if expiry <= self.now() && self.format == RawFormat::V2 => TtlDecision::MarkDeleted,
            Some(expiry) if expiry <= self.now() => TtlDecision::Remove,
            _ => TtlDecision::Keep,
        }
    }

    /// Returns the filter's current time in Unix seconds.
    pub fn now(&self) -> u64 {
        self.unix_seconds.load(Ordering::Relaxed)
    }

    /// Returns the expiry of a default CF entry in Unix seconds, or `None` if it never expires.
    pub fn expiry(&self, key: &[u8], value: &[u8]) -> Option<u64> {
        let key = keys::origin_key(key)?;
        let value = match (self.format, value.split_last()) {
            (RawFormat::V1Ttl, _) => value,
            (RawFormat::V2, Some((flags, rest))) if key.first() == Some(&b'r') && flags & FLAG_EXPIRES != 0 => rest,
            _ => return None,
        };
        value.last_chunk().map(|bytes| u64::from_be_bytes(*bytes)).filter(|expiry| *expiry != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(expiry: u64, tail: &[u8]) -> Vec<u8> {
        [b"value".as_slice(), &expiry.to_be_bytes(), tail].concat()
    }

    #[test]
    fn only_raw_values_expire_and_exactly_at_their_expiry() {
        let now = Arc::new(AtomicU64::new(1000));
        let v1 = TtlFilter::new(RawFormat::V1Ttl, now.clone());
        assert_eq!(v1.decide(b"zk", &value(1000, b"")), TtlDecision::Remove);
        assert_eq!(v1.decide(b"zk", &value(1001, b"")), TtlDecision::Keep);
        assert_eq!(v1.decide(b"zk", &value(0, b"")), TtlDecision::Keep);
        assert_eq!(v1.decide(b"zk", b"short"), TtlDecision::Keep);
        assert_eq!(v1.decide(b"\x01\x01", &value(1, b"")), TtlDecision::Keep);
        let v2 = TtlFilter::new(RawFormat::V2, now.clone());
        assert_eq!(v2.decide(b"zrk", &value(1000, &[1])), TtlDecision::MarkDeleted);
        assert_eq!(v2.decide(b"zrk", &value(1000, &[0])), TtlDecision::Keep);
        assert_eq!(v2.decide(b"zxk", &value(1000, &[1])), TtlDecision::Keep);
        assert_eq!(v2.decide(b"zrk", &[1]), TtlDecision::Keep);
        assert_eq!(v2.decide(b"zrk", b""), TtlDecision::Keep);
        assert!(!TtlFilter::new(RawFormat::V1, now.clone()).is_needed());
        now.store(0, Ordering::Relaxed);
        assert_eq!(v1.decide(b"zk", &value(1000, b"")), TtlDecision::Keep);
    }
}
