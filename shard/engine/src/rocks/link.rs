//! Adds SSTs to a database by hard links. The core's writes wait only for the commit, not while the files are read.

use std::ffi::{CString, c_char, c_void};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use librocksdb_sys::{rocksdb_column_family_handle_t, rocksdb_t};
use mvcc::Cf;
use rocksdb::{AsColumnFamilyRef as _, AsRawPtr as _, ErrorKind};

use super::ffi::take_error;
use super::{Handle, RocksEngine, classify_error};
use crate::{EngineError, IngestMode};

/// One CF of an open database.
#[derive(Clone, Copy)]
#[repr(C)]
struct ColumnFamily {
    db: *mut rocksdb_t,
    handle: *mut rocksdb_column_family_handle_t,
}

unsafe extern "C" {
    /// Chooses the SSTs, adds their sizes to `bytes`, and links them into the target's directory. Returns null if there
    /// are none, or if one cannot be linked, for example because a compaction has just removed it.
    fn basalt_link_prepare(
        source: ColumnFamily,
        target: ColumnFamily,
        start: *const u8,
        start_len: usize,
        end: *const u8,
        end_len: usize,
        bytes: &mut u64,
    ) -> *mut c_void;
    /// Adds the SSTs to the target, and frees `prepared`. Returns false, without an `error`, if the target refuses them.
    fn basalt_link_commit(target: ColumnFamily, prepared: *mut c_void, error: &mut *mut c_char) -> bool;
    /// Links external files into the target's directory, and computes their checksums. Returns null with an `error`.
    fn basalt_ingest_prepare(
        target: ColumnFamily,
        paths: *const *const c_char,
        count: usize,
        is_isolated: bool,
        error: &mut *mut c_char,
    ) -> *mut c_void;
    /// Adds the files to the target, removes their original names, and frees `prepared`.
    fn basalt_ingest_commit(target: ColumnFamily, prepared: *mut c_void, error: &mut *mut c_char);
}

impl RocksEngine {
    /// Moves the external SSTs `links` into the database.
    pub(super) fn ingest_links(&self, cf: Cf, links: &[PathBuf], mode: IngestMode) -> Result<(), EngineError> {
        let paths: Result<Vec<_>, _> = links.iter().map(|link| CString::new(link.as_os_str().as_bytes())).collect();
        let paths = paths.map_err(|error| EngineError::Failed(error.to_string()))?;
        let pointers = Vec::from_iter(paths.iter().map(|path| path.as_ptr()));
        let (_shared, handle, mut error) = (self.share_instance(), self.handle(), std::ptr::null_mut());
        // SAFETY: the handle keeps the database open, the paths outlive the calls, and `prepared` is consumed once.
        let failure = unsafe {
            let target = ColumnFamily { db: handle.db().as_raw_ptr(), handle: handle.cf_handle(cf).inner() };
            let is_isolated = mode == IngestMode::Isolated;
            let prepared = basalt_ingest_prepare(target, pointers.as_ptr(), pointers.len(), is_isolated, &mut error);
            if !prepared.is_null() {
                let _guards = (self.start_blocking_call(), self.hurry_flushes());
                basalt_ingest_commit(target, prepared, &mut error);
            }
            take_error(error)
        };
        let Some(message) = failure else { return Ok(()) };
        let kind = match message.split(':').next() {
            Some("Corruption") => ErrorKind::Corruption,
            Some("Not implemented") => ErrorKind::NotSupported,
            _ => ErrorKind::Unknown,
        };
        Err(classify_error(&kind, message))
    }
}

/// The backend of [`Engine`](crate::Engine), which documents this method.
impl RocksEngine {
    pub(crate) fn link_ssts(
        &self,
        source: &RocksEngine,
        cf: Cf,
        start: &[u8],
        end: &[u8],
    ) -> Result<Option<u64>, EngineError> {
        self.check_open()?;
        let (_shared, source, target) = (self.share_instance(), source.handle(), self.handle());
        let (mut bytes, mut error) = (0, std::ptr::null_mut());
        // SAFETY: the handles keep both databases open, the keys outlive the calls, and `prepared` is consumed once.
        unsafe {
            let raw =
                |handle: &Handle| ColumnFamily { db: handle.db().as_raw_ptr(), handle: handle.cf_handle(cf).inner() };
            let prepared = basalt_link_prepare(
                raw(&source),
                raw(&target),
                start.as_ptr(),
                start.len(),
                end.as_ptr(),
                end.len(),
                &mut bytes,
            );
            if prepared.is_null() {
                return Ok((bytes == 0).then_some(0));
            }
            let _guard = self.start_blocking_call();
            let is_linked =
                self.lock_index().change_files(cf, || basalt_link_commit(raw(&target), prepared, &mut error));
            take_error(error).map_or(Ok(is_linked.then_some(bytes)), |message| Err(EngineError::Failed(message)))
        }
    }
}
