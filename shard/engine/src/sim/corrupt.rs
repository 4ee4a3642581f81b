//! Corrupt SSTs of the simulated engine. The engine does not model healthy SSTs as files, so `sst_files` lists only the
//! corrupt ones.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds};

use base::Prng;
use bytes::Bytes;
use mvcc::Cf;

use super::SimEngine;
use crate::{EngineError, ScrubCursor, SstFile};

/// An SST with one corrupt block.
#[derive(Clone, Debug)]
pub(super) struct CorruptFile {
    pub(super) file: SstFile,
    /// The key in the corrupt block. Reads that cover it fail until the SST is dropped, even if it has a newer value.
    block: Bytes,
    /// The keys whose newest durable value is in the file. They are lost when it is dropped.
    live: BTreeSet<Bytes>,
}

impl CorruptFile {
    pub(super) fn affects_read(&self, cf: Cf, scanned: (Bound<&[u8]>, Bound<&[u8]>)) -> bool {
        self.file.cf == cf && RangeBounds::<[u8]>::contains(&scanned, &self.block[..])
    }

    /// Records that `key` has a newer durable state outside this file, so dropping the file no longer loses the key.
    pub(super) fn supersede(&mut self, cf: Cf, key: &[u8]) {
        if self.file.cf == cf {
            self.live.remove(key);
        }
    }
}

impl SimEngine {
    /// Corrupts a block of an SST that holds a random run of the durable keys of `cf`. Returns false if there are none.
    pub fn corrupt(&self, cf: Cf, prng: &mut Prng) -> bool {
        let mut store = self.shared.lock();
        let mut disk = self.shared.disk.lock();
        let keys: Vec<Bytes> = disk.cfs[cf.index()].keys().cloned().collect();
        if keys.is_empty() || !store.alive {
            return false;
        }
        let mut indexes = [(); 3].map(|()| prng.below(keys.len() as u64) as usize);
        indexes.sort_unstable();
        let [first, block, last] = indexes;
        disk.corruptions += 1;
        let (number, bytes) = (disk.corruptions, (last - first + 1) as u64);
        let file =
            SstFile { number, cf, first: keys[first].to_vec(), last: keys[last].to_vec(), bytes, checksum: None };
        let live = keys[first..=last].iter().cloned().collect();
        disk.corrupt.push(CorruptFile { file, block: keys[block].clone(), live });
        store.corrupt.clone_from(&disk.corrupt);
        true
    }

    /// Makes all corrupt blocks readable again, with their old data.
    pub fn undo_corruption(&self) {
        self.shared.lock().corrupt.clear();
        self.shared.disk.lock().corrupt.clear();
    }
}

/// The backend of [`Engine`](crate::Engine), which documents these methods.
impl SimEngine {
    pub(crate) fn sst_files(&self) -> Result<Vec<SstFile>, EngineError> {
        let store = self.shared.lock();
        store.check_alive()?;
        Ok(store.corrupt.iter().map(|corrupt| corrupt.file.clone()).collect())
    }

    pub(crate) fn scrub(&self, file: &SstFile, cursor: &mut ScrubCursor, _bytes: u64) -> bool {
        cursor.bytes = file.bytes;
        self.shared.lock().corruption.report(file.number);
        true
    }

    pub(crate) fn drop_sst_files(&self, numbers: &[u64]) -> Result<(), EngineError> {
        self.flush()?;
        let mut store = self.shared.lock();
        let mut disk = self.shared.disk.lock();
        let dropped: Vec<_> = disk.corrupt.extract_if(.., |corrupt| numbers.contains(&corrupt.file.number)).collect();
        store.corrupt.clone_from(&disk.corrupt);
        for CorruptFile { file, live, .. } in dropped {
            store.sequence += 1;
            live.into_iter().for_each(|key| store.set(file.cf, key, None));
        }
        store.make_durable(&mut disk);
        Ok(())
    }
}
