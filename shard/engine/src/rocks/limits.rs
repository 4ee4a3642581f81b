//! Changes the capacity of the block cache and the number of background threads, through `limits.cc`.

use std::ffi::c_int;
use std::sync::atomic::Ordering;

use librocksdb_sys::{rocksdb_options_t, rocksdb_t};
use rocksdb::{AsRawPtr as _, Options};

use super::{BlockCache, RocksEngine};

unsafe extern "C" {
    fn basalt_empty_row_cache(options: *const rocksdb_options_t);
    fn basalt_set_background_jobs(db: *mut rocksdb_t, jobs: c_int) -> bool;
}

impl BlockCache {
    /// Sets the capacity. A cache that holds more than that drops all blocks that are not in use. Blocks.
    ///
    /// Evicting only the excess would return no memory to the kernel: the evicted blocks are scattered, so nearly each of
    /// the allocator's pages would keep some block.
    pub fn resize(&self, capacity_bytes: usize) {
        let before = self.capacity_bytes.swap(capacity_bytes, Ordering::Relaxed);
        self.cache.clone().set_capacity(capacity_bytes);
        if capacity_bytes < before && self.used_bytes() > capacity_bytes {
            // The options only hold the cache, whose pointer the binding hides.
            let mut options = Options::default();
            options.set_row_cache(&self.cache);
            // SAFETY: the options are alive and have a cache, whose calls are thread-safe.
            unsafe { basalt_empty_row_cache(options.as_raw_ptr()) }
        }
    }
}

impl RocksEngine {
    pub(crate) fn set_background_jobs(&self, jobs: i32) {
        let _shared = self.share_instance();
        if self.shared.opener.background_jobs.swap(jobs, Ordering::Relaxed) == jobs {
            return;
        }
        let handle = self.handle();
        // SAFETY: the handle keeps the database open, and the calls are thread-safe.
        let set = || unsafe { basalt_set_background_jobs(handle.db().as_raw_ptr(), jobs) };
        // New threads inherit the priority.
        if !executor::with_low_priority(set) {
            tracing::warn!(path = %self.shared.path.display(), "RocksDB has not recorded its new number of jobs");
        }
    }
}
