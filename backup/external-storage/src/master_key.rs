//! Master keys, which wrap data keys with AES-256-GCM in TiKV's format.
//!
//! A key file holds the wrapping key itself. AWS KMS generates a wrapping key for each writer, and the ciphertext of that
//! key is stored beside each data key.

use std::collections::VecDeque;
use std::fs::OpenOptions;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::Instant;
use bytes::Bytes;
use proto::encryptionpb::master_key::Backend;
use proto::encryptionpb::{self as pb, EncryptedContent};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::{Error, KmsConfig, Result, random_iv, threads};

/// More than a key file has.
const FILE_BYTES_MAX: u64 = 128;
const IV: &str = "iv";
const TAG: &str = "aes_gcm_tag";
const KMS_VENDOR: &str = "kms_vendor";
const KMS_CIPHERTEXT: &str = "kms_ciphertext_key";
const AWS: &str = "AWS";

const RECOVERED_MAX: usize = 256;
/// A revocation in KMS takes effect after this time.
const RECOVERED_LIFETIME: Duration = Duration::from_secs(60);

/// The wrapping keys that KMS has decrypted, oldest first. A restore sends many requests for the parts of one writer.
static RECOVERED: Mutex<VecDeque<Recovered>> = Mutex::new(VecDeque::new());

struct Recovered {
    /// With the credentials, so that a request never gets a key that KMS gave to another.
    config: KmsConfig,
    ciphertext: Bytes,
    /// `None` if another KMS key made the ciphertext.
    key: Option<[u8; 32]>,
    at: Instant,
}

/// A key that encrypts other keys.
pub struct MasterKey(Source);

enum Source {
    File([u8; 32]),
    Kms(Box<KmsConfig>),
}

/// The key with which a writer wraps its data keys.
pub struct WrappingKey {
    key: [u8; 32],
    kms_ciphertext: Option<Bytes>,
}

impl MasterKey {
    /// Reads the key file that `config` names. Makes no call of KMS.
    ///
    /// # Errors
    /// The file is unreadable or malformed, or the key is in a KMS other than that of AWS.
    pub async fn load(config: &pb::MasterKey) -> Result<MasterKey> {
        match config.backend.clone() {
            Some(Backend::File(file)) => Ok(MasterKey(Source::File(read_key_file(file.path).await?))),
            Some(Backend::Kms(kms)) => Ok(MasterKey(Source::Kms(Box::new(kms_config(kms)?)))),
            _ => Err(Error::invalid("a master key must be in a file or in AWS KMS; use local:/// or aws-kms:///")),
        }
    }

    /// Returns the file's key, or a new one from KMS.
    pub async fn wrapping_key(&self) -> Result<WrappingKey> {
        match &self.0 {
            Source::File(key) => Ok(WrappingKey { key: *key, kms_ciphertext: None }),
            Source::Kms(config) => {
                let config = config.clone();
                let (key, ciphertext) = threads::run(move || Ok(config.generate_data_key()?)).await?;
                Ok(WrappingKey { key, kms_ciphertext: Some(ciphertext.into()) })
            }
        }
    }

    /// Returns the data key, unless another master key has encrypted it.
    ///
    /// # Errors
    /// KMS is unreachable, denies access or cannot use the key.
    pub async fn decrypt(&self, wrapped: &EncryptedContent) -> Result<Option<Bytes>> {
        let is_from_aws = wrapped.metadata.get(KMS_VENDOR).is_some_and(|vendor| vendor == AWS);
        let key = match (&self.0, wrapped.metadata.get(KMS_CIPHERTEXT)) {
            (Source::File(key), _) => Some(*key),
            (Source::Kms(config), Some(ciphertext)) if is_from_aws => recover(config, ciphertext).await?,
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
        if let Some(ciphertext) = &self.kms_ciphertext {
            metadata.extend([(KMS_VENDOR, AWS.into()), (KMS_CIPHERTEXT, ciphertext.clone())]);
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

fn kms_config(kms: pb::MasterKeyKms) -> Result<KmsConfig> {
    let pb::MasterKeyKms { vendor, key_id, region, endpoint, aws_kms, .. } = kms;
    if !vendor.is_empty() && !vendor.eq_ignore_ascii_case(AWS) {
        return Err(Error::invalid(format!("the KMS vendor {vendor:?} is not supported; use AWS KMS or a key file")));
    }
    let pb::AwsKms { access_key, secret_access_key } = aws_kms.unwrap_or_default();
    Ok(KmsConfig { key_id, region, endpoint, access_key, secret_access_key })
}

/// Returns the recovered keys that have not expired.
fn recovered() -> MutexGuard<'static, VecDeque<Recovered>> {
    let (mut keys, now) = (RECOVERED.lock().unwrap_or_else(PoisonError::into_inner), executor::now());
    keys.retain(|key| now < key.at + RECOVERED_LIFETIME);
    keys
}

async fn recover(config: &KmsConfig, ciphertext: &Bytes) -> Result<Option<[u8; 32]>> {
    if let Some(known) = recovered().iter().find(|known| known.ciphertext == ciphertext && known.config == *config) {
        return Ok(known.key);
    }
    let (kms, blob) = (config.clone(), ciphertext.clone());
    let key = threads::run(move || match kms.decrypt(&blob) {
        Err(error) if error.is_wrong_key() => Ok(None),
        key => Ok(Some(key?)),
    })
    .await?;
    let mut keys = recovered();
    if keys.len() == RECOVERED_MAX {
        keys.pop_front();
    }
    keys.push_back(Recovered { config: config.clone(), ciphertext: ciphertext.clone(), key, at: executor::now() });
    Ok(key)
}
