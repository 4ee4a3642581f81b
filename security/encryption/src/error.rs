//! The errors of loading keys and of decrypting.

use std::io;
use std::path::PathBuf;

use crate::KeyId;

/// The reason why the data keys of a directory are not available.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum KeyError {
    #[error("failed to {action} {}: {error}", path.display())]
    Io { action: &'static str, path: PathBuf, error: io::Error },
    #[error(
        "{} is encrypted, but no master key is configured; set security.encryption.master-key, which is needed even \
         with the method plaintext",
        dir.display()
    )]
    NoMasterKey { dir: PathBuf },
    #[error("security.encryption.master-key is unusable: {0}")]
    MasterKey(String),
    #[error("security.encryption.previous-master-key is unusable, and master-key has not encrypted the data keys: {0}")]
    PreviousMasterKey(String),
    #[error(
        "failed to decrypt the data keys of {}: {reasons}; configure the master key of the last start as master-key or \
         previous-master-key, and both keys after an interrupted rotation",
        dir.display()
    )]
    WrongMasterKey { dir: PathBuf, reasons: String },
    #[error(
        "both files with the data keys of {} are corrupt; restore data-keys from a copy, or start from an empty \
         directory",
        dir.display()
    )]
    Corrupt { dir: PathBuf },
    #[error("{} has format {format}, which a newer release has written; start that release", path.display())]
    NewerFormat { path: PathBuf, format: u32 },
    #[error(
        "{} is encrypted, but its files data-keys and data-keys.copy are missing; restore one of them, or start from an \
         empty directory",
        dir.display()
    )]
    Missing { dir: PathBuf },
    #[error(
        "the files data-keys and data-keys.copy of {} lack data key ID {id}, so they are outdated or from another \
         directory; restore the newest copy",
        dir.display()
    )]
    Outdated { dir: PathBuf, id: KeyId },
}

/// The reason why stored bytes cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    /// The data is intact, and must not be repaired or discarded.
    #[error("data key ID {0} is not in data-keys; restore data-keys and the data from the same copy of this directory")]
    UnknownKey(KeyId),
    /// The header or the trailer is damaged.
    #[error("the encryption header is corrupt")]
    Corrupt,
}

impl DecryptError {
    /// Returns whether `error` was made from [`DecryptError::UnknownKey`].
    pub fn is_unknown_key(error: &io::Error) -> bool {
        matches!(error.get_ref().and_then(|inner| inner.downcast_ref()), Some(DecryptError::UnknownKey(_)))
    }
}

impl From<DecryptError> for io::Error {
    fn from(error: DecryptError) -> io::Error {
        match error {
            DecryptError::UnknownKey(_) => io::Error::other(error),
            DecryptError::Corrupt => io::Error::new(io::ErrorKind::InvalidData, error),
        }
    }
}
