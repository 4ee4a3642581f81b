//! Opens an instance of a shard's database.
//!
//! Dropping a corrupt SST opens a new instance while snapshots still read the old one. When RocksDB closes an instance whose
//! manifest has changed, it writes a new manifest from its own, stale state. So each instance reaches the directory through a path
//! of its own, `instance-N/..`, and removing that empty subdirectory cuts it off.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rocksdb::{DB, ErrorKind};

use super::owned::Handle;
use super::{BlockCache, RocksOptions, check_encoding, engine_error, ffi, io_error, options};
use crate::{CorruptionReports, EngineError, Garbage, Horizons};

const INSTANCE_PREFIX: &str = "instance-";
const HORIZONS_FILE: &str = "gc-horizons";

/// What all instances of one engine have in common. Dropping a corrupt SST opens a new instance.
pub(super) struct Opener {
    pub(super) options: RocksOptions,
    pub(super) cache: BlockCache,
    pub(super) garbage: Arc<Garbage>,
    pub(super) corruption: Arc<CorruptionReports>,
}

impl Opener {
    /// Opens instance number `instance` of the database in `dir`.
    pub(super) fn open(&self, dir: &Path, instance: u64) -> Result<Arc<Handle>, EngineError> {
        let own = instance_dir(dir, instance);
        fs::create_dir_all(&own).map_err(|error| io_error(&own, &error))?;
        let path = &own.join("..");
        let attempt = |is_strict: bool| {
            let mut database = options::database(&self.options)?;
            database.set_paranoid_checks(is_strict);
            ffi::survive_corrupt_compactions(&mut database, &self.corruption);
            ffi::record_file_checksums(&mut database);
            let families = options::families(&self.options, &self.cache, &self.garbage)?;
            executor::behind_cores(|| DB::open_cf_descriptors(&database, path, families))
        };
        let db = match attempt(true) {
            Err(error) if error.as_ref().contains(".sst") && error.kind() != ErrorKind::IOError => {
                tracing::error!(%error, "an SST cannot be opened; reads of its key range fail until it is repaired");
                self.corruption.report_error(error.as_ref());
                // RocksDB names only the first one.
                self.corruption.request_scrub();
                attempt(false)
            }
            opened => opened,
        };
        let handle = Handle::new(db.map_err(engine_error)?, &self.cache, self.corruption.clone())
            .ok_or_else(|| EngineError::Corruption("a column family is missing".into()))?;
        check_encoding(&handle)?;
        // Those of an earlier process. Only now that the database is locked are they known to be unused.
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(INSTANCE_PREFIX) && entry.path() != own {
                let _ = fs::remove_dir(entry.path());
            }
        }
        Ok(handle)
    }
}

pub(super) fn instance_dir(dir: &Path, instance: u64) -> PathBuf {
    dir.join(format!("{INSTANCE_PREFIX}{instance}"))
}

/// The GC horizons of the database in `dir`, before it is opened or created.
pub(super) fn horizons(dir: &Path) -> Result<Horizons, EngineError> {
    fs::create_dir_all(dir).map_err(|error| io_error(dir, &error))?;
    let file = fs::read(dir.join(HORIZONS_FILE)).ok();
    let (is_new, dir) = (!dir.join("CURRENT").exists(), dir.to_owned());
    let persist = move |bytes: &[u8]| replace_horizons(&dir, bytes).map_err(|error| io_error(&dir, &error));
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
