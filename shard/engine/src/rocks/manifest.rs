//! Removes SSTs from RocksDB's manifest, and finds the end of an encrypted one.
//!
//! RocksDB's API cannot do that: `DeleteFilesInRange` skips level 0, and a compaction has to read the file. This module
//! appends the `VersionEdit` itself, as `ldb unsafe_remove_sst_file` does. RocksDB ignores a torn last record.

use std::fs;
use std::io;
use std::path::Path;

use encryption::{Encryption, FileWriter};
use mvcc::Cf;
use prost::encoding::encode_varint;

const BLOCK_BYTES: usize = 32 << 10;
/// Checksum, length and type of a fragment.
const HEADER_BYTES: usize = 7;
const TAG_DELETED_FILE: u64 = 6;
const TAG_COLUMN_FAMILY: u64 = 200;

/// Returns the number of the current manifest in `dir`, or 0 if it names none. Each open starts a higher one.
///
/// # Errors
/// The file `CURRENT` exists, but cannot be read.
pub fn manifest_number(dir: &Path) -> io::Result<u64> {
    let current = match fs::read_to_string(dir.join("CURRENT")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        current => current?,
    };
    Ok(current.trim_end().strip_prefix("MANIFEST-").and_then(|number| number.parse().ok()).unwrap_or(0))
}

/// Returns the size of the manifest with this `number`, which every flush extends, or 0 if it is missing. If the size
/// differs from `known`, it is made durable first, together with the manifest's being the current one.
///
/// # Errors
/// The file cannot be read or synced.
pub fn manifest_bytes(dir: &Path, number: u64, known: Option<u64>) -> io::Result<u64> {
    let manifest = match fs::File::open(dir.join(format!("MANIFEST-{number:06}"))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        manifest => manifest?,
    };
    let bytes = manifest.metadata()?.len();
    if known != Some(bytes) {
        manifest.sync_data()?;
        fs::File::open(dir)?.sync_all()?;
    }
    Ok(bytes)
}

/// Durably removes each `(cf, level, number)` from the database in `dir`, which must no longer write its manifest.
pub(super) fn remove_files(dir: &Path, files: &[(Cf, u64, u64)], encryption: &Encryption) -> io::Result<()> {
    let current = fs::read_to_string(dir.join("CURRENT"))?;
    let mut manifest = FileWriter::append(&dir.join(current.trim_end()), encryption)?;
    let offset = manifest.size() as usize;
    let mut records = Vec::new();
    for &(cf, level, number) in files {
        let mut edit = Vec::new();
        for field in [TAG_DELETED_FILE, level, number, TAG_COLUMN_FAMILY, cf.index() as u64] {
            encode_varint(field, &mut edit);
        }
        frame(&edit, offset, &mut records);
    }
    manifest.write(&records)?;
    manifest.sync()
}

/// Returns the length of a decrypted manifest whose stored bytes are all zero from `zeros_from` on.
///
/// After a power loss, a file system may show unsynced records as zeros. RocksDB skips those, but would report their
/// decrypted form as corruption. The ciphertext of a whole record may end with zeros too, so only records are cut off.
pub(super) fn written_len(plain: &[u8], zeros_from: usize) -> usize {
    let mut at = 0;
    while at < zeros_from {
        let left = BLOCK_BYTES - at % BLOCK_BYTES;
        at += match plain.get(at..at + HEADER_BYTES) {
            _ if left < HEADER_BYTES => left,
            Some(&[_, _, _, _, low, high, _]) => HEADER_BYTES + usize::from(u16::from_le_bytes([low, high])),
            _ => return plain.len(),
        };
    }
    at.min(plain.len())
}

/// Appends `record` in RocksDB's log format to `out`, which starts at `offset` in the file.
fn frame(record: &[u8], offset: usize, out: &mut Vec<u8>) {
    let (mut rest, mut is_first) = (record, true);
    while !rest.is_empty() {
        let left = BLOCK_BYTES - (offset + out.len()) % BLOCK_BYTES;
        if left < HEADER_BYTES {
            out.resize(out.len() + left, 0);
            continue;
        }
        let fragment;
        (fragment, rest) = rest.split_at(rest.len().min(left - HEADER_BYTES));
        // RocksDB's fragment types: full, first, middle and last.
        let kind: u8 = match (is_first, rest.is_empty()) {
            (true, true) => 1,
            (true, false) => 2,
            (false, false) => 3,
            (false, true) => 4,
        };
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&[kind]), fragment);
        // RocksDB stores a masked checksum, as in its `crc32c::Mask`.
        out.extend(checksum.rotate_right(15).wrapping_add(0xA282_EAD8).to_le_bytes());
        out.extend((fragment.len() as u16).to_le_bytes());
        out.push(kind);
        out.extend(fragment);
        is_first = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_cut_off_only_the_records_that_start_among_them() {
        let mut plain = Vec::new();
        let ends = [BLOCK_BYTES - HEADER_BYTES - 3, 20, 30].map(|len| {
            frame(&vec![1; len], 0, &mut plain);
            plain.len()
        });
        for (zeros_from, len) in
            [(0, 0), (ends[0], ends[0]), (ends[1] - 2, ends[1]), (ends[1], ends[1]), (ends[2], ends[2])]
        {
            assert_eq!(written_len(&plain, zeros_from), len, "zeros from {zeros_from}");
        }
    }

    #[test]
    fn record_is_fragmented_at_block_boundary() {
        let framed = |left: usize| {
            let mut out = Vec::new();
            frame(b"edit", BLOCK_BYTES - left, &mut out);
            out
        };
        assert_eq!(framed(11)[4..], *b"\x04\0\x01edit");
        assert_eq!(framed(6), [&[0; 6], &framed(11)[..]].concat());
        assert_eq!((&framed(9)[4..9], &framed(9)[13..]), (&b"\x02\0\x02ed"[..], &b"\x02\0\x04it"[..]));
    }
}
