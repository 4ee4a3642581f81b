//! Records the CRC-32C of each new SST in the manifest, through `file_checksum.cc`. A prebuilt RocksDB would compute
//! it without the CPU's instruction.

use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr as _, Options};

use super::properties::slice;

pub(super) fn install(options: &mut Options) {
    unsafe extern "C" {
        fn basalt_use_file_checksums(options: *mut rocksdb_options_t);
    }
    // SAFETY: `options` is alive and borrowed exclusively.
    unsafe { basalt_use_file_checksums(options.as_raw_ptr()) }
}

/// # Safety
/// `bytes` has `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_crc32c_append(crc: u32, bytes: *const u8, len: usize) -> u32 {
    // SAFETY: guaranteed by the caller.
    crc32c::crc32c_append(crc, unsafe { slice(bytes, len) })
}
