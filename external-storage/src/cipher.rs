//! The encryption of backup files: AES in counter mode, with a 128-bit big-endian counter and no header.
//!
//! The mode does not authenticate. A wrong key shows only in the checksums of the decrypted contents.

use aes::cipher::{KeyIvInit, StreamCipher};
use aes::{Aes128, Aes192, Aes256};
use bytes::Bytes;
use ctr::Ctr128BE;
use proto::backup::CipherInfo;
use proto::encryptionpb::EncryptionMethod;
use ring::rand::{SecureRandom, SystemRandom};

use crate::{Error, ErrorKind, Result};

/// The length of an initialization vector.
pub const IV_BYTES: usize = 16;

/// An AES key of 128, 192 or 256 bits.
#[derive(Clone, derive_more::Debug)]
#[debug("Cipher(aes{}-ctr)", key.len() * 8)]
pub struct Cipher {
    key: Bytes,
}

/// Encrypts or decrypts consecutive parts of one file in place.
pub(crate) type Keystream = Box<dyn FnMut(&mut [u8]) + Send>;

impl Cipher {
    /// Returns the cipher that `info` describes, or `None` for plaintext.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if the method is not AES-CTR, or the key has the wrong length for it.
    pub fn from_info(info: Option<&CipherInfo>) -> Result<Option<Cipher>> {
        let Some(info) = info else { return Ok(None) };
        let key = info.cipher_key.clone();
        let key_bytes = match EncryptionMethod::try_from(info.cipher_type) {
            Ok(EncryptionMethod::Plaintext) => return Ok(None),
            Ok(EncryptionMethod::Unknown) if key.is_empty() => return Ok(None),
            Ok(EncryptionMethod::Aes128Ctr) => 16,
            Ok(EncryptionMethod::Aes192Ctr) => 24,
            Ok(EncryptionMethod::Aes256Ctr) => 32,
            _ => return Err(Error::invalid("unsupported encryption method; use aes128-ctr, aes192-ctr or aes256-ctr")),
        };
        if key.len() != key_bytes {
            let why = format!("the encryption key has {} bytes, but its method needs {key_bytes}", key.len());
            return Err(Error::invalid(why));
        }
        Ok(Some(Cipher { key }))
    }

    /// Encrypts or decrypts a whole file in place, on the calling thread.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if `iv` does not have [`IV_BYTES`] bytes.
    pub fn apply(&self, iv: &[u8], data: &mut [u8]) -> Result<()> {
        self.keystream(iv).map(|mut keystream| keystream(data))
    }

    pub(crate) fn keystream(&self, iv: &[u8]) -> Result<Keystream> {
        match self.key.len() {
            16 => keystream::<Ctr128BE<Aes128>>(&self.key, iv),
            24 => keystream::<Ctr128BE<Aes192>>(&self.key, iv),
            _ => keystream::<Ctr128BE<Aes256>>(&self.key, iv),
        }
    }
}

fn keystream<C: KeyIvInit + StreamCipher + Send + 'static>(key: &[u8], iv: &[u8]) -> Result<Keystream> {
    let wrong_iv = |_| Error::invalid(format!("the file's encryption IV has {} bytes instead of {IV_BYTES}", iv.len()));
    let mut cipher = C::new_from_slices(key, iv).map_err(wrong_iv)?;
    Ok(Box::new(move |data| cipher.apply_keystream(data)))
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
