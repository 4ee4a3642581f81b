//! Keeps the SSTs of the benchmark's own nodes out of the page cache. Other files stay cached.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

/// At 1 GB/s of reads, at most 20 MB are cached at a time.
const EVICTION_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the SSTs in `dir` and its subdirectories.
pub(crate) fn sst_files(dir: &Path) -> Vec<PathBuf> {
    let (mut files, mut directories) = (Vec::new(), vec![dir.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let path = entry.path();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "sst" || extension == "blob") {
                files.push(path);
            }
        }
    }
    files
}

/// Runs `work` while another thread evicts the SSTs under `dir` repeatedly. That thread inherits the CPU affinity.
pub(crate) async fn while_evicting<T>(dir: &Path, work: impl Future<Output = T>) -> T {
    let dir = dir.to_owned();
    evict(&dir);
    // Dropping the sender ends the thread.
    let (_running, stopped) = mpsc::channel::<()>();
    thread::spawn(move || {
        while stopped.recv_timeout(EVICTION_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            evict(&dir);
        }
    });
    work.await
}

fn evict(dir: &Path) {
    // A compaction may have deleted a file since it was listed.
    for file in sst_files(dir).iter().filter_map(|path| File::open(path).ok()) {
        // SAFETY: the descriptor is open, and the call takes no pointers.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
    }
}
