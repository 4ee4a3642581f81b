//! Opens an instance of a shard's database: one open RocksDB `DB` object.
//!
//! Dropping a corrupt SST edits the manifest and opens a new instance, while snapshots still read the old one. When the
//! old instance closes, RocksDB notices that the manifest has changed and writes a new one from stale state. To prevent
//! that, each instance opens the database directory by the path `instance-N/..`. Once the empty subdirectory
//! `instance-N` is removed, that path no longer resolves, so the instance cannot create files.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use encryption::{DecryptError, Encryption};
use rocksdb::{DB, ErrorKind};

use super::lookup::Lookup;
use super::owned::Handle;
use super::partitioner::SstBounds;
use super::{BlockCache, RocksOptions, check_encoding, engine_error, ffi, file_system, io_error, options};
use crate::{CorruptionReports, EngineError, GcContext, Horizons};

const INSTANCE_PREFIX: &str = "instance-";
const HORIZONS_FILE: &str = "gc-horizons";

/// The state that all instances of one engine share.
pub(super) struct Opener {
    pub(super) options: RocksOptions,
    /// Replaces the number in `options`, because it can change.
    pub(super) background_jobs: AtomicI32,
    pub(super) cache: BlockCache,
    pub(super) gc: Arc<GcContext>,
    pub(super) corruption: Arc<CorruptionReports>,
    pub(super) bounds: Arc<SstBounds>,
}

impl Opener {
    /// Opens instance number `instance` of the database in `dir`.
    pub(super) fn open(&self, dir: &Path, instance: u64) -> Result<Arc<Handle>, EngineError> {
        let instance_path = instance_dir(dir, instance);
        fs::create_dir_all(&instance_path).map_err(|error| io_error(&instance_path, &error))?;
        let path = &instance_path.join("..");
        let lookup = Lookup::default();
        let attempt = |is_strict: bool| {
            let mut db_options = options::db_options(&self.options)?;
            db_options.set_max_background_jobs(self.background_jobs.load(Ordering::Relaxed));
            db_options.set_paranoid_checks(is_strict);
            ffi::survive_corrupt_compactions(&mut db_options, &self.corruption);
            super::file_checksum::install(&mut db_options);
            file_system::install(&mut db_options, &self.options.encryption);
            let cf_descriptors = options::cf_descriptors(&self.options, &self.cache, &self.gc, &lookup, &self.bounds)?;
            executor::with_low_priority(|| DB::open_cf_descriptors(&db_options, path, cf_descriptors))
        };
        let db = match attempt(true) {
            Err(error) if may_blame_sst(&error) => {
                let db = attempt(false).map_err(engine_error)?;
                tracing::error!(%error, "an SST cannot be opened; reads of its key range fail until it is repaired");
                self.corruption.report_error(error.as_ref());
                // RocksDB's error names at most the first corrupt SST. The scrub finds any others.
                self.corruption.request_scrub();
                Ok(db)
            }
            opened => opened,
        };
        let handle = Handle::new(db.map_err(engine_error)?, self, lookup)
            .ok_or_else(|| EngineError::Corruption("a column family is missing".into()))?;
        check_encoding(&handle)?;
        // Remove the instance directories of earlier processes. Holding the database lock proves that they are unused.
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(INSTANCE_PREFIX) && entry.path() != instance_path {
                let _ = fs::remove_dir(entry.path());
            }
        }
        Ok(handle)
    }
}

/// Returns whether a corrupt SST may have failed an open. Some errors, such as "properties unsorted", name only the
/// manifest. A manifest that is really corrupt fails an open without paranoid checks too.
fn may_blame_sst(error: &rocksdb::Error) -> bool {
    match error.kind() {
        ErrorKind::Corruption | ErrorKind::NotSupported => true,
        ErrorKind::IOError => false,
        _ => error.as_ref().contains(".sst"),
    }
}

pub(super) fn instance_dir(dir: &Path, instance: u64) -> PathBuf {
    dir.join(format!("{INSTANCE_PREFIX}{instance}"))
}

/// Loads the GC horizons of the database in `dir`. Must run before the database is opened or created.
pub(super) fn horizons(dir: &Path, encryption: &Encryption) -> Result<Horizons, EngineError> {
    fs::create_dir_all(dir).map_err(|error| io_error(dir, &error))?;
    let (path, is_new) = (dir.join(HORIZONS_FILE), !dir.join("CURRENT").exists());
    let stored = fs::read(&path).ok();
    let needs_encryption = stored.as_ref().is_some_and(|bytes| encryption.is_outdated_file(bytes));
    let file = match stored.map(|bytes| encryption.decrypt_file(bytes)).transpose() {
        Err(error @ DecryptError::UnknownKey(_)) => return Err(io_error(&path, &error.into())),
        file => file.ok().flatten(),
    };
    let (dir, encryption) = (dir.to_owned(), encryption.clone());
    let persist = move |bytes: &[u8]| {
        let (stored, _hold) = encryption.encrypt_file(bytes);
        replace_horizons(&dir, &stored).map_err(|error| io_error(&dir, &error))
    };
    if let Some(Err(error)) = file.as_deref().filter(|_| needs_encryption).map(&persist) {
        tracing::warn!(%error, "failed to encrypt the GC horizons; their next change or the next start retries");
    }
    Ok(Horizons::open(file.as_deref(), is_new, Box::new(persist)))
}

fn replace_horizons(dir: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = dir.join(HORIZONS_FILE).with_extension("new");
    let mut file = fs::File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(temporary, dir.join(HORIZONS_FILE))?;
    fs::File::open(dir)?.sync_all()
}
