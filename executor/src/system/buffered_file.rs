//! Read-only files that are read through the page cache, such as SSTs.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// An open file that no longer changes.
#[derive(Debug)]
pub struct BufferedFile(File);

/// The result of [`BufferedFile::read_cached`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CachedRead {
    /// The buffer is filled.
    Hit,
    /// A part of the range is not in the page cache, or lies past the end of the file.
    Miss,
    /// The read failed, usually because the filesystem cannot read without waiting.
    Unavailable,
}

impl BufferedFile {
    /// Opens the file for random access, so that the kernel reads only the requested pages. Blocks.
    pub fn open(path: &Path) -> io::Result<BufferedFile> {
        let file = BufferedFile(File::open(path)?);
        file.advise(libc::POSIX_FADV_RANDOM, 0, 0);
        Ok(file)
    }

    /// Returns the file's length.
    pub fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    /// Fills `buffer` from `offset`, and returns the count, which is lower only at the end of the file. Blocks.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.0.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    /// Fills `buffer` from `offset` if the page cache has the whole range. Does not wait for the disk.
    pub fn read_cached(&self, offset: u64, buffer: &mut [u8]) -> CachedRead {
        let Ok(offset) = libc::off_t::try_from(offset) else { return CachedRead::Unavailable };
        let vector = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
        // SAFETY: the descriptor is open, and `vector` describes `buffer`, which is borrowed exclusively.
        let count = unsafe { libc::preadv2(self.as_raw_fd(), &raw const vector, 1, offset, libc::RWF_NOWAIT) };
        match usize::try_from(count) {
            Ok(count) if count == buffer.len() => CachedRead::Hit,
            // Linux 5.9 and 5.10 can return 0 before the end of the file, so a short count proves nothing.
            Ok(_) => CachedRead::Miss,
            Err(_) if io::Error::last_os_error().kind() == io::ErrorKind::WouldBlock => CachedRead::Miss,
            Err(_) => CachedRead::Unavailable,
        }
    }

    /// Starts to read a range into the page cache. May block.
    pub fn read_ahead(&self, offset: u64, len: u64) {
        self.advise(libc::POSIX_FADV_WILLNEED, offset, len);
    }

    /// Drops the file's clean pages from the page cache, for tests and benchmarks of cold reads. May block.
    pub fn evict(&self) {
        self.advise(libc::POSIX_FADV_DONTNEED, 0, 0);
    }

    /// Returns whether the file's filesystem can both read without waiting and evict pages, as ext4 and XFS can. Evicts
    /// the file, which must be synced and not empty. Blocks.
    pub fn can_miss(&self) -> bool {
        // A fast disk may finish the read that a miss starts before the call returns.
        (0..100).any(|_| {
            self.evict();
            self.read_cached(0, &mut [0]) == CachedRead::Miss
        })
    }

    /// Advice only affects speed, so a failure is ignored.
    fn advise(&self, advice: libc::c_int, offset: u64, len: u64) {
        if let (Ok(offset), Ok(len)) = (libc::off_t::try_from(offset), libc::off_t::try_from(len)) {
            // SAFETY: the descriptor is open during the call.
            unsafe { libc::posix_fadvise(self.as_raw_fd(), offset, len, advice) };
        }
    }
}

impl AsRawFd for BufferedFile {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}
