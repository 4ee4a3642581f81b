//! An arena that lets the pairs of a scan share allocations.

use bytes::{Bytes, BytesMut};

/// The largest allocation that pairs share.
const CHUNK_BYTES_MAX: u64 = 16 << 10;

/// The unused rest of the last allocation.
#[derive(Clone, Debug, Default)]
pub(crate) struct PairArena(BytesMut);

impl PairArena {
    /// Copies a key and its value. Allocations grow with `scanned_bytes`, so short scans waste little memory.
    pub(crate) fn copy(&mut self, pair: [&[u8]; 2], scanned_bytes: u64) -> [Bytes; 2] {
        let len = pair[0].len() + pair[1].len();
        if self.0.capacity() < len {
            self.0 = BytesMut::with_capacity(len.max(scanned_bytes.min(CHUNK_BYTES_MAX) as usize));
        }
        pair.map(|bytes| {
            self.0.extend_from_slice(bytes);
            self.0.split().freeze()
        })
    }
}
