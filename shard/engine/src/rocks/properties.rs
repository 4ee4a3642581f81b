//! Records [`TableProperties`] in new SSTs and reads them back, through `properties.cc`.

use std::ffi::c_void;

use librocksdb_sys::{rocksdb_column_family_handle_t, rocksdb_options_t, rocksdb_t};
use mvcc::Cf;
use prost::Message as _;
use rocksdb::{AsColumnFamilyRef as _, AsRawPtr as _, Options, ReadOptions, ReadTier};

use super::RocksEngine;
use crate::properties::{Collector, TableProperties};

/// A region of 256 MiB has about 512 sampled keys, so its estimated size has a standard error of 4.4%.
const SAMPLE_INTERVAL: u64 = 512 << 10;

/// Copies `len` bytes to `out`.
type Receive = unsafe extern "C" fn(out: *mut c_void, bytes: *const u8, len: usize);

unsafe extern "C" {
    fn basalt_use_collector(options: *mut rocksdb_options_t, is_write_cf: bool);
    /// Passes on the property of each SST that overlaps the range. Returns false if one lacks it or cannot be read.
    fn basalt_load_properties(
        db: *mut rocksdb_t,
        cf: *mut rocksdb_column_family_handle_t,
        start: *const u8,
        start_len: usize,
        end: *const u8,
        end_len: usize,
        out: *mut c_void,
        receive: Receive,
    ) -> bool;
}

/// Adds properties to the SSTs that are written with `options`, if `cf` has them.
pub(super) fn install(options: &mut Options, cf: Cf) {
    if matches!(cf, Cf::Default | Cf::Write) {
        // SAFETY: `options` is alive and borrowed exclusively.
        unsafe { basalt_use_collector(options.as_raw_ptr(), cf == Cf::Write) }
    }
}

/// The backend of [`Engine`](crate::Engine), which documents this method.
impl RocksEngine {
    pub(crate) fn properties(&self, cf: Cf, start: &[u8], end: &[u8]) -> Option<Vec<TableProperties>> {
        unsafe extern "C" fn push(out: *mut c_void, stored: *const u8, len: usize) {
            // SAFETY: `out` is `tables`, and `stored` has `len` bytes.
            let (tables, stored) = unsafe { (&mut *out.cast::<Vec<Option<TableProperties>>>(), slice(stored, len)) };
            tables.push(TableProperties::decode(stored).ok());
        }
        // In this order, a flush in between hides nothing.
        let (mut tables, handle) = (vec![self.memtable_properties(cf, start, end)], self.handle());
        // SAFETY: the handle keeps the database open, and the keys and `tables` outlive the call.
        let is_complete = unsafe {
            let (db, cf, out) = (handle.db().as_raw_ptr(), handle.cf_handle(cf).inner(), (&raw mut tables).cast());
            basalt_load_properties(db, cf, start.as_ptr(), start.len(), end.as_ptr(), end.len(), out, push)
        };
        is_complete.then(|| tables.into_iter().collect())?
    }

    fn memtable_properties(&self, cf: Cf, start: &[u8], end: &[u8]) -> Option<TableProperties> {
        let (mut options, handle) = (ReadOptions::default(), self.handle());
        options.set_read_tier(ReadTier::Memtable);
        options.set_total_order_seek(true);
        options.set_iterate_upper_bound(end);
        let mut iter = handle.db().raw_iterator_cf_opt(handle.cf_handle(cf), options);
        let mut collector = Collector::new(cf, SAMPLE_INTERVAL);
        iter.seek(start);
        while let Some((key, value)) = iter.item() {
            collector.add(key, value);
            executor::share_cpu_in_background();
            iter.next();
        }
        iter.status().ok().map(|()| collector.finish())
    }
}

/// # Safety
/// `bytes` has `len` bytes while the slice exists. It may be null if `len` is 0.
pub(super) unsafe fn slice<'a>(bytes: *const u8, len: usize) -> &'a [u8] {
    // SAFETY: guaranteed by the caller.
    if len == 0 { &[] } else { unsafe { std::slice::from_raw_parts(bytes, len) } }
}

#[unsafe(no_mangle)]
extern "C" fn basalt_collector_create(is_write_cf: bool) -> Box<Collector> {
    Box::new(Collector::new(if is_write_cf { Cf::Write } else { Cf::Default }, SAMPLE_INTERVAL))
}

#[unsafe(no_mangle)]
extern "C" fn basalt_collector_destroy(collector: Box<Collector>) {
    drop(collector);
}

#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_collector_add(
    collector: &mut Collector,
    key: *const u8,
    key_len: usize,
    value: *const u8,
    value_len: usize,
) {
    // SAFETY: the caller passes a key and a value of these lengths.
    unsafe { collector.add(slice(key, key_len), slice(value, value_len)) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_collector_encode(collector: &mut Collector, out: *mut c_void, receive: Receive) {
    let stored = collector.encode();
    // SAFETY: the caller passes the `out` that `receive` expects.
    unsafe { receive(out, stored.as_ptr(), stored.len()) }
}
