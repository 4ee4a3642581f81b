//! Downloads and verifies the files of a [`Storage`], with decryption, checksums and a rate limit.
//!
//! Sizes and checksums cover the stored bytes, that is, the ciphertext of an encrypted file.

use std::path::Path;

use aws_lc_rs::digest::{self, SHA256};
use base::TokenBucket;
use bytes::{Bytes, BytesMut};
use encryption::Encryption;

use crate::backend::{Backend, Name, Source};
use crate::cipher::Keystream;
use crate::local::NewFile;
use crate::threads::Remote;
use crate::{Cipher, Error, ErrorKind, Result, Storage};

/// The properties that a stored file must have. Those that are `None` are not checked.
#[derive(Clone, Debug, Default)]
pub struct Expected {
    /// The length in bytes.
    pub size: Option<u64>,
    /// The SHA-256 of the stored bytes.
    pub sha256: Option<Bytes>,
    /// The CRC-32 (IEEE) of the stored bytes.
    pub crc32: Option<u32>,
}

/// Returns the SHA-256 of `data`, computed on the calling thread.
pub fn sha256(data: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest::digest(&SHA256, data).as_ref())
}

impl Storage {
    /// Copies `name` to the new local file `target`, which is not synced, and is encrypted with the given keys.
    /// `decryption` has the key and the IV of `name`.
    ///
    /// # Errors
    /// [`ErrorKind::Corrupt`] if the file differs from `expected`. No error leaves `target` behind.
    pub async fn download(
        &self,
        name: &str,
        (target, encryption): (&Path, &Encryption),
        expected: Expected,
        decryption: Option<(&Cipher, &[u8])>,
        limiter: Option<&TokenBucket>,
    ) -> Result<()> {
        let keystream = decryption.map(|(cipher, iv)| cipher.keystream(iv)).transpose()?;
        let (target, encrypted) = (target.to_owned(), encryption.start_file());
        let start = move |backend: &dyn Backend, name: &Name| {
            let source = Check::start(backend, name, expected)?;
            let (mut file, (header, at_rest)) =
                (NewFile::create(target.clone()).map_err(in_file(&target))?, encrypted.unzip());
            file.write(&header.unwrap_or_default()).map_err(in_file(&target))?;
            Ok(Download { source, keystream, target: LocalCopy { file, at_rest, size: 0 } })
        };
        self.transfer("read", name, start, limiter).await
    }

    /// Like [`download`](Self::download), but into memory.
    pub async fn download_bytes(
        &self,
        name: &str,
        expected: Expected,
        decryption: Option<(&Cipher, &[u8])>,
        limiter: Option<&TokenBucket>,
    ) -> Result<Vec<u8>> {
        let keystream = decryption.map(|(cipher, iv)| cipher.keystream(iv)).transpose()?;
        let start = move |backend: &dyn Backend, name: &Name| {
            Ok(Download { source: Check::start(backend, name, expected)?, keystream, target: Vec::<u8>::new() })
        };
        self.transfer("read", name, start, limiter).await
    }

    /// Reads `name` and compares it with `expected`.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the file is missing, and [`ErrorKind::Corrupt`] if it differs.
    pub async fn verify(&self, name: &str, expected: Expected, limiter: Option<&TokenBucket>) -> Result<()> {
        self.transfer("verify", name, move |backend, name| Check::start(backend, name, expected), limiter).await
    }

    async fn transfer<T: Transfer>(
        &self,
        verb: &str,
        name: &str,
        start: impl FnOnce(&dyn Backend, &Name) -> Result<T> + Send + 'static,
        limiter: Option<&TokenBucket>,
    ) -> Result<T::Output> {
        let mut transfer = self.call(verb, name, |backend, name| start(backend, name).map(Remote::new)).await?;
        let failed = |error: Error| error.context(self.failure(verb, name));
        while let Some(bytes) = transfer.run(T::step).await.map_err(failed)? {
            if let Some(limiter) = limiter {
                executor::sleep(limiter.take(executor::now(), bytes as u64)).await;
            }
        }
        transfer.run(T::finish).await.map_err(failed)
    }
}

/// The blocking steps of a pass over a file.
trait Transfer: Send + 'static {
    type Output: Send + 'static;

    /// Processes a chunk and returns its length, or `None` at the end.
    fn step(&mut self) -> Result<Option<usize>>;

    fn finish(&mut self) -> Result<Self::Output>;
}

/// Reads a stored file and compares it with what is expected.
struct Check {
    chunks: Source<Bytes>,
    expected: Expected,
    unread_bytes: u64,
    sha256: digest::Context,
    crc32: crc32fast::Hasher,
}

impl Check {
    fn start(backend: &dyn Backend, name: &Name, expected: Expected) -> Result<Check> {
        let (size, chunks) = backend.open(name)?;
        if let Some(expected) = expected.size.filter(|expected| *expected != size) {
            return Err(corrupt(&format!("it has {size} bytes instead of {expected}")));
        }
        let (sha256, crc32) = (digest::Context::new(&SHA256), crc32fast::Hasher::new());
        Ok(Check { chunks, expected, unread_bytes: size, sha256, crc32 })
    }

    fn next(&mut self) -> Result<Option<Bytes>> {
        let Some(chunk) = self.chunks.next().transpose()? else { return Ok(None) };
        let unread_bytes = self.unread_bytes.checked_sub(chunk.len() as u64);
        self.unread_bytes = unread_bytes.ok_or_else(|| corrupt("it grew while it was read"))?;
        if self.expected.sha256.is_some() {
            self.sha256.update(&chunk);
        }
        if self.expected.crc32.is_some() {
            self.crc32.update(&chunk);
        }
        Ok(Some(chunk))
    }
}

impl Transfer for Check {
    type Output = ();

    fn step(&mut self) -> Result<Option<usize>> {
        Ok(self.next()?.map(|chunk| chunk.len()))
    }

    fn finish(&mut self) -> Result<()> {
        if self.unread_bytes > 0 {
            Err(corrupt("it shrank while it was read"))
        } else if self.expected.sha256.as_ref().is_some_and(|sha256| sha256 != self.sha256.clone().finish().as_ref()) {
            Err(corrupt("its SHA-256 differs from the recorded one"))
        } else if self.expected.crc32.is_some_and(|crc32| crc32 != self.crc32.clone().finalize()) {
            Err(corrupt("its CRC-32 differs from the recorded one"))
        } else {
            Ok(())
        }
    }
}

struct Download<T> {
    source: Check,
    keystream: Option<Keystream>,
    target: T,
}

struct LocalCopy {
    file: NewFile,
    at_rest: Option<encryption::Keystream>,
    size: u64,
}

impl Transfer for Download<LocalCopy> {
    type Output = ();

    fn step(&mut self) -> Result<Option<usize>> {
        let Some(chunk) = self.source.next()? else { return Ok(None) };
        let (mut chunk, copy) = (BytesMut::from(apply(&mut self.keystream, chunk)), &mut self.target);
        copy.at_rest.iter().for_each(|keystream| keystream.apply(copy.size, &mut chunk));
        copy.size += chunk.len() as u64;
        copy.file.write(&chunk).map_err(|error| Error::from(error).context("cannot write its local copy"))?;
        Ok(Some(chunk.len()))
    }

    fn finish(&mut self) -> Result<()> {
        self.source.finish().map(|()| self.target.file.keep())
    }
}

impl Transfer for Download<Vec<u8>> {
    type Output = Vec<u8>;

    fn step(&mut self) -> Result<Option<usize>> {
        let Some(chunk) = self.source.next()? else { return Ok(None) };
        let chunk = apply(&mut self.keystream, chunk);
        self.target.extend_from_slice(&chunk);
        Ok(Some(chunk.len()))
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        self.source.finish().map(|()| std::mem::take(&mut self.target))
    }
}

fn apply(keystream: &mut Option<Keystream>, chunk: Bytes) -> Bytes {
    let Some(keystream) = keystream else { return chunk };
    let mut chunk = BytesMut::from(chunk);
    keystream(&mut chunk);
    chunk.freeze()
}

fn corrupt(why: &str) -> Error {
    Error::new(ErrorKind::Corrupt, format!("the file is truncated or altered: {why}"))
}

fn in_file(path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    move |error| Error::from(error).context(path.display())
}
