//! The keys at which compactions end their SSTs, so that a large region shares few of them with its neighbours.

use std::collections::BTreeSet;
use std::ffi::c_void;
use std::ops::Bound;
use std::sync::{Arc, PoisonError, RwLock};

use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr as _, Options};

/// The bounds of one database.
#[derive(Default)]
pub(super) struct SstBounds(RwLock<BTreeSet<Vec<u8>>>);

impl SstBounds {
    pub(super) fn set(&self, keys: BTreeSet<Vec<u8>>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = keys;
    }

    /// Applies `partitioner.cc` to the CF that is opened with `options`.
    pub(super) fn install(self: &Arc<SstBounds>, options: &mut Options) {
        unsafe extern "C" {
            fn basalt_use_partitioner(options: *mut rocksdb_options_t, bounds: *const c_void);
        }
        // SAFETY: `options` is alive and borrowed exclusively. Its partitioner owns one count of the bounds.
        unsafe { basalt_use_partitioner(options.as_raw_ptr(), Arc::into_raw(self.clone()).cast()) }
    }
}

/// Gives up the count that [`SstBounds::install`] has passed on.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_bounds_release(bounds: *const SstBounds) {
    // SAFETY: the pointer came from `Arc::into_raw`, and is released once.
    drop(unsafe { Arc::from_raw(bounds) });
}

/// Calls `assign` with `next` and the first bound above `key`, if there is one.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_bounds_next(
    bounds: &SstBounds,
    key: *const u8,
    len: usize,
    next: *mut c_void,
    assign: extern "C" fn(*mut c_void, *const u8, usize),
) {
    // SAFETY: the caller passes a key of `len` bytes.
    let key = if len == 0 { &[] } else { unsafe { std::slice::from_raw_parts(key, len) } };
    let keys = bounds.0.read().unwrap_or_else(PoisonError::into_inner);
    if let Some(bound) = keys.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next() {
        assign(next, bound.as_ptr(), bound.len());
    }
}
