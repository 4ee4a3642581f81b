//! Room for the pairs of a scan, which share allocations.

use bytes::{Bytes, BytesMut};

/// The largest allocation that pairs share.
const CHUNK_BYTES_MAX: u64 = 16 << 10;

/// What is left of the last allocation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chunks(BytesMut);

impl Chunks {
    /// Copies a key and its value. A new allocation is as large as the `held_bytes` that the scan has already, so that short ones waste
    /// little.
    pub(crate) fn copy(&mut self, pair: [&[u8]; 2], held_bytes: u64) -> [Bytes; 2] {
        let len = pair[0].len() + pair[1].len();
        if self.0.capacity() < len {
            self.0 = BytesMut::with_capacity(len.max(held_bytes.min(CHUNK_BYTES_MAX) as usize));
        }
        pair.map(|bytes| {
            self.0.extend_from_slice(bytes);
            self.0.split().freeze()
        })
    }
}
