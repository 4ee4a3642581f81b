//! Opens and preallocates log files. Every function here blocks.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::ops::Deref;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::filesystem;
use crate::types::{ALIGNMENT, AlignedBuf, Haste, LogFault, LogSync};

/// How long, and how often, [`DirectFile::open`] waits for the writes of another process.
const LOCK_PAUSE: Duration = Duration::from_millis(5);
const LOCK_TRIES: u32 = 6000;

/// Whether log files may go through the page cache where the filesystem refuses `O_DIRECT`.
pub(crate) static BUFFERED_ALLOWED: AtomicBool = AtomicBool::new(false);

/// Device and inode of each [`DirectFile`] of this process.
static OPEN_FILES: Mutex<Vec<(u64, u64)>> = Mutex::new(Vec::new());

fn open_files() -> MutexGuard<'static, Vec<(u64, u64)>> {
    OPEN_FILES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An open log file, with a shared `flock` on it.
///
/// A write on a ring can outlive its killed process, and would then overwrite what the next process has put there. The
/// write holds the open file and with it the lock, so waiting for the lock also waits for such writes.
#[derive(Debug)]
pub(crate) struct DirectFile {
    file: File,
    id: (u64, u64),
}

impl DirectFile {
    /// Creates a file of `len` zero bytes. The file, its length and its name are durable when this returns.
    pub(crate) fn create(path: &Path, len: u64, sync: LogSync, haste: Haste) -> io::Result<DirectFile> {
        // Filled without `O_DSYNC`: one sync at the end instead of one per chunk.
        let file = open_file(path, LogSync::Fdatasync, true)?;
        fill(&file, len, haste)?;
        file.sync_all()?;
        filesystem::sync_parent(path)?;
        DirectFile::open(path, sync)
    }

    /// Opens a file once no other process has it open as a log file or has a write to it in flight.
    pub(crate) fn open(path: &Path, sync: LogSync) -> io::Result<DirectFile> {
        let file = open_file(path, sync, false)?;
        let metadata = file.metadata()?;
        let id = (metadata.dev(), metadata.ino());
        wait_for_other_processes(&file, id, path)?;
        file.lock_shared()?;
        open_files().push(id);
        Ok(DirectFile { file, id })
    }

    /// The file's size, rounded down to a multiple of [`ALIGNMENT`].
    pub(crate) fn usable_len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len() / ALIGNMENT as u64 * ALIGNMENT as u64)
    }
}

impl Deref for DirectFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.file
    }
}

impl Drop for DirectFile {
    fn drop(&mut self) {
        let mut open = open_files();
        let at = open.iter().position(|id| *id == self.id).expect("added when the file was opened");
        open.swap_remove(at);
    }
}

fn wait_for_other_processes(file: &File, id: (u64, u64), path: &Path) -> io::Result<()> {
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if !open_files().contains(&id) => std::thread::sleep(LOCK_PAUSE),
            Ok(()) | Err(TryLockError::WouldBlock) => return Ok(()),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    let message = format!(
        "{} is still in use by another process, or by a write of one that has ended; stop that process, or check \
         whether the disk hangs",
        path.display()
    );
    Err(io::Error::new(io::ErrorKind::WouldBlock, message))
}

/// Opens the descriptor ourselves: `O_DIRECT`, and `O_DSYNC` if asked for.
fn open_file(path: &Path, sync: LogSync, create: bool) -> io::Result<File> {
    let is_healthy = !LogFault::planted().skips_sync();
    let dsync = if sync == LogSync::Dsync && is_healthy { libc::O_DSYNC } else { 0 };
    let open = |flags| OpenOptions::new().read(true).write(true).create_new(create).custom_flags(flags).open(path);
    match open(libc::O_DIRECT | dsync) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            let folder = path.parent().unwrap_or(Path::new("."));
            let refused = filesystem::NoDirectIo::new(folder);
            if create {
                // Some kernels have created the file before they refuse the flag.
                let _ = std::fs::remove_file(path);
            }
            if !BUFFERED_ALLOWED.load(Ordering::Relaxed) {
                return Err(io::Error::new(io::ErrorKind::Unsupported, refused.to_string()));
            }
            tracing::warn!(path = %path.display(), filesystem = refused.filesystem, "log file goes through the page cache");
            open(dsync)
        }
        opened => opened,
    }
}

/// Allocates and writes zeros: later writes then change neither the file's length nor its extents.
fn fill(file: &File, len: u64, haste: Haste) -> io::Result<()> {
    use std::os::fd::AsRawFd;
    let (size, pause) = match haste {
        Haste::Now => (1 << 20, None),
        Haste::Ahead => (64 << 10, Some(std::time::Duration::from_micros(100))),
    };
    let signed = i64::try_from(len).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))?;
    // SAFETY: the descriptor is open during the call.
    let result = unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, signed) };
    if result != 0 {
        let error = io::Error::last_os_error();
        // Filesystems without preallocation get their blocks from the zeros alone.
        if error.raw_os_error() != Some(libc::EOPNOTSUPP) {
            return Err(error);
        }
    }
    let zeros = AlignedBuf::zeroed(size.min(len) as usize);
    let mut at = 0;
    while at < len {
        let chunk = size.min(len - at) as usize;
        file.write_all_at(&zeros.as_slice()[..chunk], at)?;
        at += chunk as u64;
        pause.into_iter().for_each(std::thread::sleep);
    }
    Ok(())
}
