//! Files outside the database: SSTs that wait to be ingested, and the plain files that go with them.

use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use mvcc::Cf;
use rocksdb::{DB, IngestExternalFileOptions, IteratorMode, SstFileWriter};

use super::{RocksEngine, engine_error, io_error, options};
use crate::{EngineError, EntryVisitor, ExternalSstInfo};

/// The extension of the scratch database through which an SST is read.
const SCRATCH: &str = "scratch";

/// The backend of [`Engine`](crate::Engine), which documents these methods.
impl RocksEngine {
    pub(crate) fn build_sst<I>(&self, _cf: Cf, path: &Path, entries: I) -> Result<ExternalSstInfo, EngineError>
    where
        I: IntoIterator<Item = (Bytes, Bytes)>,
    {
        // An existing file must not be overwritten in place: if it was ingested, the database holds a hard link to it.
        self.remove_external_sst(path)?;
        let options = options::external_sst_options();
        let mut writer = SstFileWriter::create(&options);
        writer.open(path).map_err(engine_error)?;
        let mut count = 0;
        for (key, value) in entries {
            writer.put(&key, &value).map_err(engine_error)?;
            count += 1;
        }
        writer.finish().map_err(engine_error)?;
        // The caller is about to persist a record that refers to the file.
        sync_parent(path)?;
        Ok(ExternalSstInfo { entries: count, file_bytes: writer.file_size() })
    }

    pub(crate) fn external_ssts(&self, dir: &Path) -> Result<Vec<PathBuf>, EngineError> {
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(|error| io_error(dir, &error))?,
        };
        let mut ssts = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|error| io_error(dir, &error))?;
            if entry.file_type().is_ok_and(|kind| kind.is_file()) || is_scratch(&entry.path()) {
                ssts.push(entry.path());
            }
        }
        ssts.sort();
        Ok(ssts)
    }

    pub(crate) fn remove_external_sst(&self, path: &Path) -> Result<(), EngineError> {
        if is_scratch(path) { remove_scratch(path) } else { unless_missing(path, fs::remove_file(path)) }
    }

    pub(crate) fn create_external_dir(&self, dir: &Path) -> Result<(), EngineError> {
        fs::create_dir_all(dir).map_err(|error| io_error(dir, &error))?;
        sync_parent(dir)
    }

    pub(crate) fn append_external_file(&self, path: &Path, bytes: &[u8]) -> Result<(), EngineError> {
        let opened = fs::OpenOptions::new().create(true).append(true).open(path);
        let written = opened.and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_data()));
        written.map_err(|error| io_error(path, &error))?;
        sync_parent(path)
    }

    pub(crate) fn read_external_file(&self, path: &Path) -> Result<Bytes, EngineError> {
        fs::read(path).map(Bytes::from).map_err(|error| io_error(path, &error))
    }

    pub(crate) fn external_checksum(&self, path: &Path) -> Result<u32, EngineError> {
        let mut file = fs::File::open(path).map_err(|error| io_error(path, &error))?;
        let (mut checksum, mut buffer) = (0, vec![0; 128 << 10]);
        loop {
            match file.read(&mut buffer) {
                Ok(0) => return Ok(checksum),
                Ok(bytes) => checksum = crc32c::crc32c_append(checksum, &buffer[..bytes]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(io_error(path, &error)),
            }
        }
    }

    pub(crate) fn scan_external_sst<E: From<EngineError>>(
        &self,
        path: &Path,
        visit: EntryVisitor<'_, E>,
    ) -> Result<(), E> {
        scan_sst(path, &path.with_extension(SCRATCH), visit)
    }
}

/// Visits the entries of `file`. The binding has no SST reader, so a scratch database in `dir` reads the file.
pub(super) fn scan_sst<E: From<EngineError>>(file: &Path, dir: &Path, visit: EntryVisitor<'_, E>) -> Result<(), E> {
    remove_scratch(dir)?;
    let mut scan = || -> Result<(), E> {
        let mut options = options::external_sst_options();
        options.create_if_missing(true);
        options.set_disable_auto_compactions(true);
        let scratch = DB::open(&options, dir).map_err(engine_error)?;
        scratch.ingest_external_file_opts(&IngestExternalFileOptions::default(), vec![file]).map_err(engine_error)?;
        check_only_puts(&scratch)?;
        for entry in scratch.iterator(IteratorMode::Start) {
            let (key, value) = entry.map_err(engine_error)?;
            visit(&key, &value)?;
        }
        Ok(())
    };
    let scanned = scan();
    scanned.and(remove_scratch(dir).map_err(E::from))
}

/// An iterator hides deletions, so a scan would lose them silently.
fn check_only_puts(scratch: &DB) -> Result<(), EngineError> {
    let properties = scratch.property_value(rocksdb::properties::AGGREGATED_TABLE_PROPERTIES).map_err(engine_error)?;
    let properties = properties.unwrap_or_default();
    let has_none = |kind: &&str| properties.contains(&format!("# {kind}=0;"));
    match ["deletions", "range deletions", "merge operands"].into_iter().find(|kind| !has_none(kind)) {
        Some(kind) => Err(EngineError::Corruption(format!("the SST has {kind}, and only puts are supported"))),
        None => Ok(()),
    }
}

fn is_scratch(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == SCRATCH)
}

fn remove_scratch(dir: &Path) -> Result<(), EngineError> {
    unless_missing(dir, fs::remove_dir_all(dir))
}

fn unless_missing(path: &Path, removed: std::io::Result<()>) -> Result<(), EngineError> {
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io_error(path, &error)),
        _ => Ok(()),
    }
}

fn sync_parent(path: &Path) -> Result<(), EngineError> {
    let dir = path.parent().unwrap_or(path);
    fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(|error| io_error(dir, &error))
}
