//! What a raw backup copies of one entry.

use bytes::Bytes;

use super::{Entry, Sink};
use crate::ReadError;
use crate::raw::{RawMode, RawReader};

/// The gRPC metadata key with which a raw `Backup` call asks the store to leave out the entries of transactions.
pub const RAW_ONLY_KEY: &str = "basalt-raw-only";

/// The prefix of raw keys in the default keyspace of API V2, and the end of their range.
const DEFAULT_KEYSPACE: (&[u8], &[u8]) = (b"r\0\0\0", b"r\0\0\x01");

/// The timestamp of a converted key, which is below that of any later write.
const CONVERTED_TS: u64 = 1;

/// Selects the newest version of each raw key, unless it is deleted or has expired.
#[derive(Clone, Copy, Debug)]
pub struct RawSelection {
    /// The stored format, the CF and the current time.
    pub reader: RawReader,
    /// Whether to convert the entries from API V1 to the default keyspace of API V2.
    pub converts_to_v2: bool,
}

impl RawSelection {
    /// Handles the newest version of a key.
    #[inline]
    pub(super) fn visit<S: Sink>(self, (key, stored): (&[u8], &[u8]), sink: &mut S) -> Result<(), S::Error> {
        let RawReader { mode, cf, now } = self.reader;
        let raw = mode.borrow_value(stored).map_err(|error| ReadError::Failed(error.to_string()))?;
        if !raw.is_alive(now) {
            return Ok(());
        }
        if self.converts_to_v2 {
            let user_key = &[DEFAULT_KEYSPACE.0, key].concat()[..];
            let key = &RawMode::V2.encode_key(user_key, CONVERTED_TS);
            let value = &RawMode::V2.encode_value(&Bytes::copy_from_slice(raw.value), raw.expires);
            return sink.put(Entry { cf, key, value, pair: Some((user_key, raw.value)) });
        }
        let malformed = || ReadError::Failed(format!("a raw key of {} bytes is malformed", key.len()));
        let user_key = mode.decode_key(key).ok_or_else(malformed)?;
        sink.put(Entry { cf, key, value: stored, pair: Some((&user_key, raw.value)) })
    }
}

/// Returns the API V2 range to which the API V1 keys in `[start, end)` are converted. An empty `end` is unbounded.
pub fn v2_range(start: &[u8], end: &[u8]) -> (Bytes, Bytes) {
    let (prefix, keyspace_end) = DEFAULT_KEYSPACE;
    let end = if end.is_empty() { keyspace_end.to_vec() } else { [prefix, end].concat() };
    ([prefix, start].concat().into(), end.into())
}
