//! Puts the SSTs of the benchmark's own nodes into the page cache, or keeps them out of it. Other files are unaffected.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};

const READ_BYTES: usize = 1 << 20;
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

/// Reads the SSTs under `dir`. A kernel with proactive reclaim evicts idle files even when memory is free, such as those
/// of one build while the other is loaded.
pub(crate) fn fill(dir: &Path) -> Result<()> {
    for path in sst_files(dir) {
        let read = |file| io::copy(&mut BufReader::with_capacity(READ_BYTES, file), &mut io::sink());
        match File::open(&path).and_then(read) {
            // A compaction has deleted the file since it was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => _ = result.with_context(|| format!("failed to read {}", path.display()))?,
        }
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::child::TempDir;

    #[test]
    fn filling_skips_a_deleted_sst_and_reports_an_unreadable_one() -> Result<()> {
        let dir = TempDir::create(&std::env::temp_dir())?;
        fs::create_dir(dir.join("core"))?;
        std::os::unix::fs::symlink(dir.join("deleted"), dir.join("core/1.sst"))?;
        fill(&dir.join(""))?;
        // A directory can be opened, but not read.
        std::os::unix::fs::symlink(dir.join("core"), dir.join("core/2.sst"))?;
        assert!(fill(&dir.join("")).is_err_and(|error| error.to_string().ends_with("core/2.sst")));
        Ok(())
    }
}
