//! Writes and reads the data files of a backup: RocksDB's SSTs, or their counterpart in the simulator.
//!
//! An SST has a random session id, and RocksDB reads it from a real disk. A simulated file is therefore a plain list:
//! each key and each value follows its length, and a CRC-32 ends the file.

use std::path::Path;

use base::codec::{decode_varint, encode_varint};
use base::keys::data_key;
use bytes::Bytes;
use engine::rocks::{BackupCompression, SstReader, SstStream};
use engine::{Engine, EngineError, Entry};

/// The format of new files.
#[derive(Clone, Copy)]
pub(crate) enum FileFormat {
    /// An SST with this compression algorithm and level.
    Sst(BackupCompression, i32),
    Simulated,
}

impl FileFormat {
    /// Returns the format of the calling core's node.
    pub(crate) fn new((algorithm, level): (BackupCompression, i32)) -> FileFormat {
        if is_simulated() { FileFormat::Simulated } else { FileFormat::Sst(algorithm, level) }
    }
}

/// Returns whether the calling core is simulated.
pub(crate) fn is_simulated() -> bool {
    executor::io_kind() == executor::IoKind::Sim
}

/// A file while it is written. [`SstStream`] documents the methods.
pub(crate) enum FileWriter {
    Sst(SstStream),
    /// The bytes that were not taken yet, and the checksum of the others.
    Simulated(Vec<u8>, crc32fast::Hasher),
}

impl FileWriter {
    pub(crate) fn new(format: FileFormat) -> Result<FileWriter, EngineError> {
        Ok(match format {
            FileFormat::Sst(algorithm, level) => FileWriter::Sst(SstStream::new(algorithm, level)?),
            FileFormat::Simulated => FileWriter::Simulated(Vec::new(), crc32fast::Hasher::new()),
        })
    }

    #[inline]
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        match self {
            FileWriter::Sst(sst) => sst.put(key, value),
            FileWriter::Simulated(bytes, _) => {
                for field in [&data_key(key)[..], value] {
                    encode_varint(field.len() as u64, bytes);
                    bytes.extend_from_slice(field);
                }
                Ok(())
            }
        }
    }

    pub(crate) fn take_bytes(&mut self) -> Vec<u8> {
        match self {
            FileWriter::Sst(sst) => sst.take_bytes(),
            FileWriter::Simulated(bytes, checksum) => {
                checksum.update(bytes);
                std::mem::take(bytes)
            }
        }
    }

    pub(crate) fn finish(self) -> Result<Vec<u8>, EngineError> {
        match self {
            FileWriter::Sst(sst) => sst.finish(),
            FileWriter::Simulated(mut bytes, mut checksum) => {
                checksum.update(&bytes);
                bytes.extend(checksum.finalize().to_le_bytes());
                Ok(bytes)
            }
        }
    }
}

/// A downloaded file while it is read. [`SstReader`] documents the methods.
pub(crate) enum FileReader {
    Sst(SstReader),
    Simulated { entries: Vec<(Bytes, Bytes)>, next: usize },
}

impl FileReader {
    /// Opens an external file of `engine`.
    pub(crate) fn open(engine: &Engine, path: &Path, start: &[u8]) -> Result<FileReader, EngineError> {
        if let Engine::Rocks(engine) = engine {
            return engine.read_external_sst(path, start).map(FileReader::Sst);
        }
        let entries = decode_simulated(&engine.read_external_file(path)?);
        let entries = entries.ok_or_else(|| EngineError::Corruption("the file's checksum differs".into()))?;
        Ok(FileReader::Simulated { next: entries.partition_point(|(key, _)| &key[..] < start), entries })
    }

    pub(crate) fn next_entry(&mut self) -> Result<Option<Entry<'_>>, EngineError> {
        match self {
            FileReader::Sst(sst) => sst.next_entry(),
            FileReader::Simulated { entries, next } => {
                *next += 1;
                Ok(entries.get(*next - 1).map(|(key, value)| (&key[..], &value[..])))
            }
        }
    }
}

fn decode_simulated(file: &Bytes) -> Option<Vec<(Bytes, Bytes)>> {
    let (mut rest, checksum) = file.split_last_chunk()?;
    if crc32fast::hash(rest) != u32::from_le_bytes(*checksum) {
        return None;
    }
    let mut field = || {
        let len = decode_varint(&mut rest).ok()? as usize;
        rest.split_off(..len).map(|field| file.slice_ref(field))
    };
    Some(std::iter::from_fn(|| field().zip(field())).collect())
}
