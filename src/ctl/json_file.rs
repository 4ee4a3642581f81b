//! Reads the JSON files that people edit. An error has the line and the column in the file.

use std::path::Path;

use anyhow::{Context as _, Result};
use net::input::Shape;
use serde::de::DeserializeOwned;

/// Returns a file as UTF-8 without a byte order mark. Windows PowerShell redirects output as UTF-16.
pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
    const INVALID: &str = "the file is not valid UTF-16; save it as UTF-8";
    Ok(match std::fs::read(path)?.as_slice() {
        [0xFF, 0xFE, text @ ..] => String::from_utf16le(text).context(INVALID)?.into_bytes(),
        [0xFE, 0xFF, text @ ..] => String::from_utf16be(text).context(INVALID)?.into_bytes(),
        [0xEF, 0xBB, 0xBF, text @ ..] | text => text.to_vec(),
    })
}

/// Parses a text from [`read`]. Refuses a field that is repeated or not in `shape`.
pub(super) fn parse<T: DeserializeOwned>(text: &[u8], shape: Shape) -> Result<T> {
    shape.check(text)?;
    Ok(serde_json::from_slice(text)?)
}
