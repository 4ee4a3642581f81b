//! Opens and preallocates log files. All functions in this module block.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::filesystem;
use crate::types::{ALIGNMENT, AlignedBuf, FillRate, LogFault, LogSync};

/// Retry interval and limit of [`DirectFile::open`] while another process holds the file's lock.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);
const LOCK_TRIES: u32 = 6000;

/// Whether log files may use the page cache if the filesystem does not support `O_DIRECT`.
pub(crate) static BUFFERED_ALLOWED: AtomicBool = AtomicBool::new(false);

/// Device and inode of each [`DirectFile`] of this process.
static OPEN_FILES: Mutex<Vec<(u64, u64)>> = Mutex::new(Vec::new());

fn open_files() -> MutexGuard<'static, Vec<(u64, u64)>> {
    OPEN_FILES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An open log file, with a shared `flock` on it.
///
/// An io_uring write can outlive its killed process and overwrite data of the next process. The write keeps the file
/// open and therefore locked, so waiting for the lock also waits for such writes.
#[derive(Debug, derive_more::Deref)]
pub(crate) struct DirectFile {
    #[deref]
    file: File,
    id: (u64, u64),
}

impl DirectFile {
    /// Creates a file of `len` zero bytes. The file, its length and its name are durable when this returns.
    pub(crate) fn create(path: &Path, len: u64, sync: LogSync, rate: FillRate) -> io::Result<DirectFile> {
        // Filled without `O_DSYNC`: one sync at the end instead of one per chunk.
        let file = open_file(path, LogSync::Fdatasync, true)?;
        fill(&file, len, rate)?;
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

impl Drop for DirectFile {
    fn drop(&mut self) {
        let mut open = open_files();
        let index = open.iter().position(|id| *id == self.id).expect("added when the file was opened");
        open.swap_remove(index);
    }
}

/// Waits until no other process holds the file's lock. If this process already has the file open, it does not wait.
fn wait_for_other_processes(file: &File, id: (u64, u64), path: &Path) -> io::Result<()> {
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if !open_files().contains(&id) => std::thread::sleep(LOCK_RETRY_INTERVAL),
            Ok(()) | Err(TryLockError::WouldBlock) => return Ok(()),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    let message = format!(
        "{} is still in use by another process, or by a pending write of one that has exited; stop that process, or \
         check whether the disk hangs",
        path.display()
    );
    Err(io::Error::new(io::ErrorKind::WouldBlock, message))
}

/// Opens the file with `O_DIRECT`, and with `O_DSYNC` if `sync` requires it.
fn open_file(path: &Path, sync: LogSync, create: bool) -> io::Result<File> {
    let may_sync = !LogFault::active().skips_sync();
    let dsync = if sync == LogSync::Dsync && may_sync { libc::O_DSYNC } else { 0 };
    let open = |flags| OpenOptions::new().read(true).write(true).create_new(create).custom_flags(flags).open(path);
    match open(libc::O_DIRECT | dsync) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            let dir = path.parent().unwrap_or(Path::new("."));
            let unsupported = filesystem::NoDirectIo::new(dir);
            if create {
                // Some kernels create the file before they reject the flag.
                let _ = std::fs::remove_file(path);
            }
            if !BUFFERED_ALLOWED.load(Ordering::Relaxed) {
                return Err(io::Error::new(io::ErrorKind::Unsupported, unsupported.to_string()));
            }
            tracing::warn!(path = %path.display(), filesystem = unsupported.filesystem, "log file uses the page cache");
            open(dsync)
        }
        opened => opened,
    }
}

/// Preallocates the file and writes zeros, so that later writes change neither its length nor its extents.
fn fill(file: &File, len: u64, rate: FillRate) -> io::Result<()> {
    let (size, pause) = match rate {
        FillRate::Full => (1 << 20, None),
        FillRate::Throttled => (64 << 10, Some(Duration::from_micros(100))),
    };
    // If the filesystem cannot preallocate, writing the zeros allocates the blocks.
    if let Err(error) = super::preallocate::preallocate(file, len)
        && error.raw_os_error() != Some(libc::EOPNOTSUPP)
    {
        return Err(error);
    }
    let zeros = AlignedBuf::zeroed(size.min(len) as usize);
    let mut offset = 0;
    while offset < len {
        let chunk = size.min(len - offset) as usize;
        file.write_all_at(&zeros.as_slice()[..chunk], offset)?;
        offset += chunk as u64;
        pause.into_iter().for_each(std::thread::sleep);
    }
    Ok(())
}
