//! Keys and values of all workloads.

use base::Prng;
use bytes::Bytes;

/// Key size.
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
