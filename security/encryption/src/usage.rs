//! Sums the files of a directory tree by their data key.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::KeyId;
use crate::file::{key_of, read_start};

/// Bytes by data key. `None` stands for plain text.
pub type Usage = BTreeMap<Option<KeyId>, u64>;

/// An inode and the time of its last write. Hard links share it, and a reused inode gets another.
type Version = (u64, i64, i64);

/// Remembers the key of each file, so that a repeated scan reads only the headers of new files.
#[derive(Debug, Default)]
pub struct UsageScanner {
    known: BTreeMap<Version, Option<KeyId>>,
}

impl UsageScanner {
    /// Sums the files below `dir`. It visits only the files and directories whose path `counts`. A file with several links counts once. Blocks.
    ///
    /// # Errors
    /// A directory or a header cannot be read. Files may be removed during the scan.
    pub fn scan(&mut self, dir: &Path, counts: impl Fn(&Path) -> bool) -> io::Result<Usage> {
        let (mut usage, mut found, mut pending) = (Usage::new(), BTreeMap::new(), vec![dir.to_owned()]);
        while let Some(path) = pending.pop() {
            if path != dir && !counts(&path) {
                continue;
            }
            match self.visit(&path, &mut pending) {
                Ok(Some((version, key, bytes))) if found.insert(version, key).is_none() => {
                    *usage.entry(key).or_default() += bytes;
                }
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        self.known = found;
        Ok(usage)
    }

    /// Queues the entries of a directory, or describes a file.
    fn visit(&self, path: &Path, pending: &mut Vec<PathBuf>) -> io::Result<Option<(Version, Option<KeyId>, u64)>> {
        let metadata = fs::metadata(path)?;
        if metadata.is_dir() {
            fs::read_dir(path)?.try_for_each(|entry| entry.map(|entry| pending.push(entry.path())))?;
        }
        if !metadata.is_file() || metadata.len() == 0 {
            return Ok(None);
        }
        let version = (metadata.ino(), metadata.mtime(), metadata.mtime_nsec());
        let key = match self.known.get(&version) {
            Some(key) => Ok(*key),
            None => key_of(&read_start(&File::open(path)?)?),
        };
        // A file with a corrupt header is not plain text, and has no known key.
        Ok(key.ok().map(|key| (version, key, metadata.len())))
    }
}

/// Returns the keys of the files below `dir` whose path `counts`. Unlike a [`UsageScanner`], it reads every header. It
/// also syncs each directory, so that no power loss brings back a file that it has not seen. Blocks.
///
/// # Errors
/// A directory or a header is unreadable or corrupt.
pub fn keys_of_files(dir: &Path, counts: impl Fn(&Path) -> bool + Copy) -> io::Result<BTreeSet<KeyId>> {
    let mut keys = BTreeSet::new();
    for entry in fs::read_dir(dir)? {
        let Some(path) = Some(entry?.path()).filter(|path| counts(path)) else { continue };
        let found = fs::metadata(&path).and_then(|metadata| {
            if metadata.is_dir() {
                return keys_of_files(&path, counts);
            }
            // Closing RocksDB's empty lock file would release its lock.
            let has_content = metadata.is_file() && metadata.len() > 0;
            Ok(BTreeSet::from_iter(if has_content { key_of(&read_start(&File::open(&path)?)?)? } else { None }))
        });
        match found {
            Ok(found) => keys.extend(found),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => {}
            Err(error) => return Err(io::Error::other(format!("{}: {error}", path.display()))),
        }
    }
    File::open(dir)?.sync_all()?;
    Ok(keys)
}
