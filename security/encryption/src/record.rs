//! Encrypted records: the ciphertext, followed by the key's ID and the IV.
//!
//! The enclosing format says whether a record is encrypted, and its checksum covers the stored bytes.

use crate::data_key::Descriptor;
use crate::{DecryptError, Encryption, KeyHold};

/// The bytes by which encryption lengthens a record. An empty record stays empty.
pub const TRAILER_BYTES: usize = size_of::<Descriptor>();

impl Encryption {
    /// Encrypts a record in place, if [`is_enabled`](Self::is_enabled). The caller must keep the hold for as long as
    /// the record is stored in the data directory.
    pub fn encrypt_record(&self, record: &mut Vec<u8>) -> Option<KeyHold> {
        if record.is_empty() {
            return None;
        }
        let keystream = self.new_keystream()?;
        keystream.apply(0, record);
        record.reserve_exact(TRAILER_BYTES);
        record.extend(keystream.descriptor());
        Some(keystream.into_hold())
    }

    /// Holds the key of an encrypted record that ends with these bytes, if the directory has that key.
    pub fn hold_record(&self, end: &[u8]) -> Option<KeyHold> {
        Some(self.keystream(end.last_chunk()?).ok()?.into_hold())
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
