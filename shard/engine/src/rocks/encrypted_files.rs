//! The keys and headers for `encrypted_files.cc`, through which RocksDB writes all files and reads its manifest.

use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use encryption::{Encryption, HEADER_BYTES, HEADER_PREFIX_BYTES, Keystream};

use super::manifest;

/// Copies bytes into the C++ string `out`.
type Receiver = unsafe extern "C" fn(out: *mut c_void, bytes: *const u8, len: usize);

/// Returns the keystream of a new file and passes on its header, or returns null if the file is plain text.
///
/// # Safety
/// `receive` accepts `header`.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_keystream_start(
    encryption: &Encryption,
    header: *mut c_void,
    receive: Receiver,
) -> Option<Box<Keystream>> {
    let (bytes, keystream) = encryption.start_file()?;
    // SAFETY: guaranteed by the caller.
    unsafe { receive(header, bytes.as_ptr(), bytes.len()) };
    Some(Box::new(keystream))
}

/// # Safety
/// `bytes` is not null, and is valid for reads and writes of `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_keystream_apply(keystream: &Keystream, offset: u64, bytes: *mut u8, len: usize) {
    // SAFETY: guaranteed by the caller.
    keystream.apply(offset, unsafe { std::slice::from_raw_parts_mut(bytes, len) });
}

#[unsafe(no_mangle)]
extern "C" fn basalt_keystream_free(keystream: Box<Keystream>) {
    drop(keystream);
}

/// Returns the size of a file's header. If that is unreadable, RocksDB finds a wrong size and reports corruption.
///
/// # Safety
/// `path` is a NUL-terminated string.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_header_bytes(encryption: &Encryption, path: *const c_char) -> u64 {
    // SAFETY: guaranteed by the caller.
    let path = unsafe { to_path(path) };
    let has_header = encryption.has_keys() && is_encrypted(path).or_else(|_| is_encrypted(path)).unwrap_or(false);
    if has_header { HEADER_BYTES } else { 0 }
}

/// Returns 0 for a plain file. Otherwise passes on the plain text and returns 1, or an error's text and returns -1.
///
/// # Safety
/// `path` is a NUL-terminated string, and `receive` accepts `out`.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_read_encrypted(
    encryption: &Encryption,
    path: *const c_char,
    out: *mut c_void,
    receive: Receiver,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let (outcome, bytes) = match read_encrypted(unsafe { to_path(path) }, encryption) {
        Ok(None) => return 0,
        Ok(Some(plain)) => (1, plain),
        Err(error) => (-1, error.to_string().into_bytes()),
    };
    // SAFETY: guaranteed by the caller.
    unsafe { receive(out, bytes.as_ptr(), bytes.len()) };
    outcome
}

fn read_encrypted(path: &Path, encryption: &Encryption) -> io::Result<Option<Vec<u8>>> {
    if !is_encrypted(path)? {
        return Ok(None);
    }
    let stored = fs::read(path)?;
    let zeros = stored.iter().rev().take_while(|byte| **byte == 0).count();
    let mut plain = encryption.decrypt_file(stored)?;
    if path.file_name().is_some_and(|name| name.as_bytes().starts_with(b"MANIFEST-")) {
        plain.truncate(manifest::written_len(&plain, plain.len().saturating_sub(zeros)));
    }
    Ok(Some(plain))
}

fn is_encrypted(path: &Path) -> io::Result<bool> {
    let mut start = Vec::with_capacity(HEADER_PREFIX_BYTES);
    File::open(path)?.take(HEADER_PREFIX_BYTES as u64).read_to_end(&mut start)?;
    Ok(encryption::has_header(&start))
}

/// # Safety
/// `path` is a NUL-terminated string that outlives the result.
unsafe fn to_path<'a>(path: *const c_char) -> &'a Path {
    // SAFETY: guaranteed by the caller.
    OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes()).as_ref()
}
