//! Writes an external SST in steps, so that its entries need not be in memory at once.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::rocks::ExternalWriter;
use crate::sim::SimEngine;
use crate::{EngineError, ExternalSstInfo};

/// An SST from [`Engine::start_sst`](crate::Engine::start_sst). Dropping it leaves an unreadable file.
pub struct SstBuilder {
    backend: Backend,
    written: ExternalSstInfo,
}

enum Backend {
    Rocks(Box<ExternalWriter>),
    Sim { engine: SimEngine, path: PathBuf, entries: Vec<(Bytes, Bytes)> },
}

impl SstBuilder {
    pub(crate) fn rocks(writer: ExternalWriter) -> SstBuilder {
        SstBuilder { backend: Backend::Rocks(Box::new(writer)), written: ExternalSstInfo::default() }
    }

    pub(crate) fn sim(engine: SimEngine, path: &Path) -> SstBuilder {
        let backend = Backend::Sim { engine, path: path.to_owned(), entries: Vec::new() };
        SstBuilder { backend, written: ExternalSstInfo::default() }
    }

    /// Appends `pairs`, whose engine keys must ascend strictly. Returns the totals so far. Blocks.
    pub fn append<B: AsRef<[u8]>>(
        &mut self,
        pairs: impl IntoIterator<Item = (B, B)>,
    ) -> Result<ExternalSstInfo, EngineError> {
        for (key, value) in pairs {
            let (key, value) = (key.as_ref(), value.as_ref());
            match &mut self.backend {
                Backend::Rocks(writer) => {
                    writer.put(key, value)?;
                    self.written.file_bytes = writer.file_bytes();
                }
                Backend::Sim { entries, .. } => {
                    entries.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                    self.written.file_bytes += (key.len() + value.len()) as u64;
                }
            }
            self.written.entries += 1;
        }
        Ok(self.written)
    }

    /// Completes the file, which must have an entry, and syncs it. Blocks.
    pub fn finish(self) -> Result<ExternalSstInfo, EngineError> {
        match self.backend {
            Backend::Rocks(writer) => Ok(ExternalSstInfo { file_bytes: writer.finish()?, ..self.written }),
            Backend::Sim { engine, path, entries } => engine.finish_sst(&path, entries).map(|()| self.written),
        }
    }
}
