//! Clocks and timers.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use base::{Instant, UnixTime};

use crate::backend::{epoll, glommio, sim, uring};
use crate::runtime::context;
use crate::system::clock::{monotonic_nanos, read_clock};
use crate::types::IoKind;

/// Returns `CLOCK_MONOTONIC`, or the simulated node's monotonic clock. Works on any thread.
pub fn now() -> Instant {
    if sim::active() { sim::now() } else { Instant(monotonic_nanos()) }
}

/// Returns `CLOCK_REALTIME`, or the simulated node's wall clock. Works on any thread.
pub fn unix_time() -> UnixTime {
    if sim::active() { sim::unix_time() } else { UnixTime(read_clock(libc::CLOCK_REALTIME)) }
}

/// Returns the CPU time of the calling thread, at the cost of a system call. In the simulator it is always zero.
pub fn thread_cpu_time() -> Duration {
    if sim::active() { Duration::ZERO } else { Duration::from_nanos(read_clock(libc::CLOCK_THREAD_CPUTIME_ID)) }
}

/// A reading of the machine's clocks, for leases. While they agree within the drift allowance, none has been stopped,
/// slewed or stepped without the others. See [`Clocks::within`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clocks {
    /// `CLOCK_BOOTTIME`, which keeps running while the machine is suspended.
    pub boottime: Instant,
    /// `CLOCK_MONOTONIC_RAW`, which time synchronization does not slew.
    pub monotonic_raw: Instant,
    /// `CLOCK_REALTIME`, the only one that a host sets right after it has paused a virtual machine.
    pub wall: UnixTime,
}

impl Clocks {
    /// The drift allowance is the length of the lease divided by this. It tolerates a preemption between the readings
    /// of the clocks, but not a paused machine.
    const DRIFT_DIVISOR: i64 = 20;

    /// Returns whether all clocks show less than `limit` since `earlier`, and [agree](Self::agree). If they disagree,
    /// the result is false, so that the caller renews its lease.
    #[inline]
    pub fn within(self, limit: Duration, earlier: Clocks) -> bool {
        self.elapsed(earlier).1 < limit.as_nanos() as i64 && self.agree(limit, earlier)
    }

    /// Returns whether the clocks show the same time since `earlier`, within the drift allowance of a `lease`.
    #[inline]
    pub fn agree(self, lease: Duration, earlier: Clocks) -> bool {
        let (least, most) = self.elapsed(earlier);
        most.saturating_sub(least) <= lease.as_nanos() as i64 / Clocks::DRIFT_DIVISOR
    }

    /// Returns the least and the most nanoseconds that any clock shows since `earlier`.
    #[inline]
    fn elapsed(self, earlier: Clocks) -> (i64, i64) {
        let boottime = self.boottime.0.wrapping_sub(earlier.boottime.0).cast_signed();
        let raw = self.monotonic_raw.0.wrapping_sub(earlier.monotonic_raw.0).cast_signed();
        let wall = self.wall.0.wrapping_sub(earlier.wall.0).cast_signed();
        (boottime.min(raw).min(wall), boottime.max(raw).max(wall))
    }
}

/// Reads the clocks for leases. Costs three vDSO calls.
pub fn clocks() -> Clocks {
    if sim::active() {
        return Clocks { boottime: sim::boottime(), monotonic_raw: sim::now(), wall: sim::unix_time() };
    }
    Clocks {
        boottime: Instant(read_clock(libc::CLOCK_BOOTTIME)),
        monotonic_raw: Instant(read_clock(libc::CLOCK_MONOTONIC_RAW)),
        wall: UnixTime(read_clock(libc::CLOCK_REALTIME)),
    }
}

/// Waits for `duration`. On epoll, timers fire on whole milliseconds, never early.
#[track_caller]
pub fn sleep(duration: Duration) -> Sleep {
    sleep_until(now() + duration)
}

/// Waits until `deadline`. Completes without yielding if it has passed.
#[track_caller]
pub fn sleep_until(deadline: Instant) -> Sleep {
    let timer = match context::backend() {
        IoKind::Uring => Timer::Uring(uring::Timer::at(deadline.0)),
        IoKind::Glommio => Timer::Glommio(None),
        IoKind::Epoll => Timer::Epoll(None),
        IoKind::Sim => Timer::Sim(sim::sleep_until(deadline)),
    };
    Sleep { deadline, timer }
}

/// See [`sleep`].
#[derive(derive_more::Debug)]
#[must_use = "a timer does nothing unless it is awaited"]
#[debug("Sleep({deadline:?})")]
pub struct Sleep {
    deadline: Instant,
    timer: Timer,
}

enum Timer {
    Uring(uring::Timer),
    Glommio(Option<glommio::Timer>),
    Epoll(Option<epoll::Timer>),
    Sim(sim::Sleep),
}

impl Sleep {
    /// Returns the time at which the timer fires.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = self.deadline;
        match &mut self.timer {
            Timer::Sim(timer) => Pin::new(timer).poll(cx),
            Timer::Uring(timer) => Pin::new(timer).poll(cx),
            Timer::Glommio(timer) => poll_timer(deadline, timer, cx, glommio::Timer::new),
            Timer::Epoll(timer) => poll_timer(deadline, timer, cx, epoll::timer),
        }
    }
}

/// Polls a runtime's timer. Creates it on the first poll, and again if it fires before `deadline`.
fn poll_timer<T: Future + Unpin>(
    deadline: Instant,
    timer: &mut Option<T>,
    cx: &mut Context<'_>,
    make: impl Fn(Duration) -> T,
) -> Poll<()> {
    loop {
        if let Some(running) = timer
            && Pin::new(running).poll(cx).is_pending()
        {
            return Poll::Pending;
        }
        let now = now();
        if now >= deadline {
            *timer = None;
            return Poll::Ready(());
        }
        *timer = Some(make(deadline.since(now)));
    }
}

/// The error of a [`timeout`] that expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// Waits up to `duration` for `future`. The future is polled first, so a ready future wins over an expired timer.
///
/// # Errors
/// Returns [`Elapsed`] and drops the future if the timeout expires.
pub async fn timeout<T>(duration: Duration, future: impl Future<Output = T>) -> Result<T, Elapsed> {
    let mut future = std::pin::pin!(future);
    let mut limit = sleep(duration);
    std::future::poll_fn(|cx| {
        if let Poll::Ready(value) = future.as_mut().poll(cx) {
            return Poll::Ready(Ok(value));
        }
        Pin::new(&mut limit).poll(cx).map(|()| Err(Elapsed))
    })
    .await
}
