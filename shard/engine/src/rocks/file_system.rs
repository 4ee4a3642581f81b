//! Reads of SSTs, which RocksDB passes here through `file_system.cc`.
//!
//! A core's read has an I/O timeout. It succeeds only if the page cache has the block, and otherwise times out at once.

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, OsStr, c_char, c_void};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::sync::{Mutex, Once, PoisonError};

use encryption::{DecryptError, Encryption, HEADER_PREFIX_BYTES};
use executor::{BufferedFile, CachedRead, FileRange};
use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr as _, Options};

use super::call_counts::count;
use super::sst_handle::{FREE_DESCRIPTORS, SstHandle as Sst};

/// The largest block that a core reads. Copying, verifying and decompressing it takes up to about 200 µs.
const BLOCK_BYTES_MAX: usize = 256 << 10;

/// RocksDB goes on without a filter that a core refuses. Attempts therefore end there until the pool has read the block.
/// This many refusals per SST pass after that, because loads are costly while the cache cannot keep the block.
const REFUSALS_PER_LOAD: u32 = 64;

/// Bytes that one [`attempt`] may read from the page cache, or get as large values: about half a millisecond of work.
const ATTEMPT_BYTES_MAX: usize = 1 << 20;

/// Linux's error number for a failed read.
pub(super) const EIO: i32 = 5;
/// Those for a wrong checksum, and for a missing key.
const EBADMSG: i32 = 74;
const ENOKEY: i32 = 126;

thread_local! {
    /// The bytes that the running [`attempt`] may still read. `None` outside an attempt.
    static BUDGET: Cell<Option<usize>> = const { Cell::new(None) };
    /// The first block that the running attempt did not find in the page cache.
    static MISSED: RefCell<Option<FileRange>> = const { RefCell::new(None) };
    static REFUSED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Runs `read`, which uses [`Tier::Cache`](crate::Tier::Cache), with a bound on the blocks that it takes from the page
/// cache. Also returns the first block that was not there. Once that is loaded, a new attempt gets further.
pub fn attempt<T>(read: impl FnOnce() -> T) -> (T, Option<FileRange>) {
    BUDGET.set(Some(ATTEMPT_BYTES_MAX));
    REFUSED_BYTES.set(0);
    let result = read();
    BUDGET.set(None);
    (result, MISSED.take())
}

/// Charges the running attempt for a large value, which RocksDB may have copied. Returns `false` if earlier reads had
/// used up its budget.
pub(super) fn charge_value(bytes: usize) -> bool {
    BUDGET.replace(BUDGET.get().map(|left| left.saturating_sub(bytes))) != Some(0)
}

/// Like [`charge_value`], for a value that nothing has copied yet. Also refuses one that exceeds a whole budget.
pub(crate) fn may_copy(bytes: usize) -> bool {
    if bytes > ATTEMPT_BYTES_MAX {
        REFUSED_BYTES.set(bytes);
        return false;
    }
    charge_value(bytes)
}

/// Returns the size of the value that was too large for the [`attempt`] that has just ended, or 0.
pub fn refused_bytes() -> usize {
    REFUSED_BYTES.get()
}

/// Makes RocksDB read SSTs through this module, and encrypt and decrypt its files with `encryption`.
pub(super) fn install(options: &mut Options, encryption: &Encryption) {
    unsafe extern "C" {
        fn basalt_env_create(keys: *const c_void) -> *mut c_void;
        fn basalt_use_env(options: *mut rocksdb_options_t, env: *mut c_void);
    }
    /// One environment for each set of keys. They are never destroyed, because RocksDB's threads may run until the
    /// process exits.
    static ENVIRONMENTS: Mutex<Vec<(&Encryption, AtomicPtr<c_void>)>> = Mutex::new(Vec::new());
    let mut known = ENVIRONMENTS.lock().unwrap_or_else(PoisonError::into_inner);
    let index = known.iter().position(|(keys, _)| keys.is_same(encryption)).unwrap_or_else(|| {
        let keys: &Encryption = Box::leak(Box::new(encryption.clone()));
        // SAFETY: `keys` is never freed.
        known.push((keys, AtomicPtr::new(unsafe { basalt_env_create(std::ptr::from_ref(keys).cast()) })));
        known.len() - 1
    });
    // SAFETY: `options` is alive and borrowed exclusively. The environment that it receives is never destroyed.
    unsafe { basalt_use_env(options.as_raw_ptr(), *known[index].1.get_mut()) }
}

fn read_cached(sst: &Sst, offset: u64, buffer: &mut [u8]) -> bool {
    let budget = BUDGET.get();
    let may_pass = || sst.refusals.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok();
    if buffer.len() > BLOCK_BYTES_MAX && !may_pass() {
        sst.awaits_load.store(true, Ordering::Relaxed);
        BUDGET.set(budget.map(|_| 0));
    }
    let Some(file) = sst.kept() else { return false };
    if buffer.len() > BLOCK_BYTES_MAX.min(budget.unwrap_or(usize::MAX)) {
        return false;
    }
    BUDGET.set(budget.map(|bytes| bytes - buffer.len()));
    let stored_offset = sst.stored_offset(offset);
    let outcome = file.read_cached(stored_offset, buffer);
    if outcome == CachedRead::Hit {
        sst.decrypt(offset, buffer);
    }
    if outcome == CachedRead::Miss && budget.is_some() {
        MISSED.with_borrow_mut(|missed| {
            missed.get_or_insert_with(|| FileRange {
                file: file.clone(),
                offset: stored_offset,
                len: buffer.len() as u32,
            });
        });
    }
    if outcome == CachedRead::Unavailable {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| tracing::warn!("cannot read SSTs with RWF_NOWAIT; for faster reads, use ext4 or XFS"));
    }
    count(|calls| &calls.page_cache_reads_total, usize::from(outcome == CachedRead::Hit));
    outcome == CachedRead::Hit
}

/// Opens a file and stores its size. Returns null on failure, with an error number if the file has opened but its
/// encryption header is unusable.
///
/// # Safety
/// `path` is a NUL-terminated string.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_sst_open(
    encryption: &Encryption,
    path: *const c_char,
    size: &mut u64,
    header_error: &mut i32,
) -> Option<Box<Sst>> {
    // SAFETY: guaranteed by the caller.
    let path = OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes());
    let mut sst = Sst::new(path.as_ref(), &FREE_DESCRIPTORS).ok()?;
    let file = sst.open().ok()?;
    if encryption.has_keys() {
        let mut start = [0; HEADER_PREFIX_BYTES];
        let keystream = read_twice(&file, 0, &mut start).and_then(|count| {
            encryption.file_keystream(&start[..count]).map_err(|error| match error {
                DecryptError::UnknownKey(_) => ENOKEY,
                DecryptError::Corrupt => EBADMSG,
            })
        });
        sst.keystream = keystream.inspect_err(|error| *header_error = *error).ok()?;
    }
    *size = file.size().ok()?.saturating_sub(sst.stored_offset(0));
    Some(Box::new(sst))
}

/// An error may start a repair, so it must occur twice. Returns the count or the error number.
fn read_twice(file: &BufferedFile, offset: u64, buffer: &mut [u8]) -> Result<usize, i32> {
    file.read(offset, buffer).or_else(|_| file.read(offset, buffer)).map_err(error_number)
}

fn error_number(error: io::Error) -> i32 {
    error.raw_os_error().unwrap_or(EIO)
}

#[unsafe(no_mangle)]
extern "C" fn basalt_sst_close(sst: Box<Sst>) {
    drop(sst);
}

/// Returns the number of bytes read, or a negated error number. Blocks.
///
/// # Safety
/// `buffer` is valid for writes of `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_sst_read(sst: &Sst, offset: u64, buffer: *mut u8, len: usize) -> i64 {
    // SAFETY: guaranteed by the caller.
    let buffer = unsafe { scratch(buffer, len) };
    super::throttle::step();
    if len > BLOCK_BYTES_MAX && sst.awaits_load.swap(false, Ordering::Relaxed) {
        sst.refusals.store(REFUSALS_PER_LOAD, Ordering::Relaxed);
    }
    match sst.open().map_err(error_number).and_then(|file| read_twice(&file, sst.stored_offset(offset), buffer)) {
        Ok(count) => {
            sst.decrypt(offset, &mut buffer[..count]);
            count as i64
        }
        Err(error) => -i64::from(error),
    }
}

/// Returns whether the buffer was filled from the page cache.
///
/// # Safety
/// `buffer` is valid for writes of `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_sst_read_cached(sst: &Sst, offset: u64, buffer: *mut u8, len: usize) -> bool {
    // SAFETY: guaranteed by the caller.
    read_cached(sst, offset, unsafe { scratch(buffer, len) })
}

#[unsafe(no_mangle)]
extern "C" fn basalt_sst_read_ahead(sst: &Sst, offset: u64, len: usize) {
    if let Ok(file) = sst.open() {
        file.read_ahead(sst.stored_offset(offset), len as u64);
    }
}

/// Returns RocksDB's buffer as a slice, of which Rust code reads only what the kernel has written.
///
/// # Safety
/// `buffer` is valid for writes of `len` bytes while the slice exists. It may be null if `len` is 0.
unsafe fn scratch<'a>(buffer: *mut u8, len: usize) -> &'a mut [u8] {
    // SAFETY: guaranteed by the caller.
    if len == 0 { &mut [] } else { unsafe { std::slice::from_raw_parts_mut(buffer, len) } }
}
