//! Reads an SST outside any database, through `sst_reader.cc`. The file may come from another program.

use std::ffi::{CStr, CString, c_char, c_void};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::ptr::{self, NonNull};

use base::codec::decode_varint;
use encryption::{Encryption, FileReader};
use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr as _, BlockBasedOptions, Options};

use super::io_error;
use crate::EngineError;

/// The footer of a block-based table: a checksum type, 40 bytes that begin with two block handles, the format version
/// and the magic number.
const FOOTER_BYTES: usize = 53;

const MAGIC: u64 = 0x88E2_41B7_85F4_CFF7;

/// From this format version on, the footer has another layout and its own checksum.
const CHECKED_FOOTER_VERSION: u32 = 6;

/// The reader's current entry.
#[repr(C)]
struct RawEntry {
    key: *const u8,
    key_len: usize,
    value: *const u8,
    value_len: usize,
}

unsafe extern "C" {
    /// Always returns a reader, which may have an error.
    fn basalt_reader_open(options: *const rocksdb_options_t, path: *const c_char) -> NonNull<c_void>;
    fn basalt_reader_close(reader: NonNull<c_void>);
    /// Seeks to `target`, or to the next entry if it is null. Returns whether there is an entry, which stays valid
    /// until the next call.
    fn basalt_reader_advance(
        reader: NonNull<c_void>,
        target: *const u8,
        target_len: usize,
        entry: &mut RawEntry,
    ) -> bool;
    /// Returns null if there is no error. The text stays valid until the next call.
    fn basalt_reader_error(reader: NonNull<c_void>, is_io_error: &mut bool) -> *const c_char;
}

/// Returns the entries of an SST in key order, and verifies the checksum of each block that it reads. All calls block.
#[derive(Debug)]
pub struct SstReader {
    reader: NonNull<c_void>,
    /// The key to seek to, until the first entry is read.
    start: Option<Vec<u8>>,
}

// SAFETY: the reader is not tied to a thread, and is used only through `&mut self`.
unsafe impl Send for SstReader {}

/// A key and its value.
type Pair<'a> = (&'a [u8], &'a [u8]);

impl SstReader {
    /// Opens the plain file at `path`, for the entries from the key `start` on.
    ///
    /// # Errors
    /// [`EngineError::Corruption`] if the file is not an SST of puts.
    pub fn open(path: &Path, start: &[u8]) -> Result<SstReader, EngineError> {
        SstReader::open_with(path, start, &Encryption::default())
    }

    pub(super) fn open_with(path: &Path, start: &[u8], encryption: &Encryption) -> Result<SstReader, EngineError> {
        check_footer(path, encryption)?;
        let path = CString::new(path.as_os_str().as_bytes()).map_err(|error| io_error(path, &error.into()))?;
        let (mut options, mut table_options) = (Options::default(), BlockBasedOptions::default());
        table_options.disable_cache();
        options.set_block_based_table_factory(&table_options);
        if encryption.has_keys() {
            super::file_system::install(&mut options, encryption);
        }
        // SAFETY: both arguments are valid during the call, and the reader copies them.
        let reader = unsafe { basalt_reader_open(options.as_raw_ptr(), path.as_ptr()) };
        let mut reader = SstReader { reader, start: Some(start.to_vec()) };
        reader.check().map(|()| reader)
    }

    /// Returns the next entry, or `None` at the end of the file.
    ///
    /// # Errors
    /// [`EngineError::Corruption`] if a block is damaged.
    pub fn next_entry(&mut self) -> Result<Option<Pair<'_>>, EngineError> {
        let start = self.start.take();
        let (target, target_len) = start.as_ref().map_or((ptr::null(), 0), |start| (start.as_ptr(), start.len()));
        let mut entry = RawEntry { key: ptr::null(), key_len: 0, value: ptr::null(), value_len: 0 };
        // SAFETY: the reader is open, and `target` is null or valid for `target_len` bytes.
        if !unsafe { basalt_reader_advance(self.reader, target, target_len, &mut entry) } {
            return self.check().map(|()| None);
        }
        // SAFETY: RocksDB's slices are never null, and the borrow of `self` prevents the call that invalidates them.
        Ok(Some(unsafe {
            (
                std::slice::from_raw_parts(entry.key, entry.key_len),
                std::slice::from_raw_parts(entry.value, entry.value_len),
            )
        }))
    }

    fn check(&mut self) -> Result<(), EngineError> {
        let mut is_io_error = false;
        // SAFETY: the reader is open.
        let message = unsafe { basalt_reader_error(self.reader, &mut is_io_error) };
        if message.is_null() {
            return Ok(());
        }
        // SAFETY: the text ends with NUL, and is copied before the next call.
        let message = unsafe { CStr::from_ptr(message) }.to_string_lossy().into_owned();
        Err(if is_io_error { EngineError::Failed(message) } else { EngineError::Corruption(message) })
    }
}

impl Drop for SstReader {
    fn drop(&mut self) {
        // SAFETY: the reader is open, and is not used again.
        unsafe { basalt_reader_close(self.reader) };
    }
}

/// Older footers have no checksum, and RocksDB allocates the sizes that they state before it reads the blocks.
fn check_footer(path: &Path, encryption: &Encryption) -> Result<(), EngineError> {
    let read = || {
        let (file, mut footer) = (FileReader::open(path, encryption)?, [0; FOOTER_BYTES]);
        let Some(offset) = file.size()?.checked_sub(FOOTER_BYTES as u64) else { return Ok(false) };
        file.read_exact_at(&mut footer, offset).map(|()| is_valid_footer(&footer, offset))
    };
    match read().map_err(|error| io_error(path, &error))? {
        true => Ok(()),
        false => Err(EngineError::Corruption("the file does not end with the footer of an SST".into())),
    }
}

fn is_valid_footer(footer: &[u8; FOOTER_BYTES], offset: u64) -> bool {
    let [_checksum_type, rest @ ..] = footer;
    let Some((rest, magic)) = rest.split_last_chunk() else { return false };
    let Some((mut handles, version)) = rest.split_last_chunk() else { return false };
    let mut block_end = || decode_varint(&mut handles).ok()?.checked_add(decode_varint(&mut handles).ok()?);
    let mut are_blocks_inside = || (0..2).all(|_| block_end().is_some_and(|end| end <= offset));
    u64::from_le_bytes(*magic) == MAGIC
        && (u32::from_le_bytes(*version) >= CHECKED_FOOTER_VERSION || are_blocks_inside())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use rocksdb::{DBCompressionType, SstFileWriter};

    use super::*;

    type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

    fn pairs() -> Pairs {
        (0..60_usize).map(|number| (format!("z{number:03}").into(), vec![number as u8; number * 3])).collect()
    }

    fn build(path: &Path, version: i32, compression: DBCompressionType, deletes: bool) {
        let (mut options, mut table_options) = (Options::default(), BlockBasedOptions::default());
        table_options.set_format_version(version);
        table_options.set_block_size(1024);
        options.set_block_based_table_factory(&table_options);
        options.set_compression_type(compression);
        let mut writer = SstFileWriter::create(&options);
        writer.open(path).expect("a new file");
        pairs().iter().for_each(|(key, value)| writer.put(key, value).expect("a put"));
        if deletes {
            writer.delete(b"zz").expect("a deletion");
        }
        writer.finish().expect("a finished file");
    }

    fn read(path: &Path, start: &[u8]) -> Result<Pairs, EngineError> {
        let (mut reader, mut pairs) = (SstReader::open(path, start)?, Vec::new());
        while let Some((key, value)) = reader.next_entry()? {
            pairs.push((key.to_vec(), value.to_vec()));
        }
        assert_eq!(reader.next_entry(), Ok(None));
        Ok(pairs)
    }

    #[test]
    fn every_format_and_compression_is_read_from_any_key() {
        use DBCompressionType::{Lz4, None, Snappy, Zstd};
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        for (version, compression) in [(2, Lz4), (2, Snappy), (2, Zstd), (5, None), (6, Zstd)] {
            build(&path, version, compression, false);
            for (start, skipped) in [("", 0), ("z017", 17), ("z0170", 18), ("z999", 60)] {
                assert_eq!(read(&path, start.as_bytes()), Ok(pairs().split_off(skipped)), "{version} from {start}");
            }
        }
        build(&path, 2, Lz4, true);
        assert_matches!(read(&path, b""), Err(EngineError::Corruption(why)) if why.contains("only puts"));
    }

    #[test]
    fn damage_is_reported_or_harmless() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        build(&path, 2, DBCompressionType::Lz4, false);
        let file = std::fs::read(&path).expect("the file");
        let read_copy = |bytes: &[u8]| std::fs::write(&path, bytes).map(|()| read(&path, b"")).expect("a write");
        for at in (0..file.len()).filter(|at| at % 7 == 0 || at + FOOTER_BYTES >= file.len()) {
            assert_matches!(read_copy(&file[..at]), Err(EngineError::Corruption(_)), "cut at {at}");
            for mask in [0x01, 0x80] {
                let mut flipped = file.clone();
                flipped[at] ^= mask;
                assert!(read_copy(&flipped).ok().is_none_or(|read| read == pairs()), "byte {at} ^ {mask}");
            }
        }
        let mut huge_block = file.clone();
        huge_block[file.len() - FOOTER_BYTES + 1..][..9].copy_from_slice(b"\0\xFF\xFF\xFF\xFF\xFF\xFF\xFF\x7F");
        assert_matches!(read_copy(&huge_block), Err(EngineError::Corruption(_)));
    }
}
