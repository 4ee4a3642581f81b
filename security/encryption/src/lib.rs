//! Encryption at rest, for the data directory of a node or a PD member.
//!
//! ```text
//!  master key ──AES-256-GCM──▶ data keys ──counter mode──▶ files and records
//!  (a file or a KMS)           (`data-keys`, twice)        (each names its key, and has its own IV)
//! ```
//!
//! - A *file*, such as an SST, is written once from start to end. Its header has the key's ID and the IV.
//! - A *record*, such as a block of the Raft log, lies in a file that is overwritten. Its trailer has the same two.
//! - Every IV comes from the operating system, so neither a reused file nor a cloned directory repeats a keystream.
//! - A data key is durable before its first use, and is [removed](Encryption::remove_unused_keys) once nothing needs it.
//! - Key IDs are random. Data whose key is missing thus gives [`DecryptError::UnknownKey`], and never garbage.
//!
//! Counter mode does not authenticate; the checksums of the other formats detect corruption. See
//! docs/reference/formats.md for the formats.

mod cipher;
mod data_key;
mod error;
mod file;
mod key_file;
mod keys;
mod master_key;
mod random;
mod record;
mod removal;
mod rotation;
mod usage;

pub use cipher::{Cipher, IV_BYTES, Method};
pub use data_key::{KeyHold, KeyId, KeyInfo, Keystream};
pub use error::{DecryptError, KeyError};
pub use file::{FileReader, FileWriter, HEADER_BYTES, HEADER_PREFIX_BYTES, has_header, is_whole_file, key_of};
pub use key_file::KEY_FILES;
pub use keys::{Encryption, Settings};
pub use master_key::{MasterKey, MasterKeyFile, RecoverError, RecoveredKey, WrappingKey};
pub use record::TRAILER_BYTES;
pub use usage::{Usage, UsageScanner, keys_of_files};
