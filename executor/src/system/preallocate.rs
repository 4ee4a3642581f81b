//! Preallocates files, also while the CPU profiler runs.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

/// Allocates the first `len` bytes of `file`.
///
/// On tmpfs a signal makes `fallocate` undo its work and fail with `EINTR`, despite `SA_RESTART`. The profiler's signals
/// would interrupt each attempt at a large file, so they are blocked meanwhile.
pub(crate) fn preallocate(file: &File, len: u64) -> io::Result<()> {
    let len = libc::off_t::try_from(len).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))?;
    // SAFETY: all-zero is a valid signal set.
    let (mut blocked, mut before): (libc::sigset_t, libc::sigset_t) = unsafe { std::mem::zeroed() };
    // SAFETY: both sets are initialized.
    unsafe {
        libc::sigaddset(&raw mut blocked, libc::SIGPROF);
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const blocked, &raw mut before);
    }
    let outcome = loop {
        // SAFETY: the descriptor is open during the call.
        if unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, len) } == 0 {
            break Ok(());
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            break Err(error);
        }
    };
    // SAFETY: `before` holds the thread's earlier mask.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, std::ptr::null_mut()) };
    outcome
}
