//! The encryption of parts.

use bytes::Bytes;
use external_storage::{Cipher, MasterKey, WrappingKey, random_iv, sha256};
use proto::backup::stream_backup_task_security_config::Encryption;
use proto::backup::{CipherInfo, StreamBackupTaskInfo};
use proto::encryptionpb::file_encryption_info::Mode;
use proto::encryptionpb::{self as pb, EncryptionMethod, FileEncryptionInfo};

use crate::Error;

/// A data key, or the wrapping keys of master keys, which wrap a random one for each part. The default encrypts nothing.
#[derive(Default)]
pub struct Keys {
    data_key: CipherInfo,
    wrapping_keys: Vec<WrappingKey>,
}

impl Keys {
    /// Uses one data key for all parts.
    pub fn new(data_key: CipherInfo) -> Keys {
        Keys { data_key, wrapping_keys: Vec::new() }
    }

    /// Loads the keys with which a task writes. This calls KMS for each master key there.
    pub async fn of_task(task: &StreamBackupTaskInfo) -> Result<Keys, Error> {
        match task.security_config.clone().and_then(|config| config.encryption) {
            None => Ok(Keys::default()),
            Some(Encryption::PlaintextDataKey(key)) => Ok(Keys::new(key)),
            Some(Encryption::MasterKeyConfig(config)) => {
                let mut keys = Keys::new(CipherInfo { cipher_type: config.encryption_type, cipher_key: Bytes::new() });
                for master_key in &config.master_keys {
                    keys.wrapping_keys.push(MasterKey::load(master_key).await?.wrapping_key().await?);
                }
                Ok(keys)
            }
        }
    }

    /// Returns the key that reads one part: `data_key`, or the part's own if one of `master_keys` has wrapped it.
    ///
    /// # Errors
    /// No master key fits. If KMS has failed for one, that is the error.
    pub async fn of_part(
        info: Option<&FileEncryptionInfo>,
        data_key: &CipherInfo,
        master_keys: &[MasterKey],
    ) -> Result<Keys, Error> {
        let Some(FileEncryptionInfo { mode: Some(Mode::MasterKeyBased(based)), encryption_method, .. }) = info else {
            return Ok(Keys::new(data_key.clone()));
        };
        let mut failure = Error::WrongKey;
        for master_key in master_keys {
            for wrapped in &based.data_key_encrypted_content {
                match master_key.decrypt(wrapped).await {
                    Ok(Some(cipher_key)) => {
                        return Ok(Keys::new(CipherInfo { cipher_type: *encryption_method, cipher_key }));
                    }
                    Ok(None) => {}
                    Err(error) => failure = error.into(),
                }
            }
        }
        Err(failure)
    }

    pub(crate) fn encrypt(&self, part: &mut [u8]) -> Result<Option<FileEncryptionInfo>, Error> {
        let (mut key, mut mode) = (self.data_key.clone(), Mode::PlainTextDataKey(pb::PlainTextDataKey {}));
        if !self.wrapping_keys.is_empty() {
            let length = match key.cipher_type() {
                EncryptionMethod::Aes128Ctr => 16,
                EncryptionMethod::Aes192Ctr => 24,
                EncryptionMethod::Aes256Ctr => 32,
                _ => return Err(Error::Unsupported("a master key for another method than AES")),
            };
            key.cipher_key = Bytes::from([random_iv()?, random_iv()?].concat()).slice(..length);
            let wrapped = self.wrapping_keys.iter().map(|wrapping| wrapping.encrypt(&key.cipher_key));
            mode = Mode::MasterKeyBased(pb::MasterKeyBased {
                data_key_encrypted_content: wrapped.collect::<Result<_, _>>()?,
            });
        }
        let Some(cipher) = Cipher::from_info(Some(&key))? else { return Ok(None) };
        let file_iv = Bytes::copy_from_slice(&random_iv()?);
        cipher.apply(&file_iv, part)?;
        Ok(Some(FileEncryptionInfo {
            mode: Some(mode),
            encryption_method: key.cipher_type,
            file_iv,
            checksum: sha256(part),
        }))
    }

    /// A wrong data key gives wrong bytes.
    pub(crate) fn decrypt(&self, info: &FileEncryptionInfo, part: Bytes) -> Result<Bytes, Error> {
        if !info.checksum.is_empty() && info.checksum != sha256(&part) {
            return Err(Error::Altered);
        }
        let cipher_key = self.data_key.cipher_key.clone();
        let cipher = Cipher::from_info(Some(&CipherInfo { cipher_type: info.encryption_method, cipher_key }));
        let Some(cipher) = cipher.map_err(|_| Error::WrongKey)? else { return Ok(part) };
        let mut plain = Vec::from(part);
        cipher.apply(&info.file_iv, &mut plain)?;
        Ok(plain.into())
    }
}
