//! A timer with sub-millisecond resolution, which epoll timeouts lack.

use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::time::Duration;

use base::Instant;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A `timerfd` registered with the generator's executor.
pub(super) struct Timer(AsyncFd<OwnedFd>);

impl Timer {
    pub(super) fn new() -> io::Result<Timer> {
        // SAFETY: the call takes no pointers.
        let timer = unsafe { libc::timerfd_create(libc::CLOCK_MONOTONIC, libc::TFD_CLOEXEC | libc::TFD_NONBLOCK) };
        if timer < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is open, and the `OwnedFd` is its only owner.
        Ok(Timer(unsafe { AsyncFd::register_with_interest(OwnedFd::from_raw_fd(timer), Interest::READABLE) }?))
    }

    /// Sleeps until `deadline`. Waking the CPU adds some tens of microseconds.
    pub(super) async fn sleep_until(&self, deadline: Instant) -> io::Result<()> {
        let spec = |time: Duration| libc::timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos().into() };
        let once =
            libc::itimerspec { it_interval: spec(Duration::ZERO), it_value: spec(Duration::from_nanos(deadline.0)) };
        // SAFETY: the descriptor is open, and `once` is only read. Rearming clears the last expiry, so no read is
        // needed.
        if unsafe {
            libc::timerfd_settime(self.0.as_raw_fd(), libc::TFD_TIMER_ABSTIME, &raw const once, std::ptr::null_mut())
        } != 0
        {
            return Err(io::Error::last_os_error());
        }
        self.0.readable().await?.clear_ready();
        Ok(())
    }
}
