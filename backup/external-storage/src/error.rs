//! The errors of external storage.
//!
//! BR classifies an error by its text. It gives up if the text has both `io` and `NotFound`, or has `PermissionDenied`.
//! It retries after the texts of network failures, such as `connection refused` and `timeout after`.

use std::fmt::Display;
use std::io;

/// The result of a storage operation.
pub type Result<T> = std::result::Result<T, Error>;

/// The class of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// A URL, setting, key or file name is malformed or not supported.
    Invalid,
    /// The file or bucket does not exist.
    NotFound,
    /// The credentials are missing or insufficient, or the filesystem is read-only.
    PermissionDenied,
    /// The disk or quota is full.
    NoSpace,
    /// A file does not have the expected size or checksum.
    Corrupt,
    /// The server lacks a feature that the request uses.
    Unsupported,
    /// Any other failure of a disk, network or server. A retry may succeed.
    Unavailable,
}

/// A failed storage operation. Its text never has credentials.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, why: impl Display) -> Error {
        let message = match kind {
            ErrorKind::NotFound | ErrorKind::PermissionDenied => format!("{why} (io error {kind:?})"),
            _ => why.to_string(),
        };
        Error { kind, message }
    }

    pub(crate) fn invalid(why: impl Display) -> Error {
        Error::new(ErrorKind::Invalid, why)
    }

    /// Prefixes the text with what failed.
    pub(crate) fn context(self, what: impl Display) -> Error {
        Error { kind: self.kind, message: format!("{what}: {}", self.message) }
    }

    /// Replaces a word in the text.
    pub(crate) fn replace(self, word: &str, by: &str) -> Error {
        Error { kind: self.kind, message: self.message.replace(word, by) }
    }

    /// Returns the error's class.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        let kind = match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => ErrorKind::NotFound,
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => ErrorKind::PermissionDenied,
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::NoSpace,
            io::ErrorKind::InvalidInput | io::ErrorKind::InvalidFilename => ErrorKind::Invalid,
            _ => ErrorKind::Unavailable,
        };
        Error::new(kind, error)
    }
}
