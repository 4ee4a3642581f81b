//! Decides which reads add their blocks to the block cache.
//!
//! Caching a block allocates cold memory and evicts another block, which costs more than reading a small block from the
//! page cache. While the cache is full, only a sample of the reads therefore cache their blocks. Most blocks that
//! are read once avoid the cost, and a hot block is still cached after a few reads.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use super::options::BlockCache;

/// While the cache is full, one read in this many adds its blocks.
const ADMIT_ONE_IN: u32 = 4;
/// Reading the cache's usage sums over its internal partitions, so it is done only once in this many reads.
const MEASURE_ONE_IN: u32 = 64;

pub(super) struct Admission {
    cache: BlockCache,
    reads: AtomicU32,
    is_full: AtomicBool,
}

impl Admission {
    pub(super) fn new(cache: BlockCache) -> Admission {
        Admission { cache, reads: AtomicU32::new(0), is_full: AtomicBool::new(false) }
    }

    /// Returns whether the next get or iterator should fill the cache.
    pub(super) fn admits(&self) -> bool {
        let read = self.reads.fetch_add(1, Ordering::Relaxed);
        if read.is_multiple_of(MEASURE_ONE_IN) {
            self.is_full.store(self.cache.used_bytes() >= self.cache.capacity_bytes() / 16 * 15, Ordering::Relaxed);
        }
        read.is_multiple_of(ADMIT_ONE_IN) || !self.is_full.load(Ordering::Relaxed)
    }
}
