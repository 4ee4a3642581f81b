//! The files outside a simulated database. A change to one is durable at once.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;

use bytes::Bytes;

use super::{SimEngine, SimEngineDisk};
use crate::{EngineError, EntryVisitor};

/// External files by path.
pub(super) type ExternalFiles = BTreeMap<PathBuf, ExternalFile>;

#[derive(Clone, Debug)]
pub(super) enum ExternalFile {
    Sst(Vec<(Bytes, Bytes)>),
    Plain(Vec<u8>),
}

impl ExternalFile {
    /// Returns the entries of an SST; `None` for any other file.
    pub(super) fn entries(&self) -> Option<&[(Bytes, Bytes)]> {
        if let ExternalFile::Sst(entries) = self { Some(entries) } else { None }
    }
}

impl SimEngineDisk {
    /// Creates an empty disk for another shard of the same node. Both see the same external files.
    pub fn sibling(&self) -> SimEngineDisk {
        SimEngineDisk { external: self.external.clone(), ..SimEngineDisk::default() }
    }

    /// Lists the external files in `dir`.
    pub fn external_files(&self, dir: &Path) -> Vec<PathBuf> {
        self.external().keys().filter(|path| path.parent() == Some(dir)).cloned().collect()
    }

    /// Corrupts an external file, which loses its end. An SST then has no footer, and is unreadable.
    pub fn truncate_external_file(&self, path: &Path) {
        match self.external().get_mut(path) {
            Some(sst @ ExternalFile::Sst(_)) => *sst = ExternalFile::Plain(Vec::new()),
            Some(ExternalFile::Plain(bytes)) => drop(bytes.pop()),
            None => {}
        }
    }

    pub(super) fn external(&self) -> MutexGuard<'_, ExternalFiles> {
        self.external.lock().expect("no call panics while it holds the files")
    }

    pub(super) fn external_sst(&self, path: &Path) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let files = self.external();
        let entries = files.get(path).ok_or_else(|| missing(path))?.entries().ok_or_else(|| wrong_format(path))?;
        Ok(entries.to_vec())
    }
}

/// The backend of [`Engine`](crate::Engine), which documents these methods.
impl SimEngine {
    pub(crate) fn start_sst(&self, path: &Path) -> Result<(), EngineError> {
        // An unfinished SST has no footer.
        self.disk_with_space()?.external().insert(path.to_path_buf(), ExternalFile::Plain(Vec::new()));
        Ok(())
    }

    pub(crate) fn finish_sst(&self, path: &Path, entries: Vec<(Bytes, Bytes)>) -> Result<(), EngineError> {
        if entries.is_empty() || !entries.is_sorted_by(|a, b| a.0 < b.0) {
            return Err(EngineError::Failed("the SST's entries are empty or out of order".into()));
        }
        // A file that was removed while it was open stays removed.
        if let Some(file) = self.disk_with_space()?.external().get_mut(path) {
            *file = ExternalFile::Sst(entries);
        }
        Ok(())
    }

    pub(crate) fn external_ssts(&self, dir: &Path) -> Result<Vec<PathBuf>, EngineError> {
        Ok(self.disk()?.external_files(dir))
    }

    pub(crate) fn remove_external_sst(&self, path: &Path) -> Result<(), EngineError> {
        self.disk()?.external().remove(path);
        Ok(())
    }

    /// A directory exists as soon as it has a file.
    pub(crate) fn create_external_dir(&self, _dir: &Path) -> Result<(), EngineError> {
        self.disk().map(drop)
    }

    pub(crate) fn append_external_file(&self, path: &Path, bytes: &[u8]) -> Result<(), EngineError> {
        let mut files = self.disk_with_space()?.external();
        let file = files.entry(path.to_path_buf()).or_insert(ExternalFile::Plain(Vec::new()));
        let ExternalFile::Plain(contents) = file else { return Err(wrong_format(path)) };
        contents.extend_from_slice(bytes);
        Ok(())
    }

    pub(crate) fn read_external_file(&self, path: &Path) -> Result<Bytes, EngineError> {
        match self.disk()?.external().get(path).ok_or_else(|| missing(path))? {
            ExternalFile::Plain(contents) => Ok(Bytes::copy_from_slice(contents)),
            ExternalFile::Sst(_) => Err(wrong_format(path)),
        }
    }

    pub(crate) fn external_checksum(&self, path: &Path) -> Result<u32, EngineError> {
        Ok(match self.disk()?.external().get(path).ok_or_else(|| missing(path))? {
            ExternalFile::Plain(contents) => crc32c::crc32c(contents),
            ExternalFile::Sst(entries) => {
                let parts = entries.iter().flat_map(|(key, value)| [key, value]);
                parts.fold(0, |checksum, part| crc32c::crc32c_append(checksum, part))
            }
        })
    }

    pub(crate) fn scan_external_sst<E: From<EngineError>>(
        &self,
        path: &Path,
        visit: EntryVisitor<'_, E>,
    ) -> Result<(), E> {
        self.disk()?.external_sst(path)?.iter().try_for_each(|(key, value)| visit(key, value))
    }

    fn disk(&self) -> Result<&SimEngineDisk, EngineError> {
        self.shared.lock().check_alive()?;
        Ok(&self.shared.disk)
    }

    fn disk_with_space(&self) -> Result<&SimEngineDisk, EngineError> {
        let disk = self.disk()?;
        disk.lock().check_space()?;
        Ok(disk)
    }
}

fn missing(path: &Path) -> EngineError {
    EngineError::Failed(format!("{} does not exist", path.display()))
}

fn wrong_format(path: &Path) -> EngineError {
    EngineError::Corruption(format!("{} has the wrong format", path.display()))
}
