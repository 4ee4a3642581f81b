//! Keeps the machine's other users away from Basalt's files.
//!
//! Only the permission bits for others are cleared. Those of the group stay, so that a tool under another user can share
//! a backup directory with the nodes.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::{Result, ensure};

const OTHERS: u32 = 0o007;
const OTHERS_READ: u32 = 0o004;
const OTHERS_SEARCH: u32 = 0o001;
/// Marks a directory that users share, such as `/tmp`.
const STICKY: u32 = 0o1000;

/// The entries in the directories of a node, its Raft logs and a PD member.
const NAMES: &[&str] = &[
    "LOCK",
    "bootstrapping",
    "cluster-facts.json",
    "compare-progress.json",
    "data-keys",
    "data-keys.copy",
    "destroyed-ranges.json",
    "gc-stopped.json",
    "image",
    "import",
    "mark",
    "member",
    "mirror-role.json",
    "newest-key-id",
    "node.json",
    "overrides.json",
    "own-facts.json",
    "pd-watermarks.json",
    "raft-logs.json",
    "reserve",
    "reserve-start",
];
/// The same for names that end with a number.
const NUMBERED: [&str; 2] = ["shard-", "journal-"];

/// Adds the bits for others to the umask, which also covers the files of RocksDB and of child processes. Call it before
/// any thread starts.
pub fn close_new_files() {
    // SAFETY: no pointer is involved.
    unsafe { libc::umask(libc::umask(0o077) | OTHERS) };
}

/// Closes Basalt's entries in a directory, and the directory itself unless it has open entries of somebody else.
/// A failure is only logged, so that the data stays available.
pub fn close_directory(dir: &Path) {
    let close_entries = || -> io::Result<()> {
        let (metadata, mut is_shared) = (fs::metadata(dir)?, false);
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            // A shard may be a link to another disk.
            match fs::metadata(&path) {
                Ok(metadata) if is_own_name(&path) => close_tree(&path, &metadata)?,
                Ok(metadata) => is_shared |= is_open(&metadata),
                Err(_) => {}
            }
        }
        // Basalt's entries are closed now, so the directory may also belong to somebody else.
        if is_shared || metadata.mode() & STICKY != 0 || !is_mine(&metadata) { Ok(()) } else { close(dir, &metadata) }
    };
    if let Err(error) = close_entries()
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, dir = %dir.display(), "other users may read the data; run `chmod -R o=` on the directory");
    }
}

/// Closes a log file and its rotated files. Some filesystems have no modes, so this ignores failures.
pub(crate) fn close_log_files(path: &Path) {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_log = |other: &str| {
        let is_time = |suffix: &str| suffix.strip_prefix('.').is_some_and(|time| time.starts_with(char::is_numeric));
        other.strip_prefix(&*name).is_some_and(|suffix| suffix.is_empty() || is_time(suffix))
    };
    for entry in path.parent().into_iter().flat_map(fs::read_dir).flatten().flatten() {
        if is_log(&entry.file_name().to_string_lossy()) {
            drop(close_own_file(&entry.path()));
        }
    }
}

/// Closes a file that exists already, if this user owns it.
fn close_own_file(path: &Path) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    if metadata.is_file() && is_mine(&metadata) { close(path, &metadata) } else { Ok(()) }
}

/// Fails if other users can read a key file, and a start could not change that. `key` names its setting.
pub(crate) fn check_key_file(key: &str, path: &Path) -> Result<()> {
    if fs::metadata(path).is_ok_and(|file| is_mine(&file)) { Ok(()) } else { refuse_readable(key, path) }
}

/// Closes a key file that other users can read, or fails if they still can. `key` names its setting.
pub(crate) fn close_key_file(key: &str, path: &Path) -> Result<()> {
    if has_readable_mode(path) && close_own_file(path).is_ok() && !has_readable_mode(path) {
        let path = path.display();
        tracing::warn!(
            "removed the permissions of other users from {path} ({key}); if they have read it, replace the key"
        );
    }
    refuse_readable(key, path)
}

fn refuse_readable(key: &str, path: &Path) -> Result<()> {
    ensure!(
        !has_readable_mode(path) || !is_reachable(path),
        "every user of the machine can read {} ({key}); give it the mode 0600 or 0640",
        path.display()
    );
    Ok(())
}

fn has_readable_mode(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.mode() & OTHERS_READ != 0)
}

/// Returns whether other users can pass through all directories above `path`.
fn is_reachable(path: &Path) -> bool {
    let is_searchable = |dir: &Path| fs::metadata(dir).is_ok_and(|dir| dir.mode() & OTHERS_SEARCH != 0);
    path.canonicalize().is_ok_and(|path| path.ancestors().skip(1).all(is_searchable))
}

fn is_own_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let name = name.strip_suffix(".tmp").unwrap_or(&name);
    let is_numbered = |prefix: &&str| name.strip_prefix(*prefix).is_some_and(|number| number.parse::<u64>().is_ok());
    NAMES.contains(&name) || NUMBERED.iter().any(is_numbered)
}

/// A directory is closed after its contents. An interrupted call thus resumes, and a later one need not enter it.
fn close_tree(path: &Path, metadata: &Metadata) -> io::Result<()> {
    if metadata.is_dir() && is_open(metadata) {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            close_tree(&entry.path(), &entry.metadata()?)?;
        }
    }
    if metadata.is_symlink() { Ok(()) } else { close(path, metadata) }
}

fn close(path: &Path, metadata: &Metadata) -> io::Result<()> {
    if is_open(metadata) {
        fs::set_permissions(path, Permissions::from_mode(metadata.mode() & !OTHERS))
    } else {
        Ok(())
    }
}

fn is_open(metadata: &Metadata) -> bool {
    metadata.mode() & OTHERS != 0
}

fn is_mine(metadata: &Metadata) -> bool {
    // SAFETY: no pointer is involved.
    metadata.uid() == unsafe { libc::geteuid() }
}
