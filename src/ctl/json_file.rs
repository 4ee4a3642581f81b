//! Reads the JSON files that people edit. An error has the line and the column in the file.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use net::input::Shape;
use serde::de::DeserializeOwned;

/// Returns a file as UTF-8 without a byte order mark. Windows PowerShell redirects output as UTF-16.
pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
    match std::fs::read(path)?.as_slice() {
        [0xFF, 0xFE, text @ ..] => from_utf16(text, u16::from_le_bytes),
        [0xFE, 0xFF, text @ ..] => from_utf16(text, u16::from_be_bytes),
        [0xEF, 0xBB, 0xBF, text @ ..] | text => Ok(text.to_vec()),
    }
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Vec<u8>> {
    const INVALID: &str = "the file is not valid UTF-16; save it as UTF-8";
    let (pairs, rest) = bytes.as_chunks();
    ensure!(rest.is_empty(), INVALID);
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    Ok(String::from_utf16(&units).context(INVALID)?.into_bytes())
}

/// Parses a text from [`read`]. Refuses a field that is repeated or not in `shape`.
pub(super) fn parse<T: DeserializeOwned>(text: &[u8], shape: Shape) -> Result<T> {
    shape.check(text)?;
    Ok(serde_json::from_slice(text)?)
}
