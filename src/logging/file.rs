//! A log file that is rotated by size. Rotated files get the local time as a suffix.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use file_rotate::compression::Compression;
use file_rotate::suffix::{AppendTimestamp, FileLimit, SuffixScheme, TimestampSuffix};
use file_rotate::{ContentLimit, FileRotate};

/// The settings of a log file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogFile {
    pub(crate) path: PathBuf,
    /// The size beyond which the file is rotated; not 0.
    pub(crate) bytes_max: u64,
    /// The age from which a rotation deletes rotated files, or 0 for no limit.
    pub(crate) days_max: u64,
    /// The number of rotated files that are kept, or 0 for no limit.
    pub(crate) backups_max: u64,
}

impl LogFile {
    /// Opens the file for appending, and creates its directory. A link, a pipe or a device is never rotated.
    pub(super) fn open(&self) -> Result<Box<dyn Write + Send>> {
        self.try_open().with_context(|| format!("failed to open the log file {}", self.path.display()))
    }

    fn try_open(&self) -> io::Result<Box<dyn Write + Send>> {
        let path = std::path::absolute(&self.path)?;
        let directory = path.parent().unwrap_or(&path);
        // `FileRotate` panics or discards the log if one of these steps fails, so they are tried first.
        std::fs::create_dir_all(directory)?;
        let file = File::options().create(true).append(true).open(&path)?;
        if !path.symlink_metadata()?.is_file() {
            return Ok(Box::new(file));
        }
        std::fs::read_dir(directory)?;
        File::open(&path)?;
        crate::file_modes::close_log_files(&path);
        let retention = Retention { names: AppendTimestamp::default(FileLimit::Unlimited), settings: self.clone() };
        let limit = ContentLimit::BytesSurpassed(usize::try_from(self.bytes_max).unwrap_or(usize::MAX));
        Ok(Box::new(FileRotate::new(path, retention, limit, Compression::None, None)))
    }
}

/// Names rotated files like [`AppendTimestamp`], but limits both their number and their age.
struct Retention {
    names: AppendTimestamp,
    settings: LogFile,
}

impl Retention {
    /// Returns the suffix of a file that has just reached the age limit.
    fn oldest_suffix(&self) -> Option<String> {
        let days = i64::try_from(self.settings.days_max).ok().filter(|days| *days > 0)?;
        let time = jiff::ZonedDateTime::now().checked_sub(jiff::Span::new().try_days(days).ok()?).ok()?;
        Some(time.strftime(self.names.format).to_string())
    }
}

impl SuffixScheme for Retention {
    type Repr = TimestampSuffix;

    fn rotate_file(
        &mut self,
        path: &Path,
        newest: Option<&TimestampSuffix>,
        taken: &Option<TimestampSuffix>,
    ) -> io::Result<TimestampSuffix> {
        match taken {
            // The local time has repeated, so the earlier file of this name moves aside.
            Some(taken) => Ok(TimestampSuffix { number: Some(taken.number.unwrap_or(0) + 1), ..taken.clone() }),
            None => self.names.rotate_file(path, newest, &None),
        }
    }

    fn parse(&self, suffix: &str) -> Option<TimestampSuffix> {
        self.names.parse(suffix)
    }

    fn too_old(&self, suffix: &TimestampSuffix, newer_files: usize) -> bool {
        (1..=newer_files as u64).contains(&self.settings.backups_max)
            || self.oldest_suffix().is_some_and(|oldest| suffix.timestamp < oldest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_keeps_whole_lines_and_deletes_by_number_and_age() {
        for (days_max, backups_max, files, has_old) in
            [(0, 0, 6, true), (7, 0, 5, false), (0, 2, 3, false), (u64::MAX, 9, 6, true)]
        {
            let dir = tempfile::tempdir().expect("a directory");
            let old = dir.path().join("node.log.20010203T040506");
            std::fs::write(&old, "0123456789\n").expect("written");
            let settings = LogFile { path: dir.path().join("node.log"), bytes_max: 5, days_max, backups_max };
            let mut log = settings.open().expect("opened");
            (0..5).for_each(|_| log.write_all(b"0123456789\n").expect("written"));
            let paths: Vec<_> = dir.path().read_dir().expect("listed").flatten().map(|entry| entry.path()).collect();
            assert_eq!((paths.len(), old.exists()), (files, has_old), "{settings:?}: {paths:?}");
            assert!(paths.iter().all(|path| std::fs::read(path).expect("read") == b"0123456789\n"));
        }
    }

    #[test]
    fn a_link_is_not_rotated_and_a_directory_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let settings = |path| LogFile { path, bytes_max: 1, days_max: 0, backups_max: 0 };
        std::os::unix::fs::symlink("target", dir.path().join("link")).expect("linked");
        let mut log = settings(dir.path().join("link")).open().expect("opened");
        (0..3).for_each(|_| log.write_all(b"line\n").expect("written"));
        assert_eq!(std::fs::read(dir.path().join("target")).expect("read").len(), 15);
        assert!(settings(dir.path().to_owned()).open().is_err());
    }
}
