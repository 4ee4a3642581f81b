//! Backup files in directories and S3, and their encryption.
//!
//! [`Storage`] is the entry point. Its futures must be awaited on a core of `executor`. Outside the simulator, all
//! I/O, hashing and encryption run on this crate's own low-priority threads, which start at first use. Files move in
//! chunks, and dropping a future stops its work after the current chunk and removes what it had written.
//!
//! ```text
//!   storage, transfer   the asynchronous interface; checked and decrypted downloads
//!   uploader            encrypted and hashed writes
//!   threads             runs blocking calls off the cores
//!   local, s3, noop     the blocking implementations of `backend`
//!   sim                 replaces the threads and all kinds of storage in the simulator
//!   location, cipher    storage URLs; AES-CTR
//!   master_key          wraps the data keys of log backups
//!   kms                 a blocking client of AWS KMS, which needs no core
//! ```
//!
//! No error, log line or `Debug` output of this crate has a key or token.

mod backend;
mod cipher;
mod error;
mod kms;
mod local;
mod location;
mod master_key;
mod noop;
mod s3;
pub mod sim;
mod storage;
mod threads;
mod transfer;
mod uploader;

pub use backend::{Entry, Span};
pub use cipher::{Cipher, IV_BYTES, random_iv};
pub use error::{Error, ErrorKind, Result};
pub use kms::{KmsConfig, KmsError};
pub use location::{add_env_credentials, parse_url, public_url};
pub use master_key::{MasterKey, WrappingKey};
pub use storage::{Listing, Reader, Storage, Writer};
pub use transfer::{Expected, sha256};
pub use uploader::{Uploaded, Uploader};

/// The gRPC metadata key with which a `Backup` call asks for responses with an empty range while its files grow.
pub const BACKUP_PROGRESS_KEY: &str = "basalt-progress";
