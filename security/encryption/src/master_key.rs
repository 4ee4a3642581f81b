//! Master keys, which encrypt the data keys.

use std::fmt::Debug;
use std::fs::OpenOptions;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::panic::RefUnwindSafe;
use std::path::PathBuf;

/// More than a key file has.
const FILE_BYTES_MAX: u64 = 128;

/// The AES-256 key that encrypts the data keys.
#[derive(Clone, derive_more::Debug)]
#[debug("WrappingKey")]
pub struct WrappingKey {
    /// The key itself, which is never stored.
    pub secret: [u8; 32],
    /// What a KMS needs to recover the secret; empty for a key in a file.
    pub kms_ciphertext: Vec<u8>,
}

/// The secret of a stored wrapping key.
pub struct RecoveredKey {
    /// It may be wrong.
    pub secret: [u8; 32],
    /// The master key's name now stands for another key, under which the data keys must be stored again.
    pub is_superseded: bool,
}

/// Why a master key does not decrypt the data keys.
#[derive(Debug)]
pub enum RecoverError {
    /// Another key has encrypted them.
    Wrong(String),
    /// The key cannot be read or reached, and may well be the right one.
    Unusable(String),
}

/// A source of wrapping keys. Its methods block, and their errors say what has failed.
pub trait MasterKey: Debug + Send + Sync + RefUnwindSafe {
    /// Returns a key for encrypting.
    fn wrapping_key(&self) -> Result<WrappingKey, String>;

    /// Returns the secret of the wrapping key that has this `kms_ciphertext`.
    fn recover(&self, _kms_ciphertext: &[u8]) -> Result<RecoveredKey, RecoverError> {
        let secret = self.wrapping_key().map_err(RecoverError::Unusable)?.secret;
        Ok(RecoveredKey { secret, is_superseded: false })
    }
}

/// A master key in memory.
impl MasterKey for WrappingKey {
    fn wrapping_key(&self) -> Result<WrappingKey, String> {
        Ok(self.clone())
    }
}

/// A file with 64 hexadecimal digits.
#[derive(Debug)]
pub struct MasterKeyFile(pub PathBuf);

impl MasterKey for MasterKeyFile {
    fn wrapping_key(&self) -> Result<WrappingKey, String> {
        let (path, mut text, mut secret) = (self.0.display(), Vec::new(), [0; 32]);
        // Without `O_NONBLOCK`, opening a named pipe would wait for a writer.
        let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(&self.0);
        let read = file.and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut text));
        read.map_err(|error| format!("failed to read {path}: {error}"))?;
        let digits = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text).trim_ascii();
        hex::decode_to_slice(digits, &mut secret)
            .map_err(|_| format!("{path} must have 64 hexadecimal digits, as `openssl rand -hex 32` prints them"))?;
        Ok(WrappingKey { secret, kms_ciphertext: Vec::new() })
    }
}
