//! Keys and values of all workloads.

use base::Prng;
use bytes::Bytes;

/// Bytes of a key of the raw workloads.
pub(crate) const KEY_BYTES: usize = 16;
/// Bytes of a value, unless a workload says otherwise.
pub(crate) const VALUE_BYTES: usize = 128;

/// The key of `number` under an eight-byte prefix: it sorts by number.
pub(crate) fn key(prefix: &[u8; 8], number: u64) -> Bytes {
    let mut key = [0; KEY_BYTES];
    key[..8].copy_from_slice(prefix);
    key[8..].copy_from_slice(&number.to_be_bytes());
    Bytes::copy_from_slice(&key)
}

/// The prefix of the raw workloads' keys.
pub(crate) const RAW: &[u8; 8] = b"benchkey";

/// Random values without a copy: slices of a pool.
#[derive(Clone)]
pub(crate) struct Values(Bytes);

/// Random bytes that values are cut from; longer than any value.
const POOL_BYTES: usize = 1 << 20;

impl Values {
    pub(crate) fn new(prng: &mut Prng) -> Values {
        let mut pool = vec![0; POOL_BYTES];
        prng.fill(&mut pool);
        Values(pool.into())
    }

    /// A value of `bytes` bytes, which are fewer than a mebibyte.
    pub(crate) fn value(&self, prng: &mut Prng, bytes: usize) -> Bytes {
        let at = prng.below((POOL_BYTES - bytes) as u64) as usize;
        self.0.slice(at..at + bytes)
    }
}
