//! The SSTs of one piece of a range while they are built: one for each CF that has entries.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Slot;

use bytes::Bytes;
use engine::rocks::BackupCompression;
use mvcc::Cf;
use mvcc::backup::{Entry, Sink};
use mvcc::raw::Checksum;

use super::error::BackupError;
use crate::backup_file::{FileFormat, FileWriter};

/// Consecutive bytes of a file.
pub(super) struct Chunk {
    pub(super) cf: Cf,
    pub(super) bytes: Bytes,
    /// The checksum of the file's pairs, if this is its last chunk.
    pub(super) checksum: Option<Checksum>,
}

pub(super) struct Piece {
    format: FileFormat,
    files: BTreeMap<Cf, (FileWriter, Checksum)>,
    entry_bytes: u64,
}

impl Piece {
    /// Creates a piece without files, for this compression algorithm and level. Must run on a core.
    pub(super) fn new(compression: (BackupCompression, i32)) -> Piece {
        Piece { format: FileFormat::new(compression), files: BTreeMap::new(), entry_bytes: 0 }
    }

    /// Returns the size of the keys and values so far, before compression.
    pub(super) fn entry_bytes(&self) -> u64 {
        self.entry_bytes
    }

    /// Takes the bytes that the files have gained since the last call.
    pub(super) fn take_chunks(&mut self) -> Vec<Chunk> {
        let chunks = self.files.iter_mut().map(|(cf, (sst, _))| (*cf, sst.take_bytes()));
        let chunk = |(cf, bytes): (Cf, Vec<u8>)| Chunk { cf, bytes: bytes.into(), checksum: None };
        chunks.filter(|(_, bytes)| !bytes.is_empty()).map(chunk).collect()
    }

    /// Completes the files and returns their last chunks. Further entries start a new piece.
    pub(super) fn finish(&mut self) -> Result<Vec<Chunk>, BackupError> {
        self.entry_bytes = 0;
        let last_chunk = |(cf, (sst, checksum)): (Cf, (FileWriter, Checksum))| {
            Ok(Chunk { cf, bytes: sst.finish()?.into(), checksum: Some(checksum) })
        };
        std::mem::take(&mut self.files).into_iter().map(last_chunk).collect()
    }
}

impl Sink for Piece {
    type Error = BackupError;

    #[inline]
    fn put(&mut self, Entry { cf, key, value, pair }: Entry<'_>) -> Result<(), BackupError> {
        let (sst, checksum) = match self.files.entry(cf) {
            Slot::Occupied(file) => file.into_mut(),
            Slot::Vacant(slot) => slot.insert((FileWriter::new(self.format)?, Checksum::default())),
        };
        if let Some((user_key, user_value)) = pair {
            checksum.add(user_key, user_value);
        }
        self.entry_bytes += (key.len() + value.len()) as u64;
        Ok(sst.put(key, value)?)
    }
}
