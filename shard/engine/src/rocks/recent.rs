//! Lists keys without reading the SSTs whose versions are all old, through `recent.cc`.

use std::sync::Arc;

use librocksdb_sys::{self as sys, rocksdb_column_family_handle_t, rocksdb_iterator_t, rocksdb_t};
use mvcc::{Cf, ReadError};
use prost::Message as _;
use rocksdb::{AsColumnFamilyRef as _, AsRawPtr as _};

use super::call_counts::count;
use super::ffi::take_error;
use super::owned::Handle;
use super::properties::slice;
use crate::TableProperties;

unsafe extern "C" {
    fn basalt_recent_create(
        db: *mut rocksdb_t,
        cf: *mut rocksdb_column_family_handle_t,
        end: *const u8,
        end_len: usize,
        ts: u64,
    ) -> *mut rocksdb_iterator_t;
    fn basalt_recent_destroy(iter: *mut rocksdb_iterator_t);
}

/// An iterator over the present keys of the memtables, and of the SSTs that have a version above a timestamp.
pub(crate) struct RecentIter {
    iter: *mut rocksdb_iterator_t,
    handle: Arc<Handle>,
}

// SAFETY: an iterator may move between threads.
unsafe impl Send for RecentIter {}

impl RecentIter {
    pub(super) fn new(handle: Arc<Handle>, cf: Cf, end: &[u8], ts: u64) -> RecentIter {
        // SAFETY: the handle keeps the database open, and the call copies `end`.
        let iter = unsafe {
            basalt_recent_create(handle.db().as_raw_ptr(), handle.cf_handle(cf).inner(), end.as_ptr(), end.len(), ts)
        };
        RecentIter { iter, handle }
    }

    /// Seeks to `target`, or steps if there is none. Returns the key.
    pub(crate) fn advance(&mut self, target: Option<&[u8]>) -> Result<Option<&[u8]>, ReadError> {
        count(|calls| &calls.steps_total, 1);
        executor::share_cpu_in_background();
        let (mut len, mut error) = (0, std::ptr::null_mut());
        // SAFETY: the iterator steps and lends its key only while it is valid. The key lasts until the next step.
        unsafe {
            match target {
                Some(key) => sys::rocksdb_iter_seek(self.iter, key.as_ptr().cast(), key.len()),
                None if sys::rocksdb_iter_valid(self.iter) != 0 => sys::rocksdb_iter_next(self.iter),
                None => {}
            }
            if sys::rocksdb_iter_valid(self.iter) != 0 {
                let key = sys::rocksdb_iter_key(self.iter, &raw mut len);
                return Ok(Some(slice(key.cast(), len)));
            }
            sys::rocksdb_iter_get_error(self.iter, &raw mut error);
            take_error(error).map_or(Ok(None), |message| Err(self.handle.read_failure(message)))
        }
    }
}

impl Drop for RecentIter {
    fn drop(&mut self) {
        // SAFETY: the iterator is not used again, and the database is still open.
        unsafe { basalt_recent_destroy(self.iter) }
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_has_newer_versions(property: *const u8, len: usize, ts: u64) -> bool {
    // SAFETY: the caller passes `len` bytes.
    TableProperties::decode(unsafe { slice(property, len) }).ok().is_none_or(|table| table.max_ts > Some(ts))
}
