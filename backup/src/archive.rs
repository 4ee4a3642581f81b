//! The place of a backup, and the key of its files.

use backup_log::INDEX_DIR;
use bytes::Bytes;
use external_storage::{Cipher, IV_BYTES, Span, Storage};
use proto::backup::storage_backend::Backend;
use proto::backup::{CipherInfo, StorageBackend};
use proto::encryptionpb::EncryptionMethod;

use crate::cluster::guard::tidy;
use crate::cluster::unique_id;
use crate::{Error, Result};

/// The longest metadata file. It suffices for millions of data files, and S3 takes it in one request.
pub(crate) const METADATA_BYTES_MAX: usize = 4 << 30;

/// A directory or a prefix of a bucket with one backup. `Display` gives its URL without secrets.
#[derive(derive_more::Display)]
#[display("{storage}")]
pub struct Archive {
    pub(crate) storage: Storage,
    /// The storage and the key as the stores receive them.
    pub(crate) backend: StorageBackend,
    pub(crate) cipher_info: CipherInfo,
    cipher: Option<Cipher>,
}

impl Archive {
    /// Opens the storage at `url`. The length of `key` selects AES-128, AES-192 or AES-256.
    ///
    /// # Errors
    /// The URL or the key is malformed.
    pub async fn open(url: &str, key: Option<Bytes>) -> Result<Archive> {
        let mut backend = external_storage::parse_url(url)?;
        if matches!(backend.backend, Some(Backend::Noop(_))) {
            return Err(Error::Invalid("noop storage keeps no files; use a directory or a bucket".into()));
        }
        external_storage::add_env_credentials(&mut backend);
        let method = match key.as_ref().map(Bytes::len) {
            None => EncryptionMethod::Plaintext,
            Some(16) => EncryptionMethod::Aes128Ctr,
            Some(24) => EncryptionMethod::Aes192Ctr,
            Some(32) => EncryptionMethod::Aes256Ctr,
            Some(_) => {
                return Err(Error::Invalid("the encryption key must have 32, 48 or 64 hexadecimal digits".into()));
            }
        };
        let cipher_info = CipherInfo { cipher_type: method as i32, cipher_key: key.unwrap_or_default() };
        let cipher = Cipher::from_info(Some(&cipher_info))?;
        Ok(Archive { storage: Storage::open(&backend).await?, backend, cipher_info, cipher })
    }

    /// Opens another place, like [`open`](Self::open).
    pub async fn with_same_key(&self, url: &str) -> Result<Archive> {
        Archive::open(url, self.is_encrypted().then(|| self.cipher_info.cipher_key.clone())).await
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.cipher.is_some()
    }

    pub(crate) fn log_keys(&self) -> backup_log::Keys {
        backup_log::Keys::new(self.cipher_info.clone())
    }

    /// Returns the stored bytes of a metadata file, or `None` if it does not exist.
    pub(crate) async fn read(&self, name: &str) -> Result<Option<Bytes>> {
        match self.storage.get(name, METADATA_BYTES_MAX).await {
            Err(error) if error.kind() == external_storage::ErrorKind::NotFound => Ok(None),
            stored => Ok(Some(stored?)),
        }
    }

    /// Fails if the bucket does not exist, which the error for a missing file does not tell.
    pub(crate) async fn check_bucket(&self) -> Result<()> {
        let listed = async { self.storage.list_in(Span::of(INDEX_DIR)).await?.next().await };
        match listed.await {
            Err(error) if error.kind() == external_storage::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Fails if the URL selects a storage class whose files are offline. The names of those differ between servers.
    pub(crate) async fn check_storage_class(&self) -> Result<()> {
        let class = match &self.backend.backend {
            Some(Backend::S3(s3)) => &s3.storage_class,
            Some(Backend::AzureBlobStorage(azure)) => &azure.storage_class,
            _ => "",
        };
        if class.is_empty() {
            return Ok(());
        }
        let name = self.put_probe().await?;
        let read = self.read(&name).await;
        tidy(self.storage.delete(&name)).await;
        let remedy = "choose one that is online, and let a lifecycle rule archive finished backups";
        read.map(drop).map_err(|error| {
            Error::Invalid(format!("a file of the class or tier {class} is unreadable; {remedy}: {error}"))
        })
    }

    /// Writes a file with a new name, and returns that.
    pub(crate) async fn put_probe(&self) -> Result<String> {
        let name = format!("{}.probe", hex::encode(unique_id()?));
        self.storage.put(&name, "This file is safe to delete.".into()).await?;
        Ok(name)
    }

    /// Returns the stored form of a file that carries its own IV, as `backupmeta` does.
    pub(crate) fn seal(&self, mut plain: Vec<u8>) -> Result<Bytes> {
        let Some(cipher) = &self.cipher else { return Ok(plain.into()) };
        let iv = external_storage::random_iv()?;
        cipher.apply(&iv, &mut plain)?;
        Ok([&iv[..], &plain].concat().into())
    }

    /// Reverses [`seal`](Self::seal). A wrong key gives wrong bytes.
    pub(crate) fn unseal(&self, stored: &Bytes) -> Option<Bytes> {
        let (iv, body) = stored.split_at_checked(if self.is_encrypted() { IV_BYTES } else { 0 })?;
        self.decrypt(iv, stored.slice_ref(body))
    }

    /// Decrypts a file whose IV is stored elsewhere. Returns `None` if the IV is malformed.
    pub(crate) fn decrypt(&self, iv: &[u8], stored: Bytes) -> Option<Bytes> {
        let Some(cipher) = &self.cipher else { return Some(stored) };
        let mut plain = Vec::from(stored);
        cipher.apply(iv, &mut plain).ok().map(|()| plain.into())
    }
}
