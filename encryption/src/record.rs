//! Encrypted records: the ciphertext, followed by the key's ID and the IV.
//!
//! The enclosing format says whether a record is encrypted, and its checksum covers the stored bytes.

use crate::data_key::Descriptor;
use crate::{DecryptError, Encryption};

/// The bytes by which encryption lengthens a record. An empty record stays empty.
pub const TRAILER_BYTES: usize = size_of::<Descriptor>();

impl Encryption {
    /// Encrypts a record in place, if [`is_enabled`](Self::is_enabled).
    pub fn encrypt_record(&self, record: &mut Vec<u8>) {
        if !record.is_empty()
            && let Some(keystream) = self.new_keystream()
        {
            keystream.apply(0, record);
            record.reserve_exact(TRAILER_BYTES);
            record.extend(keystream.descriptor());
        }
    }

    /// Decrypts an encrypted record in place.
    ///
    /// # Errors
    /// The record is unchanged after a [`DecryptError`].
    pub fn decrypt_record(&self, record: &mut Vec<u8>) -> Result<(), DecryptError> {
        if !record.is_empty() {
            let (ciphertext, descriptor) = record.split_last_chunk_mut().ok_or(DecryptError::Corrupt)?;
            self.keystream(descriptor)?.apply(0, ciphertext);
            record.truncate(record.len() - TRAILER_BYTES);
        }
        Ok(())
    }
}
