//! Encrypted files: a header, followed by the ciphertext. A file without the header is plain text.
//!
//! The header follows a file through hard links and renames, and its size keeps the file's pages aligned. All offsets
//! and lengths of this module's interface are those of the plain text.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::data_key::{Descriptor, key_id};
use crate::{DecryptError, Encryption, KeyHold, KeyId, Keystream};

/// The size of the header.
pub const HEADER_BYTES: u64 = 4096;
/// The part of the header that is not padding: the magic, the descriptor and their CRC-32C.
pub const HEADER_PREFIX_BYTES: usize = MAGIC.len() + size_of::<Descriptor>() + 4;

/// It ends with the format's version. No plain file can start with it, whatever users store: an SST starts with a
/// 32-bit varint, and all other files with a fixed first record or byte.
const MAGIC: [u8; 12] = *b"\xFF\xFF\xFF\xFF\xFF\xFFBENC\x01\0";

/// Returns whether a file that starts with these bytes is encrypted.
pub fn has_header(start: &[u8]) -> bool {
    start.starts_with(&MAGIC)
}

fn parse_header(start: &[u8]) -> Result<Option<&Descriptor>, DecryptError> {
    if !has_header(start) {
        return Ok(None);
    }
    let parts = start.get(..HEADER_PREFIX_BYTES).and_then(<[u8]>::split_last_chunk);
    let intact = parts.filter(|(fields, checksum)| crc32c::crc32c(fields).to_le_bytes() == **checksum);
    intact.map(|(fields, _)| fields.last_chunk()).ok_or(DecryptError::Corrupt)
}

/// Returns the key of a file that starts with these bytes, or `None` if it is plain text.
pub fn key_of(start: &[u8]) -> Result<Option<KeyId>, DecryptError> {
    Ok(parse_header(start)?.map(key_id))
}

/// Reads the first bytes of a file that was just opened.
pub(crate) fn read_start(file: &File) -> io::Result<Vec<u8>> {
    let mut start = Vec::with_capacity(HEADER_PREFIX_BYTES);
    file.take(HEADER_PREFIX_BYTES as u64).read_to_end(&mut start).map(|_| start)
}

/// Returns whether a file has all `bytes` of its content, after a recognizable header if it is encrypted. Blocks.
pub fn is_whole_file(path: &std::path::Path, bytes: u64) -> io::Result<bool> {
    let file = File::open(path)?;
    let header = if key_of(&read_start(&file)?)?.is_some() { HEADER_BYTES } else { 0 };
    Ok(file.metadata()?.len() == header + bytes)
}

impl Encryption {
    /// Returns the header and the keystream for a new file, or `None` if it is plain text.
    pub fn start_file(&self) -> Option<(Vec<u8>, Keystream)> {
        let keystream = self.new_keystream()?;
        let mut header = [&MAGIC[..], &keystream.descriptor()].concat();
        header.extend(crc32c::crc32c(&header).to_le_bytes());
        header.resize(HEADER_BYTES as usize, 0);
        Some((header, keystream))
    }

    /// Returns the keystream of a file, given its first [`HEADER_PREFIX_BYTES`] or all of a shorter one.
    ///
    /// # Errors
    /// The file has a header, but cannot be decrypted.
    pub fn file_keystream(&self, start: &[u8]) -> Result<Option<Keystream>, DecryptError> {
        parse_header(start)?.map(|descriptor| self.keystream(descriptor)).transpose()
    }

    /// Returns whether a file that starts with these bytes must be rewritten: it is plain text although new files are
    /// encrypted, or its key is retired.
    pub fn is_outdated_file(&self, start: &[u8]) -> bool {
        key_of(start).is_ok_and(|key| self.is_outdated(key))
    }

    /// Returns the stored form of a whole file, and a hold that must last until the file is in place.
    pub fn encrypt_file(&self, plain: &[u8]) -> (Vec<u8>, Option<KeyHold>) {
        let Some((mut stored, keystream)) = self.start_file() else { return (plain.to_vec(), None) };
        stored.extend_from_slice(plain);
        keystream.apply(0, &mut stored[HEADER_BYTES as usize..]);
        (stored, Some(keystream.into_hold()))
    }

    /// Returns the plain text of a whole file, which may be plain text already.
    ///
    /// # Errors
    /// See [`file_keystream`](Self::file_keystream).
    pub fn decrypt_file(&self, mut stored: Vec<u8>) -> Result<Vec<u8>, DecryptError> {
        if let Some(keystream) = self.file_keystream(&stored)? {
            stored.drain(..stored.len().min(HEADER_BYTES as usize));
            keystream.apply(0, &mut stored);
        }
        Ok(stored)
    }
}

/// Reads a plain or encrypted file. All calls block.
#[derive(Debug)]
pub struct FileReader {
    file: File,
    keystream: Option<Keystream>,
}

impl FileReader {
    /// Opens a file.
    ///
    /// # Errors
    /// The OS error, or one made from a [`DecryptError`].
    pub fn open(path: &Path, encryption: &Encryption) -> io::Result<FileReader> {
        let file = File::open(path)?;
        Ok(FileReader { keystream: encryption.file_keystream(&read_start(&file)?)?, file })
    }

    /// See [`Encryption::is_outdated_file`].
    pub fn is_outdated(&self, encryption: &Encryption) -> bool {
        encryption.is_outdated(self.keystream.as_ref().map(|keystream| key_id(&keystream.descriptor())))
    }

    /// Returns the length.
    pub fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len().saturating_sub(header_bytes(&self.keystream)))
    }

    /// Fills `buffer` from `offset`.
    pub fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset + header_bytes(&self.keystream))?;
        self.keystream.iter().for_each(|keystream| keystream.apply(offset, buffer));
        Ok(())
    }
}

/// Appends to a plain or encrypted file. All calls block. After an error, the file must not be written again.
#[derive(Debug)]
pub struct FileWriter {
    file: File,
    keystream: Option<Keystream>,
    size: u64,
}

impl FileWriter {
    /// Starts the empty `file`.
    pub fn new(mut file: File, encryption: &Encryption) -> io::Result<FileWriter> {
        let started = encryption.start_file().map(|(header, keystream)| file.write_all(&header).map(|()| keystream));
        Ok(FileWriter { keystream: started.transpose()?, file, size: 0 })
    }

    /// Continues a file that this process has created, or creates it. A file of an earlier process must not be
    /// continued: a crash may have cut off bytes whose keystream was used.
    ///
    /// # Errors
    /// The OS error, or one made from a [`DecryptError`].
    pub fn append(path: &Path, encryption: &Encryption) -> io::Result<FileWriter> {
        let file = OpenOptions::new().create(true).read(true).append(true).open(path)?;
        let stored_bytes = file.metadata()?.len();
        if stored_bytes == 0 {
            return FileWriter::new(file, encryption);
        }
        let keystream = encryption.file_keystream(&read_start(&file)?)?;
        let size = stored_bytes.checked_sub(header_bytes(&keystream)).ok_or(DecryptError::Corrupt)?;
        Ok(FileWriter { file, keystream, size })
    }

    /// Returns the length so far.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Appends `plain`.
    pub fn write(&mut self, plain: &[u8]) -> io::Result<()> {
        let offset = self.size;
        self.size += plain.len() as u64;
        let Some(keystream) = &self.keystream else { return self.file.write_all(plain) };
        let mut stored = plain.to_vec();
        keystream.apply(offset, &mut stored);
        self.file.write_all(&stored)
    }

    /// Makes the contents durable.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

fn header_bytes(keystream: &Option<Keystream>) -> u64 {
    if keystream.is_some() { HEADER_BYTES } else { 0 }
}
