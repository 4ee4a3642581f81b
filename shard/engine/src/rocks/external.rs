//! Files outside the database: SSTs that wait to be ingested, and the other files that go with them.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use encryption::{FileReader, FileWriter};
use mvcc::Cf;
use rocksdb::{Options, SstFileWriter};

use super::{RocksEngine, SstReader, engine_error, io_error, options};
use crate::{EngineError, EntryVisitor};

/// An external SST that is being written.
pub(crate) struct ExternalWriter {
    writer: SstFileWriter<'static>,
    /// Declared after `writer`, which it must outlive.
    _options: Options,
    path: PathBuf,
}

impl ExternalWriter {
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        self.writer.put(key, value).map_err(engine_error)
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.writer.file_size()
    }

    /// Returns the file's size.
    pub(crate) fn finish(mut self) -> Result<u64, EngineError> {
        self.writer.finish().map_err(engine_error)?;
        // The caller is about to persist a record that refers to the file.
        sync_parent(&self.path)?;
        Ok(self.file_bytes())
    }
}

/// The backend of [`Engine`](crate::Engine), which documents these methods.
impl RocksEngine {
    pub(crate) fn start_sst(&self, cf: Cf, path: &Path) -> Result<ExternalWriter, EngineError> {
        // An existing file must not be overwritten in place: if it was ingested, the database holds a hard link to it.
        self.remove_external_sst(path)?;
        let opener = &self.shared.opener;
        let options = options::external_sst_options(cf, &opener.options, &opener.cache, self.is_large());
        let writer = SstFileWriter::create(&options);
        writer.open(path).map_err(engine_error)?;
        // SAFETY: the writer has no reference to the Rust value. The C++ options stay in place, and outlive it.
        let writer = unsafe { std::mem::transmute::<SstFileWriter<'_>, SstFileWriter<'static>>(writer) };
        Ok(ExternalWriter { writer, _options: options, path: path.to_owned() })
    }

    pub(crate) fn external_ssts(&self, dir: &Path) -> Result<Vec<PathBuf>, EngineError> {
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(|error| io_error(dir, &error))?,
        };
        let mut ssts = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|error| io_error(dir, &error))?;
            if entry.file_type().is_ok_and(|kind| kind.is_file()) {
                ssts.push(entry.path());
            }
        }
        ssts.sort();
        Ok(ssts)
    }

    pub(crate) fn remove_external_sst(&self, path: &Path) -> Result<(), EngineError> {
        unless_missing(path, fs::remove_file(path))
    }

    pub(crate) fn create_external_dir(&self, dir: &Path) -> Result<(), EngineError> {
        fs::create_dir_all(dir).map_err(|error| io_error(dir, &error))?;
        sync_parent(dir)
    }

    pub(crate) fn append_external_file(&self, path: &Path, bytes: &[u8]) -> Result<(), EngineError> {
        let opened = FileWriter::append(path, self.encryption());
        let written = opened.and_then(|mut file| file.write(bytes).and_then(|()| file.sync()));
        written.map_err(|error| io_error(path, &error))?;
        sync_parent(path)
    }

    pub(crate) fn read_external_file(&self, path: &Path) -> Result<Bytes, EngineError> {
        let read = fs::read(path).and_then(|stored| Ok(self.encryption().decrypt_file(stored)?));
        read.map(Bytes::from).map_err(|error| io_error(path, &error))
    }

    pub(crate) fn external_checksum(&self, path: &Path) -> Result<u32, EngineError> {
        let read = || {
            let (file, mut checksum, mut buffer) = (FileReader::open(path, self.encryption())?, 0, vec![0; 128 << 10]);
            let size = file.size()?;
            for offset in (0..size).step_by(buffer.len()) {
                buffer.truncate((size - offset) as usize);
                file.read_exact_at(&mut buffer, offset)?;
                checksum = crc32c::crc32c_append(checksum, &buffer);
            }
            Ok(checksum)
        };
        read().map_err(|error| io_error(path, &error))
    }

    pub(crate) fn scan_external_sst<E: From<EngineError>>(
        &self,
        path: &Path,
        visit: EntryVisitor<'_, E>,
    ) -> Result<(), E> {
        let mut reader = self.read_external_sst(path, b"")?;
        while let Some((key, value)) = reader.next_entry()? {
            visit(key, value)?;
        }
        Ok(())
    }

    /// Like [`SstReader::open`], for a file that this node may have encrypted.
    pub fn read_external_sst(&self, path: &Path, start: &[u8]) -> Result<SstReader, EngineError> {
        SstReader::open_with(path, start, self.encryption())
    }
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
