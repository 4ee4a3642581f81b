//! A data key, and one keystream of it.

use std::sync::Arc;

use crate::cipher::{Cipher, IV_BYTES, Method};
use crate::random;

/// The random ID of a data key. It is shown in decimal, which log redaction leaves alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub struct KeyId(pub u64);

/// What is public about a data key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "most field names say it all")]
pub struct KeyInfo {
    pub id: KeyId,
    pub method: Method,
    /// Unix time in seconds.
    pub created_at_s: u64,
}

pub(crate) struct DataKey {
    pub(crate) info: KeyInfo,
    pub(crate) secret: Vec<u8>,
    cipher: Cipher,
}

impl DataKey {
    /// Returns `None` if the secret does not suit the method.
    pub(crate) fn new(info: KeyInfo, secret: Vec<u8>) -> Option<Arc<DataKey>> {
        Cipher::new(info.method, &secret).map(|cipher| Arc::new(DataKey { info, secret, cipher }))
    }

    /// Returns `None` for plain text.
    pub(crate) fn generate(method: Method) -> Option<Arc<DataKey>> {
        let (id, created_at_s) = (KeyId(u64::from_le_bytes(random::bytes())), executor::unix_time().seconds());
        DataKey::new(KeyInfo { id, method, created_at_s }, random::bytes::<32>()[..method.key_bytes()].to_vec())
    }
}

/// The stored form of a [`Keystream`]: the key's ID (u64le) and the IV.
pub(crate) type Descriptor = [u8; 8 + IV_BYTES];

/// A data key with an IV. No offset may be used to encrypt twice.
#[derive(Clone, derive_more::Debug)]
#[debug("Keystream({})", key.info.id)]
pub struct Keystream {
    key: Arc<DataKey>,
    iv: [u8; IV_BYTES],
}

impl Keystream {
    pub(crate) fn with_new_iv(key: Arc<DataKey>) -> Keystream {
        Keystream { key, iv: random::bytes() }
    }

    pub(crate) fn with_iv_of(key: Arc<DataKey>, descriptor: &Descriptor) -> Keystream {
        Keystream { key, iv: *descriptor.last_chunk().expect("a descriptor ends with the IV") }
    }

    /// Encrypts or decrypts `data`, which lies at `offset` of the plain text.
    pub fn apply(&self, offset: u64, data: &mut [u8]) {
        self.key.cipher.apply(&self.iv, offset, data);
    }

    pub(crate) fn descriptor(&self) -> Descriptor {
        let mut descriptor = Descriptor::default();
        descriptor[..8].copy_from_slice(&self.key.info.id.0.to_le_bytes());
        descriptor[8..].copy_from_slice(&self.iv);
        descriptor
    }
}

pub(crate) fn key_id(descriptor: &Descriptor) -> KeyId {
    KeyId(u64::from_le_bytes(*descriptor.first_chunk().expect("a descriptor starts with the ID")))
}
