//! Rewrites single SSTs, through `recompress.cc`: with another compression, or to encrypt them.

use std::ffi::{c_char, c_int, c_void};
use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use encryption::FileReader;
use librocksdb_sys::{rocksdb_column_family_handle_t, rocksdb_t};
use mvcc::Cf;
use rocksdb::{AsColumnFamilyRef as _, AsRawPtr as _};

use super::ffi::take_error;
use super::{Compression, RocksEngine};
use crate::{EncodedBatch, EngineError, SstUsage, WriteMode};

/// Smaller files are not worth a rewrite.
const FILE_BYTES_MIN: u64 = 256 << 10;
/// RocksDB counts reads in steps of this size.
const READS_PER_SAMPLE: u64 = 1024;
const UNUSED_KEY: &[u8] = &[0];

#[repr(C)]
struct ListedSst {
    number: u64,
    bytes: u64,
    reads: u64,
    level: c_int,
    is_zstd: bool,
}

unsafe extern "C" {
    /// Passes on the live SSTs, or none if one cannot be read.
    fn basalt_list_ssts(
        db: *mut rocksdb_t,
        cf: *mut rocksdb_column_family_handle_t,
        out: *mut c_void,
        receive: unsafe extern "C" fn(*mut c_void, ListedSst),
    );
    /// Compacts one SST into its own level, on the calling thread. Returns whether it did.
    fn basalt_rewrite_sst(
        db: *mut rocksdb_t,
        cf: *mut rocksdb_column_family_handle_t,
        number: u64,
        level: c_int,
        uses_zstd: bool,
        error: &mut *mut c_char,
    ) -> bool;
}

/// The backend of [`Engine`](crate::Engine), which documents these methods.
impl RocksEngine {
    fn list_ssts(&self, cf: Cf) -> Vec<ListedSst> {
        unsafe extern "C" fn push(out: *mut c_void, sst: ListedSst) {
            // SAFETY: `out` is `listed`.
            unsafe { &mut *out.cast::<Vec<ListedSst>>() }.push(sst);
        }
        let (handle, mut listed) = (self.handle(), Vec::<ListedSst>::new());
        // SAFETY: the handle keeps the database open, and `listed` outlives the call.
        unsafe {
            basalt_list_ssts(handle.db().as_raw_ptr(), handle.cf_handle(cf).inner(), (&raw mut listed).cast(), push)
        };
        listed
    }

    pub(crate) fn sst_usage(&self, cf: Cf) -> Vec<SstUsage> {
        let (handle, mut listed) = (self.handle(), self.list_ssts(cf));
        let keeps_zstd = self.shared.opener.options.bottommost_compression == Compression::Zstd;
        listed.retain(|sst| if sst.is_zstd { !keeps_zstd } else { sst.bytes >= FILE_BYTES_MIN });
        // In level 0, RocksDB counts new iterators instead of seeks.
        let uncounted = handle.reused_iterators.load(Ordering::Relaxed) / READS_PER_SAMPLE * READS_PER_SAMPLE;
        let usage = |ListedSst { number, bytes, reads, level, is_zstd }| {
            let reads = reads + if (cf, level) == (Cf::Write, 0) { uncounted } else { 0 };
            SstUsage { cf, number, level, bytes, reads, is_zstd }
        };
        listed.into_iter().map(usage).collect()
    }

    pub(crate) fn ssts_to_encrypt(&self) -> Vec<SstUsage> {
        if !self.encryption().is_enabled() {
            return Vec::new();
        }
        let mut known = self.shared.outdated_ssts.lock().unwrap_or_else(PoisonError::into_inner);
        let (before, mut outdated) = (std::mem::take(&mut *known), Vec::new());
        for cf in Cf::ALL {
            for ListedSst { number, bytes, reads, level, is_zstd } in self.list_ssts(cf) {
                let open = || FileReader::open(&self.sst_path(number), self.encryption()).ok();
                // A file that cannot be opened is obsolete, or is left to the scrub.
                let Some(is_outdated) =
                    before.get(&number).copied().or_else(|| Some(open()?.is_outdated(self.encryption())))
                else {
                    continue;
                };
                known.insert(number, is_outdated);
                outdated.extend(is_outdated.then_some(SstUsage { cf, number, level, bytes, reads, is_zstd }));
            }
        }
        outdated
    }

    pub(crate) fn rewrite_sst(&self, sst: &SstUsage, uses_zstd: bool) -> Result<bool, EngineError> {
        // As in `compact`, replacing or closing the instance cancels the work.
        let (handle, mut error) = (self.handle(), std::ptr::null_mut());
        self.shared.recompressions.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the handle keeps the database open, and the error is freed once.
        let (is_rewritten, failure) = unsafe {
            let (db, cf) = (handle.db().as_raw_ptr(), handle.cf_handle(sst.cf).inner());
            (basalt_rewrite_sst(db, cf, sst.number, sst.level, uses_zstd, &mut error), take_error(error))
        };
        self.shared.recompressions.fetch_sub(1, Ordering::Relaxed);
        let Some(message) = failure else { return Ok(is_rewritten) };
        // The manifest may end in a torn record, which RocksDB leaves until its next change. `drop_sst_files` must not
        // append to that, so its flush needs something to write.
        let mut batch = EncodedBatch::new();
        batch.delete(Cf::Raft, UNUSED_KEY);
        self.write(batch, WriteMode::Blocking)?;
        Err(EngineError::Failed(message))
    }
}
