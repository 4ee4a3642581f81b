//! Catches SIGTERM and SIGINT, and wakes the tasks that wait for them.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::task::{Poll, Waker};

/// Requests shutdown, as a signal would.
pub(crate) fn request() {
    install().stop();
}

#[derive(Default)]
pub(crate) struct Signals {
    stopped: AtomicBool,
    next_waiter_id: AtomicU64,
    /// Bounded by the number of waiting tasks.
    waiters: Mutex<Vec<(u64, Waker)>>,
}

/// The eventfd that the signal handler writes to; -1 until it exists.
static EVENT_FD: AtomicI32 = AtomicI32::new(-1);
/// Whether a SIGINT has arrived. A second one exits the process.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);

pub(crate) fn install() -> &'static Signals {
    static SIGNALS: OnceLock<Signals> = OnceLock::new();
    static STARTED: OnceLock<()> = OnceLock::new();
    let signals = SIGNALS.get_or_init(Signals::default);
    STARTED.get_or_init(|| {
        if let Err(error) = start(signals) {
            tracing::error!(%error, "failed to install signal handlers; SIGTERM and SIGINT will kill the process");
        }
    });
    signals
}

fn start(signals: &'static Signals) -> io::Result<()> {
    // SAFETY: no pointer is involved.
    let event_fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
    if event_fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new and has no other owner.
    let event_fd = unsafe { OwnedFd::from_raw_fd(event_fd) };
    EVENT_FD.store(event_fd.as_raw_fd(), Ordering::SeqCst);
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let mut count = 0u64;
        // SAFETY: an eventfd read writes eight bytes, the size of `count`.
        while unsafe { libc::read(event_fd.as_raw_fd(), (&raw mut count).cast(), 8) } == 8 {
            signals.stop();
        }
    })?;
    for signal in [libc::SIGTERM, libc::SIGINT] {
        // SAFETY: all-zero is a valid value: no flags, an empty mask.
        let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
        action.sa_sigaction = on_signal as extern "C" fn(libc::c_int) as usize;
        action.sa_flags = libc::SA_RESTART;
        // SAFETY: `action` is initialized, and the handler is async-signal-safe.
        if unsafe { libc::sigaction(signal, &raw const action, std::ptr::null_mut()) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Must stay async-signal-safe: it uses only atomics, `write` and `_exit`.
extern "C" fn on_signal(signal: libc::c_int) {
    if signal == libc::SIGINT && INTERRUPTED.swap(true, Ordering::SeqCst) {
        // SAFETY: `_exit` is async-signal-safe.
        unsafe { libc::_exit(128 + signal) };
    }
    let one = 1u64;
    // SAFETY: this thread's `errno` location is always valid.
    let errno = unsafe { *libc::__errno_location() };
    // SAFETY: the descriptor stays open until the process exits, and `one` provides the eight bytes.
    unsafe { libc::write(EVENT_FD.load(Ordering::SeqCst), (&raw const one).cast(), 8) };
    // SAFETY: as above.
    unsafe { *libc::__errno_location() = errno };
}

impl Signals {
    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<(u64, Waker)>> {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        let waiters = std::mem::take(&mut *self.lock());
        for (_, waiter) in waiters {
            waiter.wake();
        }
    }

    pub(crate) fn waiter(&'static self) -> Waiter {
        Waiter { signals: self, id: self.next_waiter_id.fetch_add(1, Ordering::Relaxed) }
    }
}

/// One task's registration.
pub(crate) struct Waiter {
    signals: &'static Signals,
    id: u64,
}

impl Waiter {
    /// Returns `Ready` once a signal has arrived. Otherwise the signal thread wakes `waker` when one does.
    pub(crate) fn poll(&self, waker: Waker) -> Poll<()> {
        {
            let mut waiters = self.signals.lock();
            waiters.retain(|(id, _)| *id != self.id);
            waiters.push((self.id, waker));
        }
        // Load after registering: a later signal wakes the task, and this load sees an earlier one.
        if self.signals.stopped.load(Ordering::SeqCst) { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.signals.lock().retain(|(id, _)| *id != self.id);
    }
}
