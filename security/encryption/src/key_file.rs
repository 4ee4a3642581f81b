//! The format of the file that holds the data keys.

use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use prost::Message as _;

use crate::data_key::DataKey;
use crate::{KeyId, KeyInfo, Method, WrappingKey, random};

/// The names of the file and of its copy. With one file, a single bad sector would lose the whole directory.
pub const KEY_FILES: [&str; 2] = ["data-keys", "data-keys.copy"];

pub(crate) const FORMAT: u32 = 1;

/// A file whose checksum is right.
#[derive(PartialEq, prost::Message)]
pub(crate) struct KeyFile {
    #[prost(uint32, tag = "1")]
    pub(crate) format: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) kms_ciphertext: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    nonce: Vec<u8>,
    /// An encrypted [`StoredKeys`], and its tag.
    #[prost(bytes = "vec", tag = "4")]
    sealed: Vec<u8>,
}

#[derive(prost::Message)]
#[prost(skip_debug)]
struct StoredKeys {
    /// Oldest first.
    #[prost(message, repeated, tag = "1")]
    keys: Vec<StoredKey>,
}

#[derive(prost::Message)]
#[prost(skip_debug)]
struct StoredKey {
    #[prost(fixed64, tag = "1")]
    id: u64,
    #[prost(uint32, tag = "2")]
    method: u32,
    #[prost(bytes = "vec", tag = "3")]
    secret: Vec<u8>,
    #[prost(uint64, tag = "4")]
    created_at_s: u64,
}

impl KeyFile {
    /// Returns the contents of a file with these keys.
    pub(crate) fn encode(keys: &[Arc<DataKey>], wrapping: &WrappingKey) -> Vec<u8> {
        let stored = |key: &Arc<DataKey>| {
            let KeyInfo { id, method, created_at_s } = key.info;
            StoredKey { id: id.0, method: method as u32, secret: key.secret.clone(), created_at_s }
        };
        let mut sealed = StoredKeys { keys: keys.iter().map(stored).collect() }.encode_to_vec();
        let nonce: [u8; NONCE_LEN] = random::bytes();
        gcm(&wrapping.secret)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed)
            .expect("the keys are far below GCM's limit");
        let kms_ciphertext = wrapping.kms_ciphertext.clone();
        let mut bytes = KeyFile { format: FORMAT, kms_ciphertext, nonce: nonce.to_vec(), sealed }.encode_to_vec();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Returns `None` if the file is corrupt. The checksum needs no key, so corruption never looks like a wrong one.
    pub(crate) fn parse(bytes: &[u8]) -> Option<KeyFile> {
        let (body, checksum) = bytes.split_last_chunk()?;
        KeyFile::decode(body).ok().filter(|file| file.format > 0 && crc32c::crc32c(body).to_le_bytes() == *checksum)
    }

    /// Returns `None` if another key has encrypted the file.
    pub(crate) fn decrypt(&self, secret: &[u8; 32]) -> Option<Vec<Arc<DataKey>>> {
        let (nonce, mut sealed) = (Nonce::try_assume_unique_for_key(&self.nonce).ok()?, self.sealed.clone());
        let plain = gcm(secret).open_in_place(nonce, Aad::empty(), &mut sealed).ok()?;
        let key = |StoredKey { id, method, secret, created_at_s }| {
            DataKey::new(KeyInfo { id: KeyId(id), method: Method::from_repr(method)?, created_at_s }, secret)
        };
        StoredKeys::decode(&*plain).ok()?.keys.into_iter().map(key).collect()
    }
}

fn gcm(secret: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, secret).expect("the key has 256 bits"))
}
