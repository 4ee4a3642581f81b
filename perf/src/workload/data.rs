//! Keys and values of all workloads.

use std::ops::Range;

use base::Prng;
use bytes::Bytes;

use crate::table::{grouped, short};

pub(crate) const KEY_BYTES: usize = 16;
/// Default value size.
pub(crate) const VALUE_BYTES: usize = 128;

/// Returns `prefix` followed by the big-endian `number`, so that keys sort by number.
pub(crate) fn key(prefix: &[u8; 8], number: u64) -> Bytes {
    let mut key = [0; KEY_BYTES];
    key[..8].copy_from_slice(prefix);
    key[8..].copy_from_slice(&number.to_be_bytes());
    Bytes::copy_from_slice(&key)
}

/// Returns the numbers of a random run of `rows` of `keys` keys, or of all keys if there are fewer.
pub(crate) fn scan_range(prng: &mut Prng, keys: u64, rows: u64) -> Range<u64> {
    let first = prng.below(keys.saturating_sub(rows).max(1));
    first..keys.min(first + rows)
}

/// Returns the numbers of some of `keys` keys: at least one in every SST block of 4 KiB or more.
pub(crate) fn block_samples(keys: u64) -> impl Iterator<Item = u64> {
    (0..keys).step_by((4 << 10) / (KEY_BYTES + VALUE_BYTES) - 4)
}

/// Returns the number of a key that [`key`] made.
pub(crate) fn key_number(key: &[u8]) -> Option<u64> {
    key.last_chunk().map(|number| u64::from_be_bytes(*number))
}

/// Describes a data set, for example `100,000 keys (14.4 MB)`.
pub(crate) fn describe(keys: u64) -> String {
    let megabytes = keys as f64 * (KEY_BYTES + VALUE_BYTES) as f64 / 1e6;
    format!("{} keys ({} MB)", grouped(keys as f64), short(megabytes))
}

/// The prefix of the raw workloads' keys.
pub(crate) const RAW: &[u8; 8] = b"benchkey";

/// A pool of random bytes from which values are sliced without copying.
#[derive(Clone)]
pub(crate) struct Values(Bytes);

/// Size of the pool. It exceeds every value size.
const POOL_BYTES: usize = 1 << 20;

impl Values {
    pub(crate) fn new(prng: &mut Prng) -> Values {
        let mut pool = vec![0; POOL_BYTES];
        prng.fill(&mut pool);
        Values(pool.into())
    }

    /// Returns a random value of `bytes` bytes, which must be less than 1 MiB.
    pub(crate) fn value(&self, prng: &mut Prng, bytes: usize) -> Bytes {
        let at = prng.below((POOL_BYTES - bytes) as u64) as usize;
        self.0.slice(at..at + bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_of_more_rows_than_keys_starts_at_the_first_key() {
        let mut prng = Prng::new(1);
        assert_eq!([1, 99, 100].map(|keys| scan_range(&mut prng, keys, 100)), [0..1, 0..99, 0..100]);
        assert!((0..1000).all(|_| scan_range(&mut prng, 150, 100).count() == 100));
    }
}
