//! The calls of RocksDB's C API that the binding lacks: the background error listener and whole-file checksums.

use std::collections::BTreeMap;
use std::ffi::{CStr, c_char, c_void};
use std::sync::Arc;

use librocksdb_sys as sys;
use rocksdb::{AsRawPtr as _, DB, Options};

use super::repair::is_unreadable_sst;
use crate::sst::file_number;
use crate::{CorruptionReports, EngineError};

/// `BackgroundErrorReason::kCompaction`.
const REASON_COMPACTION: u32 = 1;

/// Makes a compaction report corruption and fail. By default RocksDB would stop all writes until a restart.
pub(super) fn survive_corrupt_compactions(options: &mut Options, reports: &Arc<CorruptionReports>) {
    // RocksDB calls every callback without checking for null.
    unsafe extern "C" fn ignore<T>(_: *mut c_void, _: *const T) {}
    unsafe extern "C" fn ignore_with_db<T>(_: *mut c_void, _: *mut sys::rocksdb_t, _: *const T) {}
    unsafe extern "C" fn destroy(state: *mut c_void) {
        // SAFETY: `state` came from `Arc::into_raw`, and RocksDB calls this once, after the last callback.
        drop(unsafe { Arc::from_raw(state.cast_const().cast::<CorruptionReports>()) });
    }
    unsafe extern "C" fn on_error(state: *mut c_void, reason: u32, status: *mut sys::rocksdb_status_ptr_t) {
        let mut error = std::ptr::null_mut();
        // SAFETY: `status` is valid during the callback, and `state` until `destroy`.
        unsafe {
            sys::rocksdb_status_ptr_get_error(status, &raw mut error);
            let message = take_error(error).unwrap_or_default();
            if reason == REASON_COMPACTION && is_unreadable_sst(&message) {
                (*state.cast_const().cast::<CorruptionReports>()).report_error(&message);
                sys::rocksdb_reset_status(status);
            }
        }
    }
    // SAFETY: `options` is alive and borrowed exclusively. It takes the listener, which owns one count of `reports`.
    unsafe {
        let listener = sys::rocksdb_eventlistener_create(
            Arc::into_raw(reports.clone()).cast_mut().cast(),
            Some(destroy),
            Some(ignore_with_db),
            Some(ignore_with_db),
            Some(ignore_with_db),
            Some(ignore_with_db),
            Some(ignore),
            Some(ignore),
            Some(ignore_with_db),
            Some(on_error),
            Some(ignore),
            Some(ignore),
        );
        sys::rocksdb_options_add_eventlistener(options.as_raw_ptr(), listener);
    }
}

/// Returns the recorded checksums of the live SSTs, by file number.
pub(super) fn file_checksums(db: &DB) -> Result<BTreeMap<u64, u32>, EngineError> {
    let mut error = std::ptr::null_mut();
    // SAFETY: `db` is alive. Each object is destroyed once, after the last use of the strings that it owns. A CRC-32C
    // checksum is a string of exactly four bytes, which may include zeros.
    unsafe {
        let options = sys::rocksdb_livefiles_storage_info_options_create();
        sys::rocksdb_livefiles_storage_info_options_set_include_checksum_info(options, 1);
        // Never flush.
        sys::rocksdb_livefiles_storage_info_options_set_wal_size_for_flush(options, u64::MAX);
        let files = sys::rocksdb_get_livefiles_storage_info(db.as_raw_ptr(), options, &raw mut error);
        sys::rocksdb_livefiles_storage_info_options_destroy(options);
        if let Some(message) = take_error(error) {
            return Err(EngineError::Failed(message));
        }
        let mut checksums = BTreeMap::new();
        for at in 0..sys::rocksdb_livefiles_storage_info_count(files) {
            let name = CStr::from_ptr(sys::rocksdb_livefiles_storage_info_relative_filename(files, at));
            let function = CStr::from_ptr(sys::rocksdb_livefiles_storage_info_file_checksum_func_name(files, at));
            if let Some(number) = file_number(&name.to_string_lossy()).filter(|_| function == c"FileChecksumCrc32c") {
                let checksum = sys::rocksdb_livefiles_storage_info_file_checksum(files, at).cast::<[u8; 4]>();
                checksums.insert(number, u32::from_be_bytes(checksum.read()));
            }
        }
        sys::rocksdb_livefiles_storage_info_destroy(files);
        Ok(checksums)
    }
}

/// Copies and frees an error message.
///
/// # Safety
/// `error` is null, or a string that RocksDB allocated and nothing else frees.
pub(super) unsafe fn take_error(error: *mut c_char) -> Option<String> {
    // SAFETY: guaranteed by the caller.
    (!error.is_null()).then(|| unsafe {
        let message = CStr::from_ptr(error).to_string_lossy().into_owned();
        sys::rocksdb_free(error.cast());
        message
    })
}
