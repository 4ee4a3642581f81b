//! Writes a backup SST as a stream of bytes, which `sst_stream.cc` diverts from the disk into a buffer.

use std::ffi::c_void;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base::keys::DATA_PREFIX;
use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr as _, BlockBasedOptions, ChecksumType, DBCompressionType, Options, SstFileWriter};

use super::engine_error;
use crate::EngineError;

/// The table format that TiKV writes by default, and that all its releases read.
const FORMAT_VERSION: i32 = 2;

/// Uncompressed size of a data block. Backups are read sequentially, and large blocks compress better.
const BLOCK_BYTES: usize = 32 << 10;

/// RocksDB's default for a compression option that only zlib uses.
const WINDOW_BITS: i32 = -14;

/// On blocks of this size, zstd's own default of 3 takes up to twice the CPU, and gains at most 6%.
const ZSTD_LEVEL: i32 = 1;

/// The compression algorithm of a backup SST.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants name the algorithms")]
pub enum BackupCompression {
    Lz4,
    Snappy,
    Zstd,
}

type Buffer = Mutex<Vec<u8>>;

unsafe extern "C" {
    fn basalt_buffer_env_create(options: *mut rocksdb_options_t, buffer: *const c_void) -> *mut c_void;
    fn basalt_buffer_env_destroy(env: *mut c_void);
}

/// An SST in TiKV's backup format while it is written. It needs no file, and only as much memory as its owner leaves in
/// it, plus its index and RocksDB's write buffer of 1 MiB. Compression takes too long for a core.
pub struct SstStream {
    // Fields are dropped in this order. Each of the first three points to the next.
    writer: SstFileWriter<'static>,
    _options: Box<Options>,
    _env: BufferEnv,
    buffer: Arc<Buffer>,
    key: Vec<u8>,
}

impl SstStream {
    /// Starts an SST. `level` 0 selects a default level. Snappy has no levels.
    ///
    /// # Errors
    /// [`EngineError::Failed`] if RocksDB rejects the options.
    pub fn new(compression: BackupCompression, level: i32) -> Result<SstStream, EngineError> {
        let (buffer, options) = (Arc::<Buffer>::default(), Box::new(backup_options(compression, level)));
        // SAFETY: nothing else refers to `options`, and `buffer` outlives the environment, here and in the struct.
        let env = BufferEnv(unsafe { basalt_buffer_env_create(options.as_raw_ptr(), Arc::as_ptr(&buffer).cast()) });
        // SAFETY: the box's contents do not move and are dropped after the writer, which keeps no Rust reference.
        let writer = SstFileWriter::create(unsafe { &*std::ptr::from_ref(&*options) });
        let stream = SstStream { writer, _options: options, _env: env, buffer, key: vec![DATA_PREFIX] };
        stream.writer.open("backup.sst").map_err(engine_error)?;
        Ok(stream)
    }

    /// Adds an entry. `key` has no `z` prefix.
    ///
    /// # Errors
    /// [`EngineError::Failed`] if the key is not above the previous one, or compression fails.
    #[inline]
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        self.key.truncate(1);
        self.key.extend_from_slice(key);
        self.writer.put(&self.key, value).map_err(engine_error)
    }

    /// Takes the bytes of the file that were completed since the last call.
    pub fn take_bytes(&mut self) -> Vec<u8> {
        std::mem::take(&mut lock(&self.buffer))
    }

    /// Completes the file, and returns its remaining bytes.
    ///
    /// # Errors
    /// [`EngineError::Failed`] if the file has no entry, or compression fails.
    pub fn finish(mut self) -> Result<Vec<u8>, EngineError> {
        self.writer.finish().map_err(engine_error)?;
        Ok(self.take_bytes())
    }
}

fn backup_options(compression: BackupCompression, level: i32) -> Options {
    let mut table_options = BlockBasedOptions::default();
    table_options.disable_cache();
    table_options.set_block_size(BLOCK_BYTES);
    table_options.set_format_version(FORMAT_VERSION);
    table_options.set_checksum_type(ChecksumType::CRC32c);
    let mut options = Options::default();
    options.set_block_based_table_factory(&table_options);
    options.set_compression_type(match compression {
        BackupCompression::Lz4 => DBCompressionType::Lz4,
        BackupCompression::Snappy => DBCompressionType::Snappy,
        BackupCompression::Zstd => DBCompressionType::Zstd,
    });
    let level = if level == 0 && compression == BackupCompression::Zstd { ZSTD_LEVEL } else { level };
    if level != 0 {
        options.set_compression_options(WINDOW_BITS, level, 0, 0);
    }
    options
}

/// Owns a `rocksdb::Env`.
struct BufferEnv(*mut c_void);

// SAFETY: RocksDB's environments are thread-safe.
unsafe impl Send for BufferEnv {}

impl Drop for BufferEnv {
    fn drop(&mut self) {
        // SAFETY: the pointer came from `basalt_buffer_env_create`, and the writer that used it is gone.
        unsafe { basalt_buffer_env_destroy(self.0) }
    }
}

fn lock(buffer: &Buffer) -> MutexGuard<'_, Vec<u8>> {
    buffer.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Appends to the buffer.
///
/// # Safety
/// `bytes` is valid for reads of `len` bytes. It may be null if `len` is 0.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_buffer_append(buffer: &Buffer, bytes: *const u8, len: usize) {
    if len > 0 {
        // SAFETY: guaranteed by the caller.
        lock(buffer).extend_from_slice(unsafe { std::slice::from_raw_parts(bytes, len) });
    }
}
