//! Backup files in directories, S3, Google Cloud Storage and Azure Blob Storage, and their encryption.
//!
//! [`Storage`] is the entry point. Its futures must be awaited on a core of `executor`. Outside the simulator, all
//! I/O, hashing and encryption run on this crate's own low-priority threads, which start at first use. Files move in
//! chunks, and dropping a future stops its work after the current chunk and removes what it had written.
//!
//! ```text
//!   storage, transfer   the asynchronous interface; checked and decrypted downloads
//!   uploader            encrypted and hashed writes
//!   threads             runs blocking calls off the cores
//!   local, cloud, noop  the blocking implementations of `backend`
//!   s3, gcs, azure      the providers' settings and requests, for `cloud`
//!   sim                 replaces the threads and all kinds of storage in the simulator
//!   location, cipher    storage URLs; AES-CTR
//!   master_key          wraps the data keys of log backups
//!   kms                 blocking clients of the providers' KMS, which need no core
//! ```
//!
//! No error, log line or `Debug` output of this crate has a key or token.

mod azure;
mod backend;
mod cipher;
mod cloud;
mod error;
mod gcs;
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
pub use cloud::attempt::sent_bytes;
pub use cloud::recipients::Recipients;
pub use error::{Error, ErrorKind, Result};
pub use kms::{Kms, KmsConfig, KmsError, Wrapped};
pub use location::{add_env_credentials, parse_url, public_url};
pub use master_key::{MasterKey, WrappingKey};
pub use storage::{Listing, Reader, Storage, Writer};
pub use transfer::{Expected, sha256};
pub use uploader::{Uploaded, Uploader};

/// The gRPC metadata key with which a `Backup` call asks for responses with an empty range while its files grow.
pub const BACKUP_PROGRESS_KEY: &str = "basalt-progress";

/// The gRPC metadata key with which a full `Backup` asks to fail if a range was removed after its timestamp. The value
/// `true` counts destructions too.
pub const BACKUP_INTACT_KEY: &str = "basalt-intact";

/// Starts the message of the failure that [`BACKUP_INTACT_KEY`] asks for. The protocol has no field for its kind.
pub const BACKUP_NOT_INTACT: &str = "a range was deleted with all its earlier versions: ";
