//! Finds corrupt SSTs, works around them, and drops them.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use encryption::FileReader;
use mvcc::Cf;

use super::file_system::EIO;
use super::{RocksEngine, engine_error, ffi, io_error, manifest, open};
use crate::sst::file_number;
use crate::{EncodedBatch, EngineError, ScrubCursor, SstFile, Tier, WriteMode};

/// Batch size of [`RocksEngine::ingest_by_write`]. The core's writes wait for each batch.
const COPY_BATCH_BYTES: usize = 256 << 10;

/// Returns whether the status of a failed read or compaction blames an SST. RocksDB's C API passes a status only as
/// text, which starts with the name of its code.
pub(super) fn is_unreadable_sst(status: &str) -> bool {
    match status.split_once(':') {
        // A flipped bit in a footer can look like an unknown format.
        Some(("Corruption" | "Not implemented", _)) => true,
        // RocksDB tries to open an SST with a corrupt footer at each read, also after the file has been dropped.
        Some(("IO error", why)) => why.contains("No such file") && why.contains("for random read"),
        _ => false,
    }
}

/// The backend of [`Engine`](crate::Engine), which documents these methods.
impl RocksEngine {
    pub(crate) fn sst_files(&self) -> Result<Vec<SstFile>, EngineError> {
        let _shared = self.share_instance();
        let handle = self.handle();
        let files = handle.db().live_files().map_err(engine_error)?;
        let checksums = ffi::file_checksums(handle.db())?;
        let describe = |file: rocksdb::LiveFile| {
            let number = file_number(&file.name)?;
            Some(SstFile {
                number,
                cf: Cf::from_name(&file.column_family_name)?,
                first: file.start_key?,
                last: file.end_key?,
                bytes: file.size as u64,
                checksum: checksums.get(&number).copied(),
            })
        };
        Ok(files.into_iter().filter_map(describe).collect())
    }

    pub(crate) fn scrub(&self, file: &SstFile, cursor: &mut ScrubCursor, bytes: u64) -> bool {
        let Some(expected) = file.checksum else { return self.scrub_by_scan(file, cursor, bytes) };
        let mut buffer = vec![0; bytes.min(file.bytes - cursor.bytes) as usize];
        let opened = match FileReader::open(&self.sst_path(file.number), self.encryption()) {
            Ok(opened) => opened,
            Err(error) => {
                // A missing file is reported as corrupt. Usually a compaction has just replaced it, which is harmless:
                // the shard's repair ignores reports of files that are not live.
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData)
                    || error.raw_os_error() == Some(EIO)
                {
                    self.shared.corruption.report(file.number);
                } else {
                    tracing::warn!(file = file.number, %error, "the scrub cannot open an SST and skips it in this pass");
                }
                return true;
            }
        };
        let is_readable = opened.read_exact_at(&mut buffer, cursor.bytes).is_ok();
        cursor.checksum = crc32c::crc32c_append(cursor.checksum, &buffer);
        cursor.bytes += buffer.len() as u64;
        let is_done = !is_readable || cursor.bytes == file.bytes;
        if !is_readable || (is_done && cursor.checksum != expected) {
            self.shared.corruption.report(file.number);
        }
        is_done
    }

    /// RocksDB has no call for this, so the method stops the open instance of the database, removes the files from the
    /// manifest on disk, and opens a new instance on the same directory.
    pub(crate) fn drop_sst_files(&self, numbers: &[u64]) -> Result<(), EngineError> {
        let (shared, _urgency) = (&*self.shared, self.hurry_flushes());
        let _exclusive = shared.instance_use.write().unwrap_or_else(PoisonError::into_inner);
        self.flush_memtables()?;
        // Stop the old instance's background work. Open snapshots keep reading the SSTs that it has descriptors for.
        let old = self.handle();
        old.db().disable_file_deletions().map_err(engine_error)?;
        old.db().cancel_all_background_work(true);
        let locate = |file: rocksdb::LiveFile| {
            let number = file_number(&file.name).filter(|number| numbers.contains(number))?;
            Some((Cf::from_name(&file.column_family_name)?, u64::try_from(file.level).ok()?, number))
        };
        // The old instance no longer accepts writes. Each later error becomes `Failed`, which stops the shard, because
        // the caller would treat `NoSpace` as temporary.
        let fatal = |error: EngineError| EngineError::Failed(format!("failed to drop corrupt SSTs: {error}"));
        let live = old.db().live_files().map_err(|error| fatal(engine_error(error)))?;
        let files: Vec<_> = live.into_iter().filter_map(locate).collect();
        let instance = shared.reopened.fetch_add(1, Ordering::Relaxed);
        // The old instance reaches its files through the path `instance-N/..` (see `open.rs`). Removing the empty
        // directory `instance-N` breaks that path, so the old instance cannot replace the edited manifest when it
        // closes. No data is deleted here.
        fs::remove_dir(open::instance_dir(&shared.path, instance))
            .and_then(|()| manifest::remove_files(&shared.path, &files, self.encryption()))
            .map_err(|error| fatal(io_error(&shared.path, &error)))?;
        let new = shared.opener.open(&shared.path, instance + 1).map_err(fatal)?;
        *shared.handle.write().unwrap_or_else(PoisonError::into_inner) = new;
        Ok(())
    }

    pub(super) fn sst_path(&self, number: u64) -> PathBuf {
        self.shared.path.join(format!("{number:06}.sst"))
    }

    /// Scans the key range of an SST that has no file checksum. The read path reports any corrupt block.
    fn scrub_by_scan(&self, file: &SstFile, cursor: &mut ScrubCursor, bytes: u64) -> bool {
        let lower = cursor.key.take().unwrap_or_else(|| file.first.clone());
        let mut iter = self.snapshot().iter(file.cf, &lower, &[&file.last[..], &[0]].concat(), Tier::Disk, false);
        let limit = cursor.bytes + bytes;
        let mut entry = iter.first();
        while let Ok(Some((key, value))) = entry {
            if cursor.bytes >= limit {
                cursor.key = Some(key.to_vec());
                return false;
            }
            cursor.bytes += (key.len() + value.len()) as u64;
            entry = iter.next();
        }
        true
    }

    /// Writes the entries of `file` through the memtable. It is the fallback for an ingest that has failed because the
    /// file overlaps a corrupt SST: an ingest reads the SSTs that it overlaps, and a write does not.
    pub(super) fn ingest_by_write(&self, cf: Cf, file: &Path) -> Result<(), EngineError> {
        let mut batch = EncodedBatch::new();
        self.scan_external_sst::<EngineError>(file, &mut |key, value| {
            batch.put(cf, key, value);
            if batch.data_bytes() >= COPY_BATCH_BYTES {
                self.write(std::mem::take(&mut batch), WriteMode::Blocking)?;
            }
            Ok(())
        })?;
        self.write(batch, WriteMode::Blocking)?;
        self.flush()
    }
}
