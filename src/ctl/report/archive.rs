//! Writes a report as a gzipped tar archive, and records what it lacks.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;

/// The directory that the archive unpacks into.
const ROOT: &str = "basalt-report";

/// A file of the report: its name, and its scrubbed contents or the reason for its absence.
pub(super) type Part = (String, Result<String>);

#[derive(Serialize)]
pub(super) struct Missing {
    pub(super) file: String,
    pub(super) reason: String,
}

pub(super) struct Archive {
    tar: tar::Builder<GzEncoder<File>>,
    pub(super) files: Vec<String>,
    pub(super) missing: Vec<Missing>,
}

impl Archive {
    /// Creates a file that only its owner can read. Never replaces one.
    pub(super) fn create(path: &Path) -> Result<Archive> {
        let file = File::options().write(true).create_new(true).mode(0o600).open(path);
        let file = file.with_context(|| format!("failed to create {}", path.display()))?;
        let tar = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        Ok(Archive { tar, files: Vec::new(), missing: Vec::new() })
    }

    pub(super) fn add(&mut self, (file, contents): Part) -> Result<()> {
        match contents {
            Ok(contents) => {
                let mut header = tar::Header::new_gnu();
                header.set_size(contents.len() as u64);
                header.set_mode(0o644);
                header.set_mtime(executor::unix_time().seconds());
                self.tar.append_data(&mut header, format!("{ROOT}/{file}"), contents.as_bytes())?;
                self.files.push(file);
            }
            Err(error) => self.missing.push(Missing { file, reason: super::scrub::text(&crate::error_chain(&error)) }),
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<()> {
        Ok(self.tar.into_inner()?.finish()?.sync_all()?)
    }
}
