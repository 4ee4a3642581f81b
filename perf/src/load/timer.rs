//! A timer for less than a millisecond, which epoll's own cannot be.

use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::time::Duration;

use base::Instant;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A `timerfd` of the generator's core.
pub(super) struct Alarm(AsyncFd<OwnedFd>);

impl Alarm {
    /// # Errors
    /// What the kernel says, here and below.
    pub(super) fn new() -> io::Result<Alarm> {
        // SAFETY: no memory is involved.
        let timer = unsafe { libc::timerfd_create(libc::CLOCK_MONOTONIC, libc::TFD_CLOEXEC | libc::TFD_NONBLOCK) };
        if timer < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is open, and nobody has it but what is registered.
        Ok(Alarm(unsafe { AsyncFd::register_with_interest(OwnedFd::from_raw_fd(timer), Interest::READABLE) }?))
    }

    /// Returns at `deadline`, and as much later as the CPU takes to wake: some tens of microseconds.
    pub(super) async fn sleep_until(&self, deadline: Instant) -> io::Result<()> {
        let spec = |time: Duration| libc::timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos().into() };
        let once =
            libc::itimerspec { it_interval: spec(Duration::ZERO), it_value: spec(Duration::from_nanos(deadline.0)) };
        // SAFETY: the descriptor is open, and `once` is only read. This forgets the last expiry, which need not be read therefore.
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
