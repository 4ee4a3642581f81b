//! Master keys, which wrap data keys with AES-256-GCM in TiKV's format.
//!
//! A key file holds the wrapping key itself. With a KMS, each writer has a wrapping key of its own, and the ciphertext of that
//! key is stored beside each data key.

use std::collections::VecDeque;
use std::fs::OpenOptions;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base::Instant;
use bytes::Bytes;
use proto::encryptionpb::master_key::Backend;
use proto::encryptionpb::{self as pb, EncryptedContent};

use crate::{Error, Kms, Result, Wrapped, random_iv, threads};

/// More than a key file has.
const FILE_BYTES_MAX: u64 = 128;
const IV: &str = "iv";
const TAG: &str = "aes_gcm_tag";
const KMS_VENDOR: &str = "kms_vendor";
const KMS_CIPHERTEXT: &str = "kms_ciphertext_key";
/// Not in TiKV's files, and ignored by it.
const KMS_KEY_VERSION: &str = "kms_key_version";

const RECOVERED_MAX: usize = 256;
/// A revocation in KMS takes effect after this time.
const RECOVERED_LIFETIME: Duration = Duration::from_secs(60);

/// The wrapping keys that KMS has decrypted, oldest first. A restore sends many requests for the parts of one writer.
static RECOVERED: Mutex<VecDeque<Recovered>> = Mutex::new(VecDeque::new());

struct Recovered {
    /// With the credentials, so that a request never gets a key that KMS gave to another.
    kms: Kms,
    wrapped: Wrapped,
    /// `None` if another KMS key made the ciphertext.
    key: Option<[u8; 32]>,
    at: Instant,
}

/// A key that encrypts other keys.
pub struct MasterKey(Source);

enum Source {
    File([u8; 32]),
    Kms(Box<Kms>),
}

/// The key with which a writer wraps its data keys.
pub struct WrappingKey {
    key: [u8; 32],
    /// The vendor, and what recovers the key.
    in_kms: Option<(&'static str, Wrapped)>,
}

impl MasterKey {
    /// Reads the key file that `config` names. Makes no call of KMS.
    ///
    /// # Errors
    /// The file is unreadable or malformed, or the settings of the KMS are.
    pub async fn load(config: &pb::MasterKey) -> Result<MasterKey> {
        match config.backend.clone() {
            Some(Backend::File(file)) => Ok(MasterKey(Source::File(read_key_file(file.path).await?))),
            Some(Backend::Kms(kms)) => Ok(MasterKey(Source::Kms(Box::new(Kms::new(&kms)?)))),
            _ => Err(Error::invalid("a master key must be in a file or in a KMS")),
        }
    }

    /// Returns the file's key, or a new one from KMS.
    pub async fn wrapping_key(&self) -> Result<WrappingKey> {
        match &self.0 {
            Source::File(key) => Ok(WrappingKey { key: *key, in_kms: None }),
            Source::Kms(kms) => {
                let (kms, vendor) = (kms.clone(), kms.vendor());
                let (key, wrapped) = threads::run(move || Ok(kms.generate_data_key()?)).await?;
                Ok(WrappingKey { key, in_kms: Some((vendor, wrapped)) })
            }
        }
    }

    /// Returns the data key, unless another master key has encrypted it.
    ///
    /// # Errors
    /// KMS is unreachable, denies access or cannot use the key.
    pub async fn decrypt(&self, wrapped: &EncryptedContent) -> Result<Option<Bytes>> {
        let text = |name| wrapped.metadata.get(name).map(|value| String::from_utf8_lossy(value)).unwrap_or_default();
        let key = match (&self.0, wrapped.metadata.get(KMS_CIPHERTEXT)) {
            (Source::File(key), _) => Some(*key),
            (Source::Kms(kms), Some(ciphertext)) if text(KMS_VENDOR).eq_ignore_ascii_case(kms.vendor()) => {
                recover(kms, Wrapped { ciphertext: ciphertext.to_vec(), key_version: text(KMS_KEY_VERSION).into() })
                    .await?
            }
            (Source::Kms(_), _) => None,
        };
        Ok(key.and_then(|key| open(&key, wrapped)))
    }
}

impl WrappingKey {
    /// Encrypts a data key.
    pub fn encrypt(&self, data_key: &[u8]) -> Result<EncryptedContent> {
        let (iv, mut content) = (Bytes::copy_from_slice(&random_iv()?[..NONCE_LEN]), data_key.to_vec());
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &self.key).map_err(Error::invalid)?);
        let seal = |nonce| key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut content);
        let tag = Nonce::try_assume_unique_for_key(&iv).and_then(seal).map_err(Error::invalid)?;
        let mut metadata = vec![("method", "aes256-gcm".into()), (IV, iv), (TAG, Bytes::copy_from_slice(tag.as_ref()))];
        if let Some((vendor, Wrapped { ciphertext, key_version })) = self.in_kms.clone() {
            metadata.extend([(KMS_VENDOR, vendor.into()), (KMS_CIPHERTEXT, ciphertext.into())]);
            metadata.extend((!key_version.is_empty()).then(|| (KMS_KEY_VERSION, key_version.into())));
        }
        let metadata = metadata.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        Ok(EncryptedContent { metadata, content: content.into(), ..Default::default() })
    }
}

fn open(key: &[u8; 32], wrapped: &EncryptedContent) -> Option<Bytes> {
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).ok()?);
    let nonce = Nonce::try_assume_unique_for_key(wrapped.metadata.get(IV)?).ok()?;
    let mut sealed = [&wrapped.content[..], wrapped.metadata.get(TAG)?].concat();
    Some(Bytes::copy_from_slice(key.open_in_place(nonce, Aad::empty(), &mut sealed).ok()?))
}

async fn read_key_file(path: String) -> Result<[u8; 32]> {
    let failure = format!("cannot read the master key {path:?}");
    let read = move || {
        // Without `O_NONBLOCK`, opening a named pipe would wait for a writer.
        let (file, mut digits) = (OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path)?, Vec::new());
        file.take(FILE_BYTES_MAX).read_to_end(&mut digits)?;
        let key = hex::decode(digits.trim_ascii()).ok().and_then(|key| key.try_into().ok());
        key.ok_or_else(|| Error::invalid("it must have 64 hexadecimal digits"))
    };
    threads::run(read).await.map_err(|error| error.context(failure))
}

/// Returns the recovered keys that have not expired.
fn recovered() -> MutexGuard<'static, VecDeque<Recovered>> {
    let (mut keys, now) = (RECOVERED.lock().unwrap_or_else(PoisonError::into_inner), executor::now());
    keys.retain(|key| now < key.at + RECOVERED_LIFETIME);
    keys
}

async fn recover(kms: &Kms, wrapped: Wrapped) -> Result<Option<[u8; 32]>> {
    if let Some(known) = recovered().iter().find(|known| known.wrapped == wrapped && known.kms == *kms) {
        return Ok(known.key);
    }
    let (client, blob) = (kms.clone(), wrapped.clone());
    let key = threads::run(move || match client.decrypt(&blob) {
        Err(error) if error.is_wrong_key() => Ok(None),
        key => Ok(Some(key?)),
    })
    .await?;
    let mut keys = recovered();
    if keys.len() == RECOVERED_MAX {
        keys.pop_front();
    }
    keys.push_back(Recovered { kms: kms.clone(), wrapped, key, at: executor::now() });
    Ok(key)
}
