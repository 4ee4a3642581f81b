//! The values that were set at run time, and their file in the data directory. See docs/reference/formats.md.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

const FORMAT: u32 = 1;

/// The overrides, by dotted key.
pub(super) type Overrides = BTreeMap<String, Override>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Override {
    /// The value, as the administrator has written it.
    pub(super) value: Value,
    /// What the file, the environment or a flag gave at that time, or `null`. The override ends when this changes.
    pub(super) configured: Value,
}

#[derive(Serialize, Deserialize)]
struct Stored<T> {
    format: u32,
    overrides: T,
}

pub(super) fn encode(overrides: &Overrides) -> Vec<u8> {
    let text = serde_json::to_string_pretty(&Stored { format: FORMAT, overrides }).expect("plain data is valid JSON");
    (text + "\n").into_bytes()
}

pub(super) fn decode(bytes: &[u8]) -> Result<Overrides> {
    let Stored::<Option<Value>> { format, overrides } = serde_json::from_slice(bytes)?;
    ensure!(format == FORMAT, "it has format {format}, which a newer release has written");
    Ok(serde_json::from_value(overrides.unwrap_or_default())?)
}

/// Returns no overrides if the file is missing.
pub(super) fn read(data_dir: &Path) -> Result<Overrides> {
    let path = data_dir.join(server::OVERRIDES_FILE);
    let overrides = match std::fs::read(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(Overrides::new()),
        bytes => bytes.map_err(anyhow::Error::from).and_then(|bytes| decode(&bytes)),
    };
    overrides.with_context(|| {
        format!(
            "failed to read {}; delete it to start without the settings that were changed at run time",
            path.display()
        )
    })
}

/// Fails if the overrides in `data_dir` would stop a start.
pub fn check_overrides(data_dir: &Path) -> Result<()> {
    read(data_dir).map(drop)
}
