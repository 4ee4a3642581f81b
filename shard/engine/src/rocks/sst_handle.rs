//! The file descriptors of SSTs. Beyond the process's limit, an SST is opened for each read, which cores cannot do.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Once, OnceLock};

use encryption::{HEADER_BYTES, Keystream};
use executor::BufferedFile;

/// The number of further SSTs that may keep a descriptor.
pub(super) static FREE_DESCRIPTORS: AtomicU64 = AtomicU64::new(u64::MAX);

/// Limits the descriptors that the SSTs of this process keep. Call it before any database is opened.
pub fn limit_open_ssts(count: u64) {
    FREE_DESCRIPTORS.store(count, Ordering::Relaxed);
}

/// Returns how many descriptors of that limit are unused.
pub fn spare_descriptors() -> u64 {
    FREE_DESCRIPTORS.load(Ordering::Relaxed)
}

/// An SST that RocksDB has opened.
pub(super) struct SstHandle {
    path: PathBuf,
    kept: OnceLock<Arc<BufferedFile>>,
    free: &'static AtomicU64,
    /// Set if the file is encrypted.
    pub(super) keystream: Option<Keystream>,
    /// How many more blocks that are too large for a core may be refused without ending the read.
    pub(super) refusals: AtomicU32,
    /// Such a block has ended a read, and the pool has read none since.
    pub(super) awaits_load: AtomicBool,
}

impl SstHandle {
    /// Returns a handle that takes its descriptor from `free`. Blocks.
    pub(super) fn new(path: &Path, free: &'static AtomicU64) -> io::Result<SstHandle> {
        // The path of a replaced instance no longer resolves, but its snapshots still read.
        Ok(SstHandle {
            path: path.canonicalize()?,
            kept: OnceLock::new(),
            free,
            keystream: None,
            awaits_load: AtomicBool::new(false),
            refusals: AtomicU32::new(0),
        })
    }

    /// Returns where the byte that RocksDB sees at `offset` lies in the file.
    pub(super) fn stored_offset(&self, offset: u64) -> u64 {
        offset.saturating_add(if self.keystream.is_some() { HEADER_BYTES } else { 0 })
    }

    /// Turns the stored bytes into those that RocksDB sees at `offset`.
    pub(super) fn decrypt(&self, offset: u64, bytes: &mut [u8]) {
        self.keystream.iter().for_each(|keystream| keystream.apply(offset, bytes));
    }

    /// Returns the file if it is open.
    pub(super) fn kept(&self) -> Option<&Arc<BufferedFile>> {
        self.kept.get()
    }

    /// Returns the file, and keeps it open if the limit allows. Blocks.
    pub(super) fn open(&self) -> io::Result<Arc<BufferedFile>> {
        if let Some(file) = self.kept() {
            return Ok(file.clone());
        }
        let file = Arc::new(BufferedFile::open(&self.path)?);
        if self.free.try_update(Ordering::Relaxed, Ordering::Relaxed, |free| free.checked_sub(1)).is_err() {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| tracing::warn!("not all SSTs can stay open; for faster reads, raise ulimit -Hn"));
        } else if self.kept.set(file.clone()).is_err() {
            self.free.fetch_add(1, Ordering::Relaxed);
        }
        Ok(file)
    }
}

impl Drop for SstHandle {
    fn drop(&mut self) {
        self.free.fetch_add(u64::from(self.kept().is_some()), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_beyond_the_limit_is_readable_and_gets_the_next_free_descriptor() {
        static FREE: AtomicU64 = AtomicU64::new(1);
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), b"data").expect("written");
        let [first, second] = [(); 2].map(|()| SstHandle::new(file.path(), &FREE).expect("exists"));
        let read = |sst: &SstHandle| (sst.open().and_then(|file| file.read(0, &mut [0; 8])).ok(), sst.kept().is_some());
        assert_eq!([read(&first), read(&second)], [(Some(4), true), (Some(4), false)]);
        drop(first);
        assert_eq!(read(&second), (Some(4), true));
    }
}
