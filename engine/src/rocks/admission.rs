//! Decides which gets add their block to the block cache.
//!
//! Caching a block allocates cold memory and evicts another block, which costs more than reading a small block from the
//! page cache. While the cache is full, only a sample of the gets therefore cache their block. Most blocks that are
//! read once avoid the cost, and a hot block is still cached after a few reads.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use super::options::BlockCache;

/// While the cache is full, one get in this many adds its block.
const ADMIT_ONE_IN: u32 = 4;
/// Reading the cache's usage sums over its internal partitions, so it is done only once in this many gets.
const MEASURE_ONE_IN: u32 = 64;

pub(super) struct Admission {
    cache: BlockCache,
    gets: AtomicU32,
    is_full: AtomicBool,
}

impl Admission {
    pub(super) fn new(cache: BlockCache) -> Admission {
        Admission { cache, gets: AtomicU32::new(0), is_full: AtomicBool::new(false) }
    }

    /// Returns whether the next get that may read from disk should fill the cache.
    pub(super) fn admits(&self) -> bool {
        let get = self.gets.fetch_add(1, Ordering::Relaxed);
        if get.is_multiple_of(MEASURE_ONE_IN) {
            self.is_full.store(self.cache.used_bytes() >= self.cache.capacity_bytes() / 16 * 15, Ordering::Relaxed);
        }
        get.is_multiple_of(ADMIT_ONE_IN) || !self.is_full.load(Ordering::Relaxed)
    }
}
