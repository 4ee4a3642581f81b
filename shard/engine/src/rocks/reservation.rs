//! Takes memory out of the block cache's capacity, through `reservation.cc`.
//!
//! Lowering the capacity would evict nothing until the next block is added. A write buffer manager instead adds pinned
//! entries without data, which evict blocks at once. This one belongs to no database, so it has no other effect.

use std::sync::atomic::{AtomicUsize, Ordering};

use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr as _, Options, WriteBufferManager};

use super::BlockCache;

unsafe extern "C" {
    fn basalt_resize_reservation(options: *const rocksdb_options_t, before: usize, after: usize);
}

/// Memory that counts against the block cache until this is dropped. The default counts against nothing.
#[derive(Default)]
pub struct CacheReservation {
    /// The options only hold the manager, whose pointer the binding hides.
    options: Option<Options>,
    bytes: AtomicUsize,
}

impl CacheReservation {
    /// Creates a reservation of no bytes.
    pub fn new(cache: &BlockCache) -> CacheReservation {
        let manager = WriteBufferManager::new_write_buffer_manager_with_cache(0, false, cache.cache.clone());
        let mut options = Options::default();
        options.set_write_buffer_manager(&manager);
        CacheReservation { options: Some(options), bytes: AtomicUsize::new(0) }
    }

    /// Returns the size.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) as u64
    }

    /// Sets the size. The cache rounds it up to 256 KiB, and follows a decrease once that reaches a quarter. Blocks.
    pub fn resize(&self, bytes: u64) {
        let before = self.bytes.swap(bytes as usize, Ordering::Relaxed);
        if let Some(options) = &self.options {
            // SAFETY: the options are alive and have a manager, whose calls are thread-safe.
            unsafe { basalt_resize_reservation(options.as_raw_ptr(), before, bytes as usize) }
        }
    }
}

impl Drop for CacheReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_counts_against_the_cache_until_it_is_dropped() {
        let cache = BlockCache::new(64 << 20);
        let (empty, reservation) = (cache.used_bytes(), CacheReservation::new(&cache));
        for mib in [16, 4] {
            reservation.resize(mib << 20);
            assert_eq!((cache.used_bytes() - empty) >> 20, mib as usize);
        }
        drop(reservation);
        assert_eq!(cache.used_bytes(), empty);
    }
}
