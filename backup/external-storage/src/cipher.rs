//! The encryption of backup files: AES in counter mode, with a 128-bit big-endian counter and no header.
//!
//! The mode does not authenticate. A wrong key shows only in the checksums of the decrypted contents.

use std::sync::Arc;

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use encryption::Method;
use proto::backup::CipherInfo;
use proto::encryptionpb::EncryptionMethod;

use crate::{Error, ErrorKind, Result};

pub use encryption::IV_BYTES;

/// An AES key of 128, 192 or 256 bits.
#[derive(Clone, Debug)]
pub struct Cipher(Arc<encryption::Cipher>);

/// Encrypts or decrypts consecutive parts of one file in place.
pub(crate) type Keystream = Box<dyn FnMut(&mut [u8]) + Send>;

impl Cipher {
    /// Returns the cipher that `info` describes, or `None` for plaintext.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if the method is not AES-CTR, or the key has the wrong length for it.
    pub fn from_info(info: Option<&CipherInfo>) -> Result<Option<Cipher>> {
        let Some(info) = info else { return Ok(None) };
        let key = &info.cipher_key;
        let method = match EncryptionMethod::try_from(info.cipher_type) {
            Ok(EncryptionMethod::Plaintext) => return Ok(None),
            Ok(EncryptionMethod::Unknown) if key.is_empty() => return Ok(None),
            Ok(EncryptionMethod::Aes128Ctr) => Method::Aes128Ctr,
            Ok(EncryptionMethod::Aes192Ctr) => Method::Aes192Ctr,
            Ok(EncryptionMethod::Aes256Ctr) => Method::Aes256Ctr,
            _ => return Err(Error::invalid("unsupported encryption method; use aes128-ctr, aes192-ctr or aes256-ctr")),
        };
        let wrong_length = || {
            Error::invalid(format!(
                "the encryption key has {} bytes, but its method needs {}",
                key.len(),
                method.key_bytes()
            ))
        };
        Ok(Some(Cipher(Arc::new(encryption::Cipher::new(method, key).ok_or_else(wrong_length)?))))
    }

    /// Encrypts or decrypts a whole file in place, on the calling thread.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if `iv` does not have [`IV_BYTES`] bytes.
    pub fn apply(&self, iv: &[u8], data: &mut [u8]) -> Result<()> {
        self.keystream(iv).map(|mut keystream| keystream(data))
    }

    pub(crate) fn keystream(&self, iv: &[u8]) -> Result<Keystream> {
        let wrong_iv =
            |_| Error::invalid(format!("the file's encryption IV has {} bytes instead of {IV_BYTES}", iv.len()));
        let (cipher, iv, mut offset) = (self.0.clone(), iv.try_into().map_err(wrong_iv)?, 0);
        Ok(Box::new(move |data| {
            cipher.apply(&iv, offset, data);
            offset += data.len() as u64;
        }))
    }
}

/// Returns an initialization vector from the system's random source. Each file needs its own.
pub fn random_iv() -> Result<[u8; IV_BYTES]> {
    if let Some(iv) = crate::sim::iv() {
        return Ok(iv);
    }
    let mut iv = [0; IV_BYTES];
    let filled = SystemRandom::new().fill(&mut iv);
    filled.map(|()| iv).map_err(|_| Error::new(ErrorKind::Unavailable, "the system's random source failed"))
}
