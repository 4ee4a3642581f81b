//! Small JSON files in the data directory. A node works without them, so errors are only logged.

use std::io;
use std::path::Path;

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
    let loaded = executor::fs::read(path).await.and_then(|text| parse(&text));
    if let Some(error) = loaded.as_ref().err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::warn!(%error, path = %path.display(), "ignoring an unreadable state file");
    }
    loaded.ok()
}

/// Replaces the file atomically. Returns whether that has succeeded.
pub(super) async fn save(path: &Path, state: &impl Serialize) -> bool {
    let text = serde_json::to_vec(&Stored { format: FORMAT, state }).expect("plain data is valid JSON");
    let saved = executor::fs::write_atomic(path, &text).await;
    if let Err(error) = &saved {
        tracing::warn!(%error, path = %path.display(), "failed to write a state file");
    }
    saved.is_ok()
}
