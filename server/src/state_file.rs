//! Small JSON files in the data directory. A node works without them, so errors are only logged.

use std::io;
use std::path::Path;

use encryption::Encryption;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;

/// The contents of a file. See docs/reference/formats.md.
#[derive(Serialize, Deserialize)]
struct Stored<T> {
    format: u32,
    state: T,
}

pub(super) fn parse<T: DeserializeOwned>(text: &[u8]) -> io::Result<T> {
    match serde_json::from_slice(text)? {
        Stored { format: FORMAT, state } => Ok(state),
        Stored { format, .. } => Err(io::Error::other(format!("unknown format {format}"))),
    }
}

/// Returns `None` if the file is missing or unreadable.
pub(super) async fn load<T: DeserializeOwned>(path: &Path) -> Option<T> {
    load_encrypted(path, &Encryption::default()).await
}

/// Like [`load`], for a file with user keys. Encrypts the file again if it is plain text or its key is retired.
pub(super) async fn load_encrypted<T: DeserializeOwned>(path: &Path, encryption: &Encryption) -> Option<T> {
    let loaded = async {
        let stored = executor::fs::read(path).await?;
        let is_outdated = encryption.is_outdated_file(&stored);
        let text = encryption.decrypt_file(stored)?;
        if is_outdated {
            write(path, &text, encryption).await;
        }
        parse(&text)
    };
    let loaded = loaded.await;
    if let Some(error) = loaded.as_ref().err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::warn!(%error, path = %path.display(), "ignoring an unreadable state file");
    }
    loaded.ok()
}

/// Replaces the file atomically. Returns whether that has succeeded.
pub(super) async fn save(path: &Path, state: &impl Serialize) -> bool {
    save_encrypted(path, state, &Encryption::default()).await
}

/// Like [`save`], for a file with user keys.
pub(super) async fn save_encrypted(path: &Path, state: &impl Serialize, encryption: &Encryption) -> bool {
    let text = serde_json::to_vec(&Stored { format: FORMAT, state }).expect("plain data is valid JSON");
    write(path, &text, encryption).await
}

async fn write(path: &Path, text: &[u8], encryption: &Encryption) -> bool {
    let (stored, hold) = encryption.encrypt_file(text);
    // The pool finishes a write even if this task is cancelled, so only its end releases the key.
    let hold = std::mem::ManuallyDrop::new(hold);
    let saved = executor::fs::write_atomic_owned(path, stored).await;
    drop(std::mem::ManuallyDrop::into_inner(hold));
    if let Err(error) = &saved {
        tracing::warn!(%error, path = %path.display(), "failed to write a state file");
    }
    saved.is_ok()
}
