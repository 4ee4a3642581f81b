//! A data key, and one keystream of it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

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
    /// Set whenever the key is looked up by its ID, and cleared before a search for its files.
    pub(crate) was_looked_up: AtomicBool,
    /// See [`KeyHold::keep`].
    pub(crate) is_kept: AtomicBool,
}

impl DataKey {
    /// Returns `None` if the secret does not suit the method.
    pub(crate) fn new(info: KeyInfo, secret: Vec<u8>) -> Option<Arc<DataKey>> {
        let cipher = Cipher::new(info.method, &secret)?;
        Some(Arc::new(DataKey { info, secret, cipher, was_looked_up: false.into(), is_kept: false.into() }))
    }

    /// Returns `None` for plain text.
    pub(crate) fn generate(method: Method) -> Option<Arc<DataKey>> {
        let (id, created_at_s) = (KeyId(u64::from_le_bytes(random::bytes())), executor::unix_time().seconds());
        DataKey::new(KeyInfo { id, method, created_at_s }, random::bytes::<32>()[..method.key_bytes()].to_vec())
    }
}

/// Prevents the removal of a data key. A [`Keystream`] does so too.
#[derive(derive_more::Debug)]
#[debug("KeyHold({})", _0.info.id)]
pub struct KeyHold(pub(crate) Arc<DataKey>);

impl KeyHold {
    /// Returns the key's ID.
    pub fn id(&self) -> KeyId {
        self.0.info.id
    }

    /// Holds the key until the process ends, for records that stay on disk without an owner.
    pub fn keep(&self) {
        self.0.is_kept.store(true, Ordering::SeqCst);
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

    pub(crate) fn into_hold(self) -> KeyHold {
        KeyHold(self.key)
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
