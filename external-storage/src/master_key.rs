//! Master keys, which wrap data keys with AES-256-GCM in TiKV's format.

use std::fs::OpenOptions;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;

use bytes::Bytes;
use proto::encryptionpb::master_key::Backend;
use proto::encryptionpb::{self as pb, EncryptedContent};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::{Error, Result, random_iv, threads};

/// More than a key file has.
const FILE_BYTES_MAX: u64 = 128;
const IV: &str = "iv";
const TAG: &str = "aes_gcm_tag";

/// A key that encrypts other keys.
pub struct MasterKey(Box<LessSafeKey>);

impl MasterKey {
    /// Reads the key file that `config` names.
    ///
    /// # Errors
    /// The file is unreadable or malformed, or the key is in a KMS.
    pub async fn load(config: &pb::MasterKey) -> Result<MasterKey> {
        let Some(Backend::File(pb::MasterKeyFile { path })) = config.backend.clone() else {
            return Err(Error::invalid("only master keys in files are supported; use local:///path"));
        };
        let failure = format!("cannot read the master key {path:?}");
        let read = move || {
            // Without `O_NONBLOCK`, opening a named pipe would wait for a writer.
            let (file, mut digits) =
                (OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path)?, Vec::new());
            file.take(FILE_BYTES_MAX).read_to_end(&mut digits)?;
            let key = hex::decode(digits.trim_ascii()).ok().and_then(|key| UnboundKey::new(&AES_256_GCM, &key).ok());
            let key = key.ok_or_else(|| Error::invalid("it must have 64 hexadecimal digits"))?;
            Ok(MasterKey(Box::new(LessSafeKey::new(key))))
        };
        threads::run(read).await.map_err(|error| error.context(failure))
    }

    /// Encrypts a data key.
    pub fn encrypt(&self, data_key: &[u8]) -> Result<EncryptedContent> {
        let (iv, mut content) = (Bytes::copy_from_slice(&random_iv()?[..NONCE_LEN]), data_key.to_vec());
        let seal = |nonce| self.0.seal_in_place_separate_tag(nonce, Aad::empty(), &mut content);
        let tag = Nonce::try_assume_unique_for_key(&iv).and_then(seal).map_err(Error::invalid)?;
        let metadata = [("method", "aes256-gcm".into()), (IV, iv), (TAG, Bytes::copy_from_slice(tag.as_ref()))];
        let metadata = metadata.map(|(name, value)| (name.to_owned(), value)).into();
        Ok(EncryptedContent { metadata, content: content.into(), ..Default::default() })
    }

    /// Returns the data key, unless another master key has encrypted it.
    pub fn decrypt(&self, wrapped: &EncryptedContent) -> Option<Bytes> {
        let nonce = Nonce::try_assume_unique_for_key(wrapped.metadata.get(IV)?).ok()?;
        let mut sealed = [&wrapped.content[..], wrapped.metadata.get(TAG)?].concat();
        Some(Bytes::copy_from_slice(self.0.open_in_place(nonce, Aad::empty(), &mut sealed).ok()?))
    }
}
