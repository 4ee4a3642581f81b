//! Occasional file and directory operations, run on the blocking pool. Logs use [`LogFile`](crate::LogFile).

use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::blocking::blocking;
use crate::backend::sim;
use crate::runtime::context;
use crate::system::filesystem::sync_parent;
use crate::types::{Class, IoKind};

/// Runs `work` with the path on the blocking pool, or its counterpart in the simulator.
macro_rules! on_disk {
    ($path:expr, $sim:expr, $work:expr) => {{
        let path: PathBuf = $path.as_ref().to_owned();
        if context::backend() == IoKind::Sim {
            let _thread = sim::file_thread().await;
            return $sim(&path).await;
        }
        blocking(Class::Background, move || $work(&path)).await
    }};
}

/// Durably creates a directory and its missing parents. Succeeds if the directory exists.
pub async fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    on_disk!(path, sim::fs::create_dir_all, create_and_sync)
}

/// Reads a whole file.
pub async fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    on_disk!(path, sim::fs::read, |path: &Path| std::fs::read(path))
}

/// Replaces a file's contents atomically: writes and syncs a temporary file, renames it over `path`, and syncs the
/// directory. After a crash the file has either the old or the new contents.
///
/// # Errors
/// Returns the OS error. The file is then unchanged, or has the new contents but not durably.
pub async fn write_atomic(path: impl AsRef<Path>, bytes: &[u8]) -> io::Result<()> {
    write_atomic_owned(path, bytes.to_owned()).await
}

/// Like [`write_atomic`], without a copy on the core.
///
/// # Errors
/// See [`write_atomic`].
pub async fn write_atomic_owned(path: impl AsRef<Path>, bytes: Vec<u8>) -> io::Result<()> {
    let path = path.as_ref().to_owned();
    if context::backend() == IoKind::Sim {
        let _thread = sim::file_thread().await;
        return sim::fs::write_atomic(&path, &bytes).await;
    }
    blocking(Class::Background, move || replace(&path, &bytes)).await
}

/// Durably creates a file that reserves `len_bytes` of disk space. Its contents are unspecified.
///
/// # Errors
/// Returns `AlreadyExists` if the file exists, whatever its length, `StorageFull`, `Unsupported` if the filesystem
/// cannot preallocate, or another OS error. A failed allocation leaves no file behind.
pub async fn allocate(path: impl AsRef<Path>, len_bytes: u64) -> io::Result<()> {
    let path = path.as_ref().to_owned();
    if context::backend() == IoKind::Sim {
        let _thread = sim::file_thread().await;
        return sim::fs::allocate(&path, len_bytes).await;
    }
    blocking(Class::Background, move || allocate_file(&path, len_bytes)).await
}

/// Durably removes a file.
pub async fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    on_disk!(path, sim::fs::remove_file, |path: &Path| std::fs::remove_file(path).and_then(|()| sync_parent(path)))
}

/// Durably removes a directory and its contents.
pub async fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    on_disk!(path, sim::fs::remove_dir_all, |path: &Path| {
        std::fs::remove_dir_all(path).and_then(|()| sync_parent(path))
    })
}

/// Returns the sorted names in a directory. Invalid UTF-8 is converted lossily.
pub async fn read_dir(path: impl AsRef<Path>) -> io::Result<Vec<String>> {
    on_disk!(path, sim::fs::read_dir, |path: &Path| {
        let names = std::fs::read_dir(path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let mut names = names.collect::<io::Result<Vec<String>>>()?;
        names.sort_unstable();
        Ok(names)
    })
}

/// Returns whether a file or directory exists at `path`.
///
/// # Errors
/// Returns the OS error if existence cannot be determined.
pub async fn exists(path: impl AsRef<Path>) -> io::Result<bool> {
    on_disk!(path, sim::fs::exists, |path: &Path| path.try_exists())
}

/// Locks a directory with `flock` on its `LOCK` file. The lock is released when it is dropped or the process exits.
///
/// # Errors
/// Returns `WouldBlock` if this or another process holds the lock, or another OS error.
pub async fn lock_dir(path: impl AsRef<Path>) -> io::Result<DirLock> {
    let path = path.as_ref().to_owned();
    if context::backend() == IoKind::Sim {
        return Ok(DirLock(Lock::Sim(sim::fs::lock_dir(&path).await?)));
    }
    Ok(DirLock(Lock::Real(blocking(Class::Background, move || lock(&path)).await?)))
}

/// Returns the capacity of the filesystem that holds `path` and the space available to this process, in bytes.
pub async fn disk_space(path: impl AsRef<Path>) -> io::Result<(u64, u64)> {
    on_disk!(path, sim::fs::disk_space, disk_space_blocking)
}

/// The blocking form of [`disk_space`], for code on a pool thread. Always queries the real filesystem.
pub fn disk_space_blocking(path: &Path) -> io::Result<(u64, u64)> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: all-zero is a valid value of this plain struct.
    let mut stat: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: `path` is NUL-terminated and `stat` is valid for writes.
    if unsafe { libc::statvfs(path.as_ptr(), &raw mut stat) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((stat.f_blocks * stat.f_frsize, stat.f_bavail * stat.f_frsize))
}

/// Holds the lock on a directory until it is dropped.
#[derive(derive_more::Debug)]
pub struct DirLock(
    #[debug(skip)]
    #[expect(dead_code, reason = "held only to be dropped")]
    Lock,
);

#[expect(dead_code, reason = "held only to be dropped")]
enum Lock {
    Real(File),
    Sim(sim::fs::SimDirLock),
}

fn create_and_sync(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        create_and_sync(parent)?;
    }
    match std::fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        created => created.and_then(|()| sync_parent(path)),
    }
}

fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    /// A log on the same disk may have to wait for a whole sync.
    const SYNC_BYTES: usize = 1 << 20;
    let mut name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
    name.push(".tmp");
    let temporary = path.with_file_name(name);
    let written = File::create(&temporary).and_then(|mut file| {
        for (index, piece) in bytes.chunks(SYNC_BYTES).enumerate() {
            if index > 0 {
                file.sync_data()?;
            }
            file.write_all(piece)?;
        }
        file.sync_all()
    });
    let replaced = written.and_then(|()| std::fs::rename(&temporary, path));
    if replaced.is_err() {
        let _ = std::fs::remove_file(&temporary);
    }
    replaced.and_then(|()| sync_parent(path))
}

fn allocate_file(path: &Path, len_bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).open(path)?;
    let allocated = crate::system::preallocate::preallocate(&file, len_bytes)
        .and_then(|()| file.sync_all())
        .and_then(|()| sync_parent(path));
    if allocated.is_err() {
        let _ = std::fs::remove_file(path);
    }
    allocated
}

fn lock(dir: &Path) -> io::Result<File> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(dir.join("LOCK"))?;
    file.try_lock()?;
    Ok(file)
}
