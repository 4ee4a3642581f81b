//! The encryption of parts.

use bytes::Bytes;
use external_storage::{Cipher, MasterKey, random_iv, sha256};
use proto::backup::stream_backup_task_security_config::Encryption;
use proto::backup::{CipherInfo, StreamBackupTaskInfo};
use proto::encryptionpb::file_encryption_info::Mode;
use proto::encryptionpb::{self as pb, EncryptionMethod, FileEncryptionInfo};

use crate::Error;

/// A data key, or master keys that wrap a random one for each part. The default encrypts nothing.
#[derive(Default)]
pub struct Keys {
    data_key: CipherInfo,
    master_keys: Vec<MasterKey>,
}

impl Keys {
    /// Reads the master keys.
    pub async fn load(data_key: CipherInfo, configs: &[pb::MasterKey]) -> Result<Keys, Error> {
        let mut master_keys = Vec::new();
        for config in configs {
            master_keys.push(MasterKey::load(config).await?);
        }
        Ok(Keys { data_key, master_keys })
    }

    /// Loads the keys of a task.
    pub async fn of_task(task: &StreamBackupTaskInfo) -> Result<Keys, Error> {
        match task.security_config.clone().and_then(|config| config.encryption) {
            None => Ok(Keys::default()),
            Some(Encryption::PlaintextDataKey(key)) => Keys::load(key, &[]).await,
            Some(Encryption::MasterKeyConfig(config)) => {
                Keys::load(
                    CipherInfo { cipher_type: config.encryption_type, cipher_key: Bytes::new() },
                    &config.master_keys,
                )
                .await
            }
        }
    }

    pub(crate) fn encrypt(&self, part: &mut [u8]) -> Result<Option<FileEncryptionInfo>, Error> {
        let (mut key, mut mode) = (self.data_key.clone(), Mode::PlainTextDataKey(pb::PlainTextDataKey {}));
        if !self.master_keys.is_empty() {
            let length = match key.cipher_type() {
                EncryptionMethod::Aes128Ctr => 16,
                EncryptionMethod::Aes192Ctr => 24,
                EncryptionMethod::Aes256Ctr => 32,
                _ => return Err(Error::Unsupported("a master key for another method than AES")),
            };
            key.cipher_key = Bytes::from([random_iv()?, random_iv()?].concat()).slice(..length);
            let wrapped = self.master_keys.iter().map(|master| master.encrypt(&key.cipher_key));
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
        let cipher_key = match &info.mode {
            Some(Mode::MasterKeyBased(based)) => {
                let decrypt = |wrapped| self.master_keys.iter().find_map(|master| master.decrypt(wrapped));
                based.data_key_encrypted_content.iter().find_map(decrypt).ok_or(Error::WrongKey)?
            }
            _ => self.data_key.cipher_key.clone(),
        };
        let cipher = Cipher::from_info(Some(&CipherInfo { cipher_type: info.encryption_method, cipher_key }));
        let Some(cipher) = cipher.map_err(|_| Error::WrongKey)? else { return Ok(part) };
        let mut plain = Vec::from(part);
        cipher.apply(&info.file_iv, &mut plain)?;
        Ok(plain.into())
    }
}
